"""Leadership by lease: there is one leader at a time, terms increase, and a leader gives up before the store may elect
another one."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any
from unittest.mock import AsyncMock

import pytest

from controlplane.base.clock import ManualClock
from controlplane.base.errors import Code, StatusError
from controlplane.client.fenced import LEADER_KEY
from controlplane.external_etcd.leadership import Election, ReplicaLease
from controlplane.external_etcd.replicas import REPLICAS_PREFIX, ReplicaCalls, ReplicaList
from controlplane.pb.etcd import rpc_pb2 as e
from controlplane.pb.quarterdeck.internal.v1 import peers_pb2
from tests.unit.etcd.fakes import Replica

LEASES = (11, 22)


async def settle() -> None:
    for _ in range(60):
        await asyncio.sleep(0)


class Process:
    """One control plane process on a shared store: its list of replicas, its election, and the leadership changes that
    it observed."""

    def __init__(self, replica: Replica, name: str, lease: int) -> None:
        self.replicas = ReplicaList(replica.kv, replica.clock)
        self.election = Election(replica.kv, self.replicas, name=name, clock=replica.clock)
        self.heard: list[tuple[int, bool]] = []
        self.election.on_leadership(lambda term, leading: self.heard.append((term, leading)))
        self.lease = lease
        self.tasks: list[asyncio.Task[Any]] = []

    def start(self) -> None:
        self.tasks = [
            asyncio.create_task(self.replicas.run()),
            asyncio.create_task(self.election.stand(self.lease)),
        ]

    async def stop(self) -> None:
        for task in self.tasks:
            task.cancel()
        await asyncio.gather(*self.tasks, return_exceptions=True)


@asynccontextmanager
async def two(replica: Replica) -> AsyncIterator[tuple[Process, Process]]:
    for lease in LEASES:
        await replica.kv.lease_grant(e.LeaseGrantRequest(ID=lease, TTL=5))
    processes = Process(replica, "a", LEASES[0]), Process(replica, "b", LEASES[1])
    try:
        processes[0].start()
        await settle()
        processes[1].start()
        await settle()
        yield processes
    finally:
        for process in processes:
            await process.stop()


async def test_the_first_leads_and_the_next_when_its_lease_is_gone() -> None:
    replica = Replica()
    async with two(replica) as (a, b):
        assert (a.heard, b.heard) == ([(1, True)], [])
        assert b.replicas.leader is not None
        assert (b.replicas.leader.name, b.replicas.leader.term) == ("a", 1)
        await replica.kv.lease_revoke(e.LeaseRevokeRequest(ID=LEASES[0]))
        await settle()
        replica.clock.advance(1)
        await settle()
        assert a.heard == [(1, True), (1, False)]
        assert b.heard == [(2, True)]
        assert a.election.held is None
        assert b.election.held is not None
        assert a.replicas.term == 2


async def test_the_fence_is_the_leader_keys_revision_and_an_old_one_fits_no_more() -> None:
    replica = Replica()
    async with two(replica) as (a, b):
        assert a.election.held is not None
        old = a.election.held.mod_revision
        await replica.kv.lease_revoke(e.LeaseRevokeRequest(ID=LEASES[0]))
        await settle()
        replica.clock.advance(1)
        await settle()
        stored = (await replica.kv.range(e.RangeRequest(key=LEADER_KEY))).kvs[0]
        assert b.election.held is not None
        assert stored.mod_revision == b.election.held.mod_revision > old
        assert stored.lease == LEASES[1]


async def test_a_win_of_which_no_answer_came_is_found_and_not_taken_twice() -> None:
    replica = Replica()
    await replica.kv.lease_grant(e.LeaseGrantRequest(ID=LEASES[0], TTL=5))
    process = Process(replica, "a", LEASES[0])
    replica.raft.lose_next(applied=True)
    try:
        process.start()
        await settle()
        assert process.heard == []
        replica.clock.advance(1)
        await settle()
        assert process.heard == [(1, True)]
        stored = (await replica.kv.range(e.RangeRequest(key=LEADER_KEY))).kvs[0]
        assert stored.version == 1
        assert process.election.held is not None
        assert process.election.held.mod_revision == stored.mod_revision
    finally:
        await process.stop()


async def test_nobody_stands_on_a_lease_that_is_gone() -> None:
    replica = Replica()
    process = Process(replica, "a", 99)
    process.start()
    try:
        await settle()
        assert process.tasks[1].done()
        assert process.heard == []
    finally:
        await process.stop()


async def test_a_leader_whose_key_is_taken_away_stands_down_at_once() -> None:
    replica = Replica()
    async with two(replica) as (a, b):
        await replica.kv.delete_range(e.DeleteRangeRequest(key=LEADER_KEY))
        await settle()
        assert a.heard[:2] == [(1, True), (1, False)]
        terms = [term for term, leading in (*a.heard, *b.heard) if leading]
        assert sorted(terms) == [1, 2]


# -- the lease ------------------------------------------------------------------------------------------------------


class Leases:
    """A store whose leases behave as the test says."""

    def __init__(self, clock: ManualClock) -> None:
        self.clock = clock
        self.answers: list[int | StatusError] = []
        self.renewals: list[tuple[float, int | None]] = []
        self.revoked: list[int] = []

    async def lease_grant(self, request: e.LeaseGrantRequest) -> e.LeaseGrantResponse:
        return e.LeaseGrantResponse(ID=5, TTL=request.TTL)

    async def lease_keep_alive(
        self, request: e.LeaseKeepAliveRequest, *, timeout_ms: int | None = None
    ) -> e.LeaseKeepAliveResponse:
        self.renewals.append((self.clock.monotonic(), timeout_ms))
        answer = self.answers.pop(0) if self.answers else 3
        if isinstance(answer, StatusError):
            await self.clock.sleep((timeout_ms or 0) / 1000)
            raise answer
        return e.LeaseKeepAliveResponse(ID=request.ID, TTL=answer)

    async def lease_revoke(
        self, request: e.LeaseRevokeRequest, *, timeout_ms: int | None = None
    ) -> e.LeaseRevokeResponse:
        self.revoked.append(request.ID)
        return e.LeaseRevokeResponse()


async def _leased(clock: ManualClock) -> tuple[Leases, ReplicaLease, asyncio.Task[str]]:
    leases = Leases(clock)
    lease = ReplicaLease(leases, ttl_s=3, clock=clock)  # type: ignore[arg-type]
    await lease.take()
    keeping = asyncio.create_task(lease.keep())
    await settle()
    return leases, lease, keeping


async def test_a_lease_is_renewed_three_times_a_ttl() -> None:
    clock = ManualClock(start_s=0)
    leases, lease, keeping = await _leased(clock)
    for _ in range(6):
        clock.advance(1)
        await settle()
    assert [at for at, _ in leases.renewals] == [1, 2, 3, 4, 5, 6]
    assert not keeping.done()
    keeping.cancel()
    await lease.leave()
    assert leases.revoked == [5]
    assert lease.id == 0


@pytest.mark.parametrize(("step_s", "ttl_s"), [(0.0, 3), (0.1, 3), (1.0, 12), (5.0, 20)])
async def test_a_process_under_a_small_quota_asks_for_a_longer_ttl(monkeypatch, step_s: float, ttl_s: int) -> None:
    monkeypatch.setattr("controlplane.external_etcd.leadership.slow_step_s", lambda _now_s: step_s)
    kv = AsyncMock(**{"lease_grant.return_value": e.LeaseGrantResponse(ID=5, TTL=ttl_s)})
    await ReplicaLease(kv, ttl_s=3, clock=ManualClock()).take()
    kv.lease_grant.assert_awaited_once_with(e.LeaseGrantRequest(TTL=ttl_s))


async def test_a_lease_that_cannot_be_renewed_is_given_up_before_its_ttl_ends() -> None:
    clock = ManualClock(start_s=0)
    leases, _, keeping = await _leased(clock)
    leases.answers = [StatusError(Code.UNAVAILABLE, "nobody there")]
    clock.advance(1)
    await settle()
    ((_, timeout_ms),) = leases.renewals
    assert timeout_ms == 1_700  # 3 s minus a tenth, minus the second that has passed
    clock.advance(1.7)
    await settle()
    assert keeping.done()
    assert clock.monotonic() < 3


async def test_a_process_that_did_not_run_gives_its_lease_up_without_asking() -> None:
    clock = ManualClock(start_s=0)
    leases, _, keeping = await _leased(clock)
    clock.advance(10)
    await settle()
    assert keeping.done()
    assert leases.renewals == []


async def test_a_lease_that_expired_in_the_store_is_lost() -> None:
    clock = ManualClock(start_s=0)
    leases, _, keeping = await _leased(clock)
    leases.answers = [0]
    clock.advance(1)
    await settle()
    assert keeping.result() == "the lease expired"


# -- peers ---------------------------------------------------------------------------------------------------------


async def test_a_peers_call_needs_the_token_of_the_replicas() -> None:
    replica = Replica()
    replicas = ReplicaList(replica.kv, replica.clock)
    peers = ReplicaCalls(replicas, name="a", token=b"t" * 16)

    async def echo(caller: str, payload: bytes) -> bytes:
        return caller.encode() + b":" + payload

    peers.serve("echo", echo)
    right = peers_pb2.PeerCall(caller="b", channel="echo", payload=b"x", token=b"t" * 16)
    context: Any = None
    assert (await peers.Call(right, context)).payload == b"b:x"
    assert await peers.call("a", "echo", b"y", timeout_ms=100) == b"a:y"
    for wrong, code in (
        (peers_pb2.PeerCall(caller="b", channel="echo", token=b""), Code.PERMISSION_DENIED),
        (peers_pb2.PeerCall(caller="b", channel="none", token=b"t" * 16), Code.UNIMPLEMENTED),
    ):
        with pytest.raises(StatusError) as refused:
            await peers.Call(wrong, context)
        assert refused.value.code is code
    with pytest.raises(StatusError) as absent:
        await peers.call("b", "echo", b"", timeout_ms=100)
    assert absent.value.code is Code.UNAVAILABLE


async def test_the_roster_follows_the_leases_of_processes() -> None:
    replica = Replica()
    await replica.kv.lease_grant(e.LeaseGrantRequest(ID=7, TTL=5))
    replicas = ReplicaList(replica.kv, replica.clock)
    running = asyncio.create_task(replicas.run())
    entry = peers_pb2.RosterEntry(name="a", client_endpoint="127.0.0.1:1")
    key = REPLICAS_PREFIX + b"a"
    await replica.kv.put(e.PutRequest(key=key, value=entry.SerializeToString(), lease=7))
    await settle()
    assert replicas.running == {"a": entry}
    # any client may write such a value
    await replica.kv.put(e.PutRequest(key=REPLICAS_PREFIX + b"odd", value=b"hello"))
    await settle()
    assert replicas.running == {"a": entry}
    await replica.kv.lease_revoke(e.LeaseRevokeRequest(ID=7))
    await settle()
    assert replicas.running == {}
    running.cancel()
    await asyncio.gather(running, return_exceptions=True)
