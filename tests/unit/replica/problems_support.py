"""Helpers that ``test_problems`` shares with other test files."""

from __future__ import annotations

from controlplane.base.clock import SystemClock
from controlplane.base.limits import MIB
from controlplane.base.rand import SeededRand
from controlplane.etcd.kv import LocalKV
from controlplane.pb.etcd import rpc_pb2 as e
from controlplane.store.store import Store
from tests.fakes.raft import FakeRaft


class Full(Store):
    """A store of this size, whose alarm is raised."""

    size_bytes = 15 * MIB


async def raised() -> Store:
    store = Full()
    kv = LocalKV(FakeRaft(store), store, clock=SystemClock(), rand=SeededRand(1))
    await kv.alarm(e.AlarmRequest.ACTIVATE, 1, e.NOSPACE)
    return store
