"""A write that is retried across a move between the stores is applied at most once."""

from __future__ import annotations

import asyncio

import pytest

from controlplane.base.clock import SystemClock
from controlplane.base.errors import StatusError
from controlplane.base.rand import SeededRand
from controlplane.etcd.kv import LocalKV
from controlplane.external_etcd import earlier_requests
from controlplane.external_etcd.earlier_requests import requests_in_etcd
from controlplane.external_etcd.keys import EARLIER_REQUESTS_KEY
from controlplane.pb.etcd import rpc_pb2 as e
from controlplane.pb.quarterdeck.internal.v1.command_pb2 import Command, Proposal
from controlplane.pb.quarterdeck.internal.v1.snapshot_pb2 import SnapshotHeader
from controlplane.pb.quarterdeck.internal.v1.stores_pb2 import EarlierRequests
from controlplane.recovery.snapshot_file import state_of_keys
from controlplane.store.store import Store, refusing_retries
from tests.fakes.etcd_connection import as_on_etcd
from tests.fakes.raft import FakeRaft

pytestmark = pytest.mark.quick

PUT = e.PutRequest(key=b"/registry/things/a", value=b"v")
OLD, NEW, NEWER = (bytes([number]) * 16 for number in (1, 2, 3))
FLOOR = 100


@pytest.fixture
async def moved():
    """An etcd, and a replica that has moved to it from a store that remembered one request."""
    store = Store()
    etcd = LocalKV(FakeRaft(store), store)
    earlier = EarlierRequests(ids=[OLD], floor=FLOOR)
    await etcd.put(e.PutRequest(key=EARLIER_REQUESTS_KEY, value=earlier.SerializeToString()))
    kv, following = as_on_etcd(etcd, SystemClock(), SeededRand(1))
    yield etcd, kv
    following.cancel()
    await asyncio.wait([following])


@pytest.mark.parametrize(("request_id", "index"), [(OLD, 0), (OLD, FLOOR), (NEW, FLOOR - 1)])
async def test_etcd_gets_no_write_that_the_built_in_store_may_have_applied(moved, request_id, index):
    etcd, kv = moved
    with pytest.raises(StatusError) as refusal:
        await kv.txn(e.TxnRequest(success=[{"request_put": PUT}]), request_id=request_id, first_attempt_index=index)
    assert refusal.value.unknown_outcome
    assert not (await etcd.range(e.RangeRequest(key=PUT.key))).kvs


@pytest.mark.parametrize("index", [0, 1, FLOOR])
async def test_a_write_that_has_only_waited_for_the_move_is_applied(moved, index):
    etcd, kv = moved
    await kv.put(PUT, request_id=NEW, first_attempt_index=index)
    assert (await etcd.range(e.RangeRequest(key=PUT.key))).kvs


def is_applied_after_move(earlier, request_id, index):
    header = SnapshotHeader(index=1_000, term=1, revision=1_000)
    store = Store()
    store.restore(state_of_keys([], {}, header, dedup=refusing_retries(earlier, header.index)))
    payload = Command(put=PUT).SerializeToString()
    store.apply(header.index + 1, 1, [Proposal(request_id=request_id, born_index=index, payload=payload)])
    return store.key_count == 1


async def test_the_built_in_store_applies_no_write_that_an_earlier_store_may_have_applied(moved):
    etcd, kv = moved
    await kv.put(PUT, request_id=NEW)
    earlier = await requests_in_etcd(etcd, 500)
    assert not is_applied_after_move(earlier, OLD, 1_000)
    assert not is_applied_after_move(earlier, NEW, 1_000)
    assert not is_applied_after_move(earlier, NEWER, FLOOR - 1)
    assert is_applied_after_move(earlier, NEWER, FLOOR)


async def test_ids_beyond_the_limit_count_as_forgotten(moved, monkeypatch):
    monkeypatch.setattr(earlier_requests, "DEDUP_ENTRIES_MAX", 1)
    etcd, kv = moved
    for request_id in (NEWER, NEW):
        await kv.put(PUT, request_id=request_id)
    assert await requests_in_etcd(etcd, 500) == EarlierRequests(ids=[NEW], floor=500)
