"""The hand-written encoding equals that of the protobuf library byte for byte, because its bytes are hashed and
compared between releases."""

from __future__ import annotations

from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from controlplane.pb.etcd import kv_pb2
from controlplane.pb.etcd import rpc_pb2 as e
from controlplane.pb.quarterdeck.internal.v1.command_pb2 import Command, Reply
from controlplane.store.wire import (
    event,
    frame_kv,
    plain_put,
    put_in_txn,
    put_reply,
    range_header,
    range_kvs,
    range_totals,
    version_frame,
    without_value,
)

EDGES = (1, 127, 128, 16_383, 16_384, 2_097_151, 2_097_152, 2**31, 2**63 - 1)
NUMBERS = st.one_of(st.sampled_from(EDGES), st.integers(1, 2**63 - 1))


def _frame(kv: kv_pb2.KeyValue) -> bytes:
    return e.RangeResponse(kvs=[kv]).SerializeToString()


@settings(deadline=None)
@given(
    key=st.binary(min_size=1, max_size=300),
    value=st.one_of(st.binary(max_size=300), st.sampled_from([b"v" * 16_300, b"v" * 16_384])),
    mod=NUMBERS,
    create=NUMBERS,
    version=NUMBERS,
    lease=st.one_of(st.just(0), st.just(-1), NUMBERS),
)
def test_a_version_is_encoded_as_by_protobuf(
    key: bytes, value: bytes, mod: int, create: int, version: int, lease: int
) -> None:
    kv = kv_pb2.KeyValue(key=key, value=value, mod_revision=mod, create_revision=create, version=version, lease=lease)
    assert version_frame(key, value, mod, create, version, lease) == _frame(kv)
    assert frame_kv(kv.SerializeToString()) == _frame(kv)
    kv.ClearField("value")
    assert without_value(version_frame(key, value, mod, create, version, lease)) == _frame(kv)


def test_a_version_with_the_largest_value_is_encoded_as_by_protobuf() -> None:
    kv = kv_pb2.KeyValue(key=b"k", value=b"v" * 2_100_000, mod_revision=9, create_revision=9, version=1)
    assert version_frame(b"k", kv.value, 9, 9, 1, 0) == _frame(kv)


@pytest.mark.parametrize("revision", EDGES)
def test_a_tombstone_is_encoded_as_by_protobuf(revision: int) -> None:
    assert version_frame(b"k", b"", revision, 0, 0, 0) == _frame(kv_pb2.KeyValue(key=b"k", mod_revision=revision))


@pytest.mark.parametrize("revision", EDGES)
@pytest.mark.parametrize("value", [None, b"", b"v" * 200, b"v" * 20_000])
def test_the_reply_to_a_put_is_encoded_as_by_protobuf(revision: int, value: bytes | None) -> None:
    reply = Reply(put=e.PutResponse(header=e.ResponseHeader(revision=revision)))
    previous = b""
    if value is not None:
        reply.put.prev_kv.CopyFrom(kv_pb2.KeyValue(key=b"k", value=value, mod_revision=7, create_revision=6, version=2))
        previous = version_frame(b"k", value, 7, 6, 2, 0)
    assert put_reply(revision, previous) == reply.SerializeToString()
    in_txn = e.TxnResponse(responses=[e.ResponseOp(response_put=reply.put)])
    assert put_in_txn(revision, previous) == in_txn.SerializeToString()


@pytest.mark.parametrize("keys_only", [False, True])
@pytest.mark.parametrize("more", [False, True])
@pytest.mark.parametrize("number", EDGES)
def test_the_reply_to_a_range_is_encoded_as_by_protobuf(number: int, more: bool, keys_only: bool) -> None:
    frames = [version_frame(b"k%d" % n, b"value", number, number, 1, 0) for n in range(2)]
    answer = range_header(number) + range_kvs(frames, keys_only=keys_only) + range_totals(number, more=more)
    value = b"" if keys_only else b"value"
    kvs = [
        kv_pb2.KeyValue(key=b"k%d" % n, value=value, mod_revision=number, create_revision=number, version=1)
        for n in range(2)
    ]
    wanted = e.RangeResponse(header=e.ResponseHeader(revision=number), kvs=kvs, more=more, count=number)
    assert answer == wanted.SerializeToString()


def test_an_event_is_encoded_as_by_protobuf() -> None:
    before = kv_pb2.KeyValue(key=b"k", value=b"v" * 200, mod_revision=7, create_revision=7, version=1)
    after = kv_pb2.KeyValue(key=b"k", mod_revision=8)
    wanted = kv_pb2.Event(type=kv_pb2.Event.DELETE, kv=after, prev_kv=before)
    frames = version_frame(b"k", b"", 8, 0, 0, 0), version_frame(b"k", before.value, 7, 7, 1, 0)
    assert event(*frames, is_delete=True) == wanted.SerializeToString()


def _library_puts(command: bytes) -> tuple[bytes, bytes] | None:
    """Return the key and value of a Command that contains only a Put with these two, a time, and an auth revision."""
    message = Command.FromString(command)
    plain = Command(proposed_at_ms=message.proposed_at_ms, auth_revision=message.auth_revision)
    plain.put.key, plain.put.value = message.put.key, message.put.value
    return (message.put.key, message.put.value) if message == plain else None


@settings(deadline=None)
@given(
    at_ms=st.integers(1, 2**63 - 1),
    key=st.binary(min_size=1, max_size=300),
    value=st.one_of(st.binary(min_size=1, max_size=300), st.just(b"v" * 16_384)),
    more=st.sampled_from([{}, {"lease": 7}, {"prev_kv": True}, {"ignore_value": True}, {"ignore_lease": True}]),
    user=st.sampled_from(["", "ann"]),
    auth_revision=st.sampled_from([0, 1, 300]),
)
def test_a_plain_put_is_parsed_directly_and_other_commands_are_left_to_protobuf(
    at_ms: int, key: bytes, value: bytes, more: dict[str, Any], user: str, auth_revision: int
) -> None:
    stamp = Command(proposed_at_ms=at_ms, auth_user=user, auth_revision=auth_revision)
    command = Command(put=e.PutRequest(key=key, value=value, **more))
    command.MergeFrom(stamp)
    read = plain_put(command.SerializeToString())
    assert read == (None if more or user else (key, value))


@settings(max_examples=1_000, deadline=None)
@given(data=st.data())
def test_a_damaged_put_is_parsed_like_protobuf_or_left_to_protobuf(data: st.DataObject) -> None:
    sound = Command(proposed_at_ms=1 << 40, auth_revision=1, put=e.PutRequest(key=b"key", value=b"value"))
    command = bytearray(sound.SerializeToString())
    for at in data.draw(st.lists(st.integers(0, len(command) - 1), max_size=3)):
        command[at] = data.draw(st.integers(0, 255))
    damaged = bytes(command[: data.draw(st.integers(0, len(command)))])
    if (read := plain_put(damaged)) is not None:
        assert read == _library_puts(damaged)
