"""A leader hands over leadership if it is much slower than a follower."""

from __future__ import annotations

import asyncio
from dataclasses import dataclass
from types import SimpleNamespace

import pytest

from controlplane.base.errors import Code, StatusError
from controlplane.replica.slow_leader import SlowLeader, WaitTotals
from tests.unit.node.virtual import VirtualClock


@dataclass
class MemberSpeed:
    sync_s: float = 0.002
    starved_share: float = 0.0
    running_share: float = 0.1
    queued_share: float = 0.0
    step_s: float = 0.0
    answer_bytes: int | None = None
    syncs_per_s: float = 3
    learner: bool = False
    answers: bool = True
    slow_until_s: float = 1e9


async def successors_of(*speeds: MemberSpeed) -> list[int]:
    """Let the first member lead for ten seconds, and return the members to which it transfers leadership."""
    clock, handlers, transfers = VirtualClock(), {}, []
    began_s = clock.monotonic()
    members = [SimpleNamespace(id=n, name=str(n), learner=speed.learner) for n, speed in enumerate(speeds)]

    async def call(name, _channel, payload, *, timeout_ms):
        if not speeds[int(name)].answers:
            raise StatusError(Code.UNIMPLEMENTED, "no such channel")
        return (await handlers[int(name)]("0", payload))[: speeds[int(name)].answer_bytes]

    async def transfer_leadership(target, *, timeout_ms):
        transfers.append(target)

    def member(number: int, speed: MemberSpeed) -> SlowLeader:
        def totals() -> WaitTotals:
            now_s = clock.monotonic() - began_s
            slow_s = min(now_s, speed.slow_until_s)
            sync_s = slow_s * speed.syncs_per_s * speed.sync_s
            shares = speed.starved_share, speed.running_share, speed.running_share + speed.queued_share
            waits_s = (slow_s * share for share in shares)
            return WaitTotals(now_s, now_s * speed.syncs_per_s, sync_s, *waits_s, step_s=speed.step_s)

        raft = SimpleNamespace(
            serve=lambda _channel, handler: handlers.update({number: handler}),
            status=lambda: SimpleNamespace(member_id=number, members=members),
            call=call,
            transfer_leadership=transfer_leadership,
        )
        return SlowLeader(raft, clock, totals)

    leader, *_ = [member(number, speed) for number, speed in enumerate(speeds)]
    running = asyncio.create_task(leader.run())
    await clock.run_for(10)
    assert not running.done()
    running.cancel()
    return transfers


@pytest.mark.parametrize("leader", [MemberSpeed(sync_s=0.2), MemberSpeed(starved_share=0.6)], ids=["disk", "processor"])
async def test_a_slow_leader_hands_over_to_the_fastest_voter_once(leader: MemberSpeed) -> None:
    assert await successors_of(leader, MemberSpeed(sync_s=0.01), MemberSpeed(sync_s=0.001)) == [2]


@pytest.mark.parametrize(
    ("leader", "follower"),
    [
        pytest.param(MemberSpeed(sync_s=0.05), MemberSpeed(sync_s=0.001), id="fast enough"),
        pytest.param(MemberSpeed(sync_s=0.3, slow_until_s=2.0), MemberSpeed(), id="slow for a moment"),
        pytest.param(MemberSpeed(sync_s=0.3), MemberSpeed(sync_s=0.1), id="all disks are slow"),
        pytest.param(MemberSpeed(sync_s=0.3), MemberSpeed(starved_share=0.5), id="the follower is starved"),
        pytest.param(MemberSpeed(sync_s=0.3), MemberSpeed(syncs_per_s=0), id="the follower gets no entries"),
        pytest.param(MemberSpeed(sync_s=0.3), MemberSpeed(learner=True), id="a learner"),
        pytest.param(MemberSpeed(sync_s=0.3), MemberSpeed(answers=False), id="no answer"),
    ],
)
async def test_a_leader_stays_without_a_clearly_better_successor(leader: MemberSpeed, follower: MemberSpeed) -> None:
    assert await successors_of(leader, follower) == []


BUSY_HOST_FOLLOWER = MemberSpeed(starved_share=0.04, running_share=0.03, queued_share=0.09)


@pytest.mark.parametrize("sync_s", [0.002, 0.15])
async def test_a_leader_stays_if_its_followers_wait_less_only_because_they_work_less(sync_s) -> None:
    leader = MemberSpeed(sync_s=sync_s, starved_share=0.5, running_share=0.2, queued_share=0.7)
    assert await successors_of(leader, BUSY_HOST_FOLLOWER) == []


@pytest.mark.parametrize("leader", [MemberSpeed(starved_share=0.9, running_share=0.03), MemberSpeed(sync_s=0.3)])
async def test_a_throttled_leader_and_one_with_a_slow_disk_hand_over_on_a_busy_host(leader) -> None:
    assert await successors_of(leader, BUSY_HOST_FOLLOWER) == [1]


@pytest.mark.parametrize("slowness", [{"starved_share": 0.9}, {"sync_s": 0.3}])
@pytest.mark.parametrize(("follower_step_s", "successors"), [(1.0, []), (2.0, []), (0.25, [1]), (0.0, [1])])
async def test_a_leader_under_a_quota_hands_over_only_to_a_larger_quota(slowness, follower_step_s, successors) -> None:
    """Regression: an idle follower stays within the same quota, so it seemed to be faster."""
    leader = MemberSpeed(running_share=0.05, step_s=1.0, **slowness)
    assert await successors_of(leader, MemberSpeed(running_share=0.02, step_s=follower_step_s)) == successors


async def test_a_follower_of_release_0_9_can_take_over() -> None:
    assert await successors_of(MemberSpeed(starved_share=0.6), MemberSpeed(answer_bytes=48)) == [1]
