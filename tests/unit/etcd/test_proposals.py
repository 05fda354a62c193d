"""Proposing changes to the log: the contents of proposals, and the outcomes that clients receive."""

from __future__ import annotations

import asyncio

import pytest

from controlplane.base.errors import Code
from controlplane.base.limits import REQUEST_BYTES_MAX
from controlplane.etcd.kv import LocalKV
from controlplane.pb.etcd import rpc_pb2 as e
from controlplane.pb.quarterdeck.internal.v1.command_pb2 import Command
from tests.unit.etcd.fakes import Replica, put, refused
from tests.waiting import settle

ID = bytes(range(16))


async def test_the_proposer_stamps_the_time_and_a_request_id(replica: Replica) -> None:
    await put(replica.kv, b"k")
    proposal = replica.raft.proposals[0]
    assert len(proposal.request_id) > len(ID), "a client could choose it, and have his write take its place"
    assert Command.FromString(proposal.payload).proposed_at_ms == replica.clock.wall_ms()


async def test_two_writes_have_different_request_ids(replica: Replica) -> None:
    await put(replica.kv, b"k")
    await put(replica.kv, b"k")
    first, second = replica.raft.proposals
    assert first.request_id != second.request_id


async def test_the_same_request_id_writes_once_and_gets_the_same_reply(replica: Replica) -> None:
    first = await replica.kv.put(e.PutRequest(key=b"k"), request_id=ID)
    again = await replica.kv.put(e.PutRequest(key=b"k"), request_id=ID)
    assert again == first
    assert replica.kv.revision == 2


async def test_a_request_id_reused_for_another_kind_of_request_is_refused(
    replica: Replica,
) -> None:
    """Regression: the request was answered as successful, but it was never applied."""
    await replica.kv.put(e.PutRequest(key=b"k", value=b"1"), request_id=b"r" * 16)
    error = await refused(replica.kv.delete_range(e.DeleteRangeRequest(key=b"k"), request_id=b"r" * 16))
    assert error.code is Code.INVALID_ARGUMENT
    assert replica.store.key_count == 1


async def test_a_bad_request_is_refused_before_it_is_proposed(replica: Replica) -> None:
    error = await refused(replica.kv.put(e.PutRequest()))
    assert (error.code, error.message) == (Code.INVALID_ARGUMENT, "etcdserver: key is not provided")
    assert replica.raft.proposals == []


@pytest.mark.parametrize("bytes_max", [REQUEST_BYTES_MAX, 1_000])
async def test_a_write_bigger_than_the_limit_is_refused(replica: Replica, bytes_max: int) -> None:
    kv = LocalKV(replica.raft, replica.store, clock=replica.clock, request_bytes_max=bytes_max)
    error = await refused(kv.put(e.PutRequest(key=b"k", value=bytes(bytes_max))))
    assert (error.code, error.message) == (Code.INVALID_ARGUMENT, "etcdserver: request is too large")
    assert replica.raft.proposals == []
    await kv.put(e.PutRequest(key=b"k", value=bytes(bytes_max - 20)))


async def test_a_rejection_of_the_state_machine_arrives_as_its_error(replica: Replica) -> None:
    error = await refused(replica.kv.put(e.PutRequest(key=b"k", lease=5)))
    assert (error.code, error.message) == (Code.NOT_FOUND, "etcdserver: requested lease not found")
    assert not error.unknown_outcome


@pytest.mark.parametrize("applied", [True, False])
async def test_a_write_without_a_confirmed_result_has_an_unknown_outcome(replica: Replica, applied: bool) -> None:
    replica.raft.lose_next(applied=applied)
    error = await refused(replica.kv.put(e.PutRequest(key=b"k"), request_id=ID))
    assert (error.code, error.message) == (Code.UNAVAILABLE, "etcdserver: request timed out")
    assert error.unknown_outcome
    await replica.kv.put(e.PutRequest(key=b"k"), request_id=ID)
    assert replica.kv.revision == 2, "the retry under the same id must not write twice"


async def test_an_unknown_outcome_after_a_leader_change_names_that_cause(replica: Replica) -> None:
    replica.raft.hold()
    replica.raft.lose_next(applied=False)
    writing = asyncio.ensure_future(replica.kv.put(e.PutRequest(key=b"k")))
    await settle()
    replica.raft.set_leader("r1")
    replica.raft.release()
    error = await refused(writing)
    assert error.message == "etcdserver: request timed out, possibly due to previous leader failure"
    assert error.unknown_outcome


async def test_a_write_that_was_never_sent_is_safe_to_retry(replica: Replica) -> None:
    replica.raft.fail_next()
    error = await refused(replica.kv.put(e.PutRequest(key=b"k")))
    assert error.code is Code.UNAVAILABLE
    assert not error.unknown_outcome
