"""Lease timers: no lease expires early, only the leader expires leases, and timers survive leader changes."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator

import pytest

from controlplane.base.errors import Code, StatusError
from controlplane.etcd.lessor import KEEP_ALIVE_BATCH_CHANNEL
from controlplane.pb.etcd import rpc_pb2 as e
from controlplane.pb.quarterdeck.internal.v1.command_pb2 import Command, Reply
from controlplane.raft.types import Applied, Outcome
from tests.unit.etcd.fakes import Replica, put
from tests.waiting import settle


class Pair:
    """Two replicas on one clock. ``leader`` leads until the test changes that."""

    def __init__(self) -> None:
        self.leader = Replica("r1")
        self.follower = Replica("r2", join=self.leader, clock=self.leader.clock)
        self.leader.kv.start()
        self.follower.kv.start()

    async def advance(self, seconds: float) -> None:
        """Advance the clock in steps shorter than a tick, so that timers can run in between."""
        steps = max(1, round(seconds / 0.25))
        for _ in range(steps):
            self.leader.clock.advance(seconds / steps)
            await settle()

    async def grant(self, lease_id: int, ttl_s: int) -> None:
        await self.leader.kv.lease_grant(e.LeaseGrantRequest(ID=lease_id, TTL=ttl_s))

    def alive(self, lease_id: int) -> bool:
        return lease_id in self.leader.store.leases

    async def renew(self, lease_id: int, through: Replica | None = None) -> int:
        kv = (through or self.leader).kv
        return (await kv.lease_keep_alive(e.LeaseKeepAliveRequest(ID=lease_id))).TTL

    async def left(self, lease_id: int, through: Replica | None = None) -> int:
        kv = (through or self.leader).kv
        return (await kv.lease_time_to_live(e.LeaseTimeToLiveRequest(ID=lease_id))).TTL


@pytest.fixture
async def pair() -> AsyncIterator[Pair]:
    pair = Pair()
    yield pair
    await pair.leader.kv.stop()
    await pair.follower.kv.stop()


async def test_a_lease_expires_after_its_ttl_and_its_keys_are_deleted(pair: Pair) -> None:
    await pair.grant(1, 10)
    await put(pair.leader.kv, b"k", lease=1)
    await pair.advance(9.9)
    assert pair.alive(1)
    await pair.advance(0.6)
    assert not pair.alive(1)
    assert (await pair.leader.kv.range(e.RangeRequest(key=b"k"))).count == 0


async def test_expiry_is_a_logged_command_that_names_the_term(pair: Pair) -> None:
    pair.leader.raft.set_leader("r1")
    await pair.grant(1, 5)
    await pair.advance(6)
    command = Command.FromString(pair.leader.raft.proposals[-1].payload)
    assert (command.lease_expire.id, command.lease_expire.term) == (1, 2)


async def test_a_renewal_extends_a_lease_without_a_log_entry(pair: Pair) -> None:
    await pair.grant(1, 5)
    entries = len(pair.leader.raft.proposals)
    for _ in range(5):
        await pair.advance(3)
        assert await pair.renew(1) == 5
    assert pair.alive(1)
    assert len(pair.leader.raft.proposals) == entries
    await pair.advance(5.5)
    assert not pair.alive(1)


async def test_a_follower_renews_through_the_leader(pair: Pair) -> None:
    await pair.grant(1, 5)
    await pair.advance(4)
    assert await pair.renew(1, through=pair.follower) == 5
    await pair.advance(4)
    assert pair.alive(1)


async def test_a_leader_that_was_paused_reads_pending_renewals_before_it_expires_leases(pair: Pair) -> None:
    await pair.grant(1, 5)
    await pair.grant(2, 5)
    await settle()
    pair.leader.clock.advance(8)  # one step: the replica applied a long entry and read nothing meanwhile
    await settle()
    assert await pair.renew(1) == 5
    pair.leader.clock.advance(8)
    await settle()
    assert await pair.renew(1) == 5
    assert pair.alive(2), "a follower may be busy for as long again, with renewals that it has not read"
    await pair.advance(4)
    assert await pair.renew(1) == 5
    await pair.advance(4.5)
    assert pair.alive(1)
    assert not pair.alive(2)


async def test_renewing_an_unknown_lease_answers_zero(pair: Pair) -> None:
    assert await pair.renew(77) == 0


async def test_time_to_live_counts_down_on_every_replica(pair: Pair) -> None:
    await pair.grant(1, 10)
    await pair.advance(4)
    assert [await pair.left(1), await pair.left(1, through=pair.follower)] == [6, 6]
    assert await pair.left(77) == -1


async def test_time_to_live_lists_keys_and_the_granted_ttl(pair: Pair) -> None:
    await pair.grant(1, 10)
    await put(pair.leader.kv, b"b", lease=1)
    await put(pair.leader.kv, b"a", lease=1)
    response = await pair.follower.kv.lease_time_to_live(e.LeaseTimeToLiveRequest(ID=1, keys=True))
    assert (response.grantedTTL, list(response.keys)) == (10, [b"a", b"b"])


async def test_a_new_leader_gives_every_lease_its_full_ttl_again(pair: Pair) -> None:
    await pair.grant(1, 10)
    await pair.advance(9)
    pair.leader.raft.set_leader("r2")
    await pair.advance(9.5)
    assert pair.alive(1), "expired early: the new leader must not count time it did not see"
    await pair.advance(1)
    assert not pair.alive(1)


async def test_a_deposed_leader_proposes_nothing(pair: Pair) -> None:
    await pair.grant(1, 5)
    pair.leader.raft.set_leader("r2")
    await pair.follower.kv.stop()
    await pair.advance(60)
    assert pair.alive(1)


async def test_a_checkpoint_bounds_what_a_leader_change_can_add(pair: Pair) -> None:
    await pair.grant(1, 600)
    await pair.advance(300)
    checkpointed = pair.leader.store.leases.get(1)
    assert checkpointed is not None
    assert 300 <= checkpointed.remaining_ttl_s <= 370
    pair.leader.raft.set_leader("r2")
    await pair.advance(299)
    assert pair.alive(1)
    await pair.advance(75)
    assert not pair.alive(1)


async def test_a_lease_of_a_day_gets_a_checkpoint_only_after_five_minutes(pair: Pair) -> None:
    await pair.grant(1, 86_400)
    await pair.advance(290)
    assert not getattr(pair.leader.store.leases.get(1), "remaining_ttl_s", None)
    await pair.advance(80)
    assert 86_030 <= getattr(pair.leader.store.leases.get(1), "remaining_ttl_s", 0) <= 86_100


async def test_renewing_a_checkpointed_lease_restores_its_full_ttl_for_later_leaders_too(pair: Pair) -> None:
    await pair.grant(1, 600)
    await pair.advance(500)
    assert await pair.renew(1) == 600
    pair.leader.raft.set_leader("r2")
    await pair.advance(590)
    assert pair.alive(1), "expired early: an acknowledged renewal was forgotten by the leader change"


async def test_a_checkpoint_in_flight_does_not_undo_a_renewal(pair: Pair, monkeypatch: pytest.MonkeyPatch) -> None:
    """Regression: the checkpoint undid a renewal that had been answered, so the lease could expire early after the next
    leader change."""
    raft = pair.leader.raft
    propose, gate, in_order = raft.propose, asyncio.Event(), asyncio.Lock()

    async def slowly(payload: bytes, *, request_id: bytes, timeout_ms: int) -> Outcome:
        async with in_order:
            if Command.FromString(payload).WhichOneof("op") == "lease_checkpoint":
                await gate.wait()
            return await propose(payload, request_id=request_id, timeout_ms=timeout_ms)

    await pair.grant(1, 600)
    monkeypatch.setattr(raft, "propose", slowly)
    await pair.advance(100)
    lease = pair.leader.store.leases.get(1)
    assert lease is not None
    assert not lease.remaining_ttl_s, "the checkpoint is on its way"
    renewing = asyncio.ensure_future(pair.renew(1))
    await settle()
    gate.set()
    assert await renewing == 600
    await settle()
    raft.set_leader("r2")
    await pair.advance(590)
    assert pair.alive(1), "expired early: a checkpoint from before the renewal came after it"


async def test_a_checkpoint_of_a_deposed_leader_changes_nothing(pair: Pair) -> None:
    await pair.grant(1, 600)
    late = Command(
        leader_term=1, lease_checkpoint=e.LeaseCheckpointRequest(checkpoints=[e.LeaseCheckpoint(ID=1, remaining_TTL=5)])
    )
    pair.leader.raft.set_leader("r2")
    await put(pair.follower.kv, b"k")  # this write adds the new term to the log
    outcome = await pair.leader.raft.propose(late.SerializeToString(), request_id=b"late", timeout_ms=1_000)
    assert isinstance(outcome, Applied)
    assert Reply.FromString(outcome.reply).HasField("rejection")
    lease = pair.leader.store.leases.get(1)
    assert lease is not None
    assert not lease.remaining_ttl_s


async def test_a_renewal_is_not_answered_before_a_quorum_confirms_the_leader(pair: Pair) -> None:
    await pair.grant(1, 5)
    pair.leader.raft.hold()
    renewing = asyncio.ensure_future(pair.renew(1))
    await settle()
    assert not renewing.done()
    pair.leader.raft.release()
    assert await renewing == 5


async def test_a_renewal_that_loses_its_leader_fails_or_is_taken_by_the_next(pair: Pair) -> None:
    await pair.grant(1, 5)
    pair.leader.raft.hold()
    renewing = asyncio.ensure_future(pair.renew(1))
    await settle()
    pair.leader.raft.set_leader("r2")
    pair.leader.raft.release()
    await settle()
    await pair.advance(0.1)
    assert await renewing == 5
    await pair.advance(4.5)
    assert pair.alive(1)


async def test_a_lease_whose_expiry_is_in_the_log_cannot_be_renewed(pair: Pair) -> None:
    await pair.grant(1, 5)
    pair.leader.raft.hold()
    await pair.advance(6)
    renewing = asyncio.ensure_future(pair.renew(1))
    await settle()
    assert not renewing.done()
    pair.leader.raft.release()
    assert await renewing == 0
    assert not pair.alive(1)


async def test_a_renewal_is_not_acknowledged_while_the_expiry_waits_for_slow_disks(pair: Pair, monkeypatch) -> None:
    """A quorum confirms the leader without a sync, so that confirmation can overtake the expiry."""
    propose, synced = pair.leader.raft.propose, asyncio.Event()

    async def slowly(payload: bytes, **options) -> Outcome:
        await synced.wait()
        return await propose(payload, **options)

    await pair.grant(1, 5)
    monkeypatch.setattr(pair.leader.raft, "propose", slowly)
    await pair.advance(6)
    renewing = asyncio.ensure_future(pair.renew(1))
    await settle()
    synced.set()
    assert await renewing == 0
    assert not pair.alive(1)


async def test_an_expiry_with_an_unknown_outcome_is_retried_and_happens_once(pair: Pair) -> None:
    await pair.grant(1, 5)
    await put(pair.leader.kv, b"k", lease=1)
    pair.leader.raft.lose_next(applied=False)
    await pair.advance(8)
    assert not pair.alive(1)


async def test_an_expiry_that_was_never_sent_is_retried(pair: Pair) -> None:
    await pair.grant(1, 5)
    pair.leader.raft.fail_next()
    await pair.advance(5.5)
    assert pair.alive(1)
    await pair.advance(2)
    assert not pair.alive(1)


async def test_mass_expiry_is_spread_over_time(pair: Pair) -> None:
    for lease_id in range(1, 502):
        await pair.grant(lease_id, 5)
    await pair.advance(4.8)
    pair.leader.clock.advance(0.4)
    await settle()
    first = sum(1 for lease_id in range(1, 502) if not pair.alive(lease_id))
    assert 0 < first <= 200
    await pair.advance(1)
    assert not any(pair.alive(lease_id) for lease_id in range(1, 502))


async def test_without_a_leader_a_renewal_is_unavailable(pair: Pair) -> None:
    await pair.grant(1, 5)
    pair.leader.raft.set_leader(None)
    renewing = asyncio.ensure_future(pair.renew(1))
    await pair.advance(6)
    with pytest.raises(StatusError) as caught:
        await renewing
    assert (caught.value.code, caught.value.message) == (Code.UNAVAILABLE, "etcdserver: no leader")


async def test_a_revoked_lease_is_not_expired_again(pair: Pair) -> None:
    await pair.grant(1, 5)
    await pair.leader.kv.lease_revoke(e.LeaseRevokeRequest(ID=1))
    entries = len(pair.leader.raft.proposals)
    await pair.advance(10)
    assert len(pair.leader.raft.proposals) == entries


async def test_a_lease_granted_again_under_an_old_id_gets_a_new_deadline(pair: Pair) -> None:
    await pair.grant(1, 5)
    await pair.advance(4)
    await pair.leader.kv.lease_revoke(e.LeaseRevokeRequest(ID=1))
    await pair.grant(1, 5)
    await pair.advance(4.5)
    assert pair.alive(1)
    await pair.advance(1)
    assert not pair.alive(1)


async def test_renewals_that_arrive_together_share_one_confirmation(pair: Pair) -> None:
    for lease_id in (1, 2, 3):
        await pair.grant(lease_id, 10 * lease_id)
    before = pair.leader.raft.barriers
    assert await asyncio.gather(*(pair.renew(n, pair.follower) for n in (3, 1, 2, 1))) == [30, 10, 20, 10]
    assert pair.leader.raft.barriers == before + 1


async def test_an_unknown_lease_or_a_cancelled_caller_does_not_affect_the_other_renewals(pair: Pair) -> None:
    await pair.grant(1, 10)
    pair.leader.raft.hold()
    cancelled, unknown, known = (asyncio.ensure_future(pair.renew(n)) for n in (1, -7, 1))
    await settle()
    cancelled.cancel()
    pair.leader.raft.release()
    assert (await unknown, await known) == (0, 10)


async def test_each_renewal_is_sent_alone_after_its_batch_has_failed(pair: Pair) -> None:
    del pair.leader.raft._handlers[KEEP_ALIVE_BATCH_CHANNEL]
    await pair.grant(1, 10)
    await pair.grant(2, 20)
    assert await asyncio.gather(pair.renew(1, pair.follower), pair.renew(2, pair.follower)) == [10, 20]


async def test_a_waiting_renewal_fails_when_its_replica_stops(pair: Pair) -> None:
    await pair.grant(1, 10)
    pair.leader.raft.hold()
    renewal = asyncio.ensure_future(pair.renew(1))
    await settle()
    await pair.leader.kv.stop()
    with pytest.raises(StatusError, match="server stopped"):
        await renewal
