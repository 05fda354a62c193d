"""The upgrade lock, which lets one machine at a time upgrade, in a store with leases."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

from controlplane.base.clock import ManualClock
from controlplane.base.errors import Code
from controlplane.base.rand import SeededRand
from controlplane.client.etcd_client import Acknowledged, Outcome
from controlplane.client.interface import UnavailableError
from controlplane.pb.etcd import kv_pb2, rpc_pb2
from controlplane.qd.machine.upgrade_lock import KEY, TTL_S, UpgradeLock
from tests.unit.node.virtual import VirtualClock


class Store:
    """A store with one key on a lease. ``rival`` takes the lock between a read and the following write."""

    def __init__(self, clock: ManualClock) -> None:
        self._clock = clock
        self._found: kv_pb2.KeyValue | None = None
        self._ends_s: dict[int, float] = {}
        self.rival = b""
        self.answers = True

    async def get(self, key: bytes) -> kv_pb2.KeyValue | None:
        assert key == KEY
        if self._found is not None and self._ends_s.get(self._found.lease, 0) <= self._clock.monotonic():
            self._found = None
        before = self._found
        if self.rival:
            self._ends_s[1] = self._clock.monotonic() + TTL_S
            self._found, self.rival = kv_pb2.KeyValue(key=KEY, value=self.rival, lease=1, mod_revision=7), b""
        return before

    async def lease_grant(self, lease: int, ttl_s: int) -> Outcome[Any]:
        self._ends_s[lease] = self._clock.monotonic() + ttl_s
        return Acknowledged(1, rpc_pb2.LeaseGrantResponse())

    async def lease_revoke(self, lease: int) -> Outcome[Any]:
        del self._ends_s[lease]
        return Acknowledged(1, rpc_pb2.LeaseRevokeResponse())

    async def lease_keep_alive(self, lease: int) -> rpc_pb2.LeaseKeepAliveResponse:
        if not self.answers:
            raise UnavailableError(Code.UNAVAILABLE, "no leader")
        self._ends_s[lease] = self._clock.monotonic() + TTL_S
        return rpc_pb2.LeaseKeepAliveResponse(ID=lease, TTL=TTL_S)

    async def txn(self, request: rpc_pb2.TxnRequest) -> Outcome[Any]:
        (compared,), put = request.compare, request.success[0].request_put
        revision = self._found.mod_revision if self._found else 0
        succeeded = compared.mod_revision == revision
        if succeeded:
            self._found = kv_pb2.KeyValue(key=KEY, value=put.value, lease=put.lease, mod_revision=revision + 1)
        return Acknowledged(1, rpc_pb2.TxnResponse(succeeded=succeeded))


@pytest.fixture
def clock() -> VirtualClock:
    return VirtualClock()


@pytest.fixture
def store(clock: VirtualClock) -> Store:
    return Store(clock)


def turn(store: Store, clock: VirtualClock, machine: str, seed: int = 1) -> UpgradeLock:
    return UpgradeLock(store, machine, clock=clock, rand=SeededRand(f"{machine} {seed}"))


async def test_one_machine_at_a_time(store: Store, clock: VirtualClock) -> None:
    first, second = turn(store, clock, "m1"), turn(store, clock, "m2")
    assert await first.take() is None
    assert await second.take() == "m1"
    assert await second.holder() == "m1"
    await first.give_back()
    assert await second.take() is None


async def test_of_two_that_ask_at_once_one_gets_it(store: Store, clock: VirtualClock) -> None:
    store.rival = b'{"machine": "m2"}'
    assert await turn(store, clock, "m1").take() == "m2"


async def test_a_turn_lasts_while_it_is_renewed_and_ends_a_minute_after(store: Store, clock: VirtualClock) -> None:
    first, second = turn(store, clock, "m1"), turn(store, clock, "m2")
    assert await first.take() is None
    keeping = asyncio.create_task(first.keep())
    await clock.run_for(3 * TTL_S)
    store.answers = False
    await clock.run_for(TTL_S / 2)
    store.answers = True
    await clock.run_for(TTL_S)
    assert await second.take() == "m1"
    keeping.cancel()
    await clock.run_for(TTL_S + 1)
    assert await second.take() is None


async def test_the_same_machine_takes_its_turn_again(store: Store, clock: VirtualClock) -> None:
    assert await turn(store, clock, "m1").take() is None
    again = turn(store, clock, "m1", seed=2)
    assert await again.take() is None
    await again.give_back()
    assert await again.holder() is None


async def test_what_anybody_else_put_there_is_no_reason_to_fail(store: Store, clock: VirtualClock) -> None:
    store.rival = b"[]"
    assert await turn(store, clock, "m1").take() == "somebody unknown"
