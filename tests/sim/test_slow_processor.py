"""Slow replicas keep their leader, their links and their work. Dead ones are replaced as fast as ever."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable

import pytest

from controlplane.base.rand import SeededRand
from controlplane.pb.etcd.rpc_pb2 import PutRequest, RangeRequest
from controlplane.pb.quarterdeck.internal.v1.raft_pb2 import RaftMessage
from tests.sim.node import SimNode
from tests.sim.stage import Stage

#: The longest election timeout in the settings, and the time for the votes.
_FAIL_OVER_S = 1.2


def throttle(stage: Stage, cores: float, *, is_quota: bool = True) -> None:
    for node in stage.nodes:
        node.throttle(cores, is_quota=is_quota)
    stage.run(0.6)


def load(stage: Stage, seconds: float, step_s: float, nodes: list[SimNode] | None = None) -> None:
    """Block each replica again and again, for up to ``step_s`` of processor time."""
    rand, end_s = SeededRand(f"{stage.world.seed} {stage.now}"), stage.now + seconds
    while stage.now < end_s:
        for node in nodes or stage.nodes:
            if node.alive and not node.loop.paused and rand.random() < 0.3:
                node.loop.work(step_s * rand.random())
        stage.run(0.05)


def term(stage: Stage) -> int:
    return max(node.core.engine.term for node in stage.nodes if node.serving)


def count_messages(stage: Stage, kind_of: Callable[[RaftMessage], object]) -> Counter[object]:
    counts: Counter[object] = Counter()
    stage.net.tap = lambda sender, to, message: counts.update([kind_of(message)])
    return counts


def fail_over_s(stage: Stage, fault: Callable[[SimNode], None]) -> float:
    old, began_s = stage.leader(), stage.now
    fault(old)
    stage.leader(but=old)
    return stage.now - began_s


@pytest.mark.parametrize("stalled", ["leader", "followers"])
def test_the_first_long_step_under_a_quota_causes_no_election(stalled: str) -> None:
    with Stage() as stage:
        throttle(stage, 0.03)
        leader, before = stage.leader(), term(stage)
        for node in [leader] if stalled == "leader" else stage.others(leader):
            node.loop.work(0.15)
        stage.run(8)
        assert (leader.leads, term(stage)) == (True, before)


def test_idle_followers_learn_from_a_busy_leader_that_it_is_late() -> None:
    with Stage() as stage:
        leader, before = stage.leader(), term(stage)
        for step_s in (*[0.4] * 8, *[0.8] * 4, 1.5):
            leader.loop.work(step_s)
            stage.run(step_s + 0.02)
        stage.run(1)
        assert (leader.leads, term(stage)) == (True, before)


@pytest.mark.parametrize("throttled", ["leader", "follower"])
def test_a_quota_of_one_replica_does_not_delay_a_fail_over(throttled: str) -> None:
    with Stage() as stage:
        leader = stage.leader()
        (leader if throttled == "leader" else stage.others(leader)[0]).throttle(0.03)
        stage.run(1)
        assert fail_over_s(stage, lambda node: node.pause(9)) < _FAIL_OVER_S


@pytest.mark.parametrize("size", [3, 5])
def test_past_delays_of_one_follower_do_not_delay_a_fail_over(size: int) -> None:
    with Stage(size=size) as stage:
        stage.others(stage.leader())[0].loop.work(2.5)
        stage.run(6)
        assert fail_over_s(stage, lambda node: node.pause(30)) < _FAIL_OVER_S


def test_a_follower_that_was_late_stands_soon_if_only_its_log_is_complete() -> None:
    with Stage() as stage:
        leader = stage.leader()
        late, behind = stage.others(leader)
        late.loop.work(2.5)
        stage.run(6)
        stage.net.cut(leader.name, behind.name)
        stage.fill(1, leader)
        assert fail_over_s(stage, lambda node: node.pause(30)) < _FAIL_OVER_S


def test_a_leader_waits_for_the_late_follower_that_it_needs() -> None:
    with Stage() as stage:
        leader, before = stage.leader(), term(stage)
        late, dead = stage.others(leader)
        late.loop.work(1)
        stage.run(2)
        dead.crash(power=True)
        load(stage, 10, 1, [late])
        assert (leader.leads, term(stage)) == (True, before)


def test_timeouts_follow_growing_delays_without_a_quota() -> None:
    with Stage() as stage:
        before = term(stage)
        throttle(stage, 0.05, is_quota=False)
        for step_s in (0.015, 0.03, 0.06, 0.1):
            load(stage, 4, step_s)
        assert term(stage) == before


def test_replicas_that_were_all_frozen_keep_their_leader() -> None:
    with Stage() as stage:
        leader, before = stage.leader(), term(stage)
        for node in stage.nodes:
            node.pause(5)
        stage.run(7)
        assert (leader.leads, term(stage)) == (True, before)


@pytest.mark.parametrize("seed", range(4))
@pytest.mark.parametrize("cores", [0.03, 0.1])
def test_a_killed_leader_of_slow_replicas_causes_one_election(seed: int, cores: float) -> None:
    with Stage(seed=seed) as stage:
        throttle(stage, cores)
        old, elected = stage.leader(), []
        for node in stage.others(old):
            node.replica.on_leadership(lambda _term, leading: elected.append(leading))
        old.crash(power=False)
        load(stage, 3, 0.05)
        old.start()
        load(stage, 15, 0.05)
        assert elected == [True]


def test_slow_replicas_that_all_restart_link_up_and_elect_one_leader() -> None:
    with Stage() as stage:
        throttle(stage, 0.03)
        stage.stop_and_start(stage.nodes, power=False)
        stage.until(lambda: all(node.serving for node in stage.nodes), step_s=0.001)
        elected: list[bool] = []
        for node in stage.nodes:
            node.replica.on_leadership(lambda _term, leading: elected.append(leading))
        load(stage, 30, 0.05)
        assert elected == [True]


def test_a_link_to_a_slow_replica_stays_up_and_its_handshake_may_be_slow() -> None:
    with Stage() as stage:
        throttle(stage, 0.03)
        leader = stage.leader()
        slow = stage.others(leader)[0]
        generations = leader.core._link_generation
        before = generations[slow.me.id]
        slow.loop.work(0.2)
        stage.run(8)
        assert generations[slow.me.id] == before
        stage.net.break_link(leader.name, slow.name)
        slow.loop.work(0.1)
        stage.run(2.5)
        assert slow.me.id not in leader.replica.unreached


def test_writes_and_reads_are_not_sent_again_and_again_to_a_slow_leader() -> None:
    with Stage() as stage:
        throttle(stage, 0.03)
        leader = stage.leader()
        follower = stage.others(leader)[0]
        sent = count_messages(stage, lambda message: message.WhichOneof("body"))
        leader.loop.work(0.1)
        stage.start(follower, lambda kv: kv.put(PutRequest(key=b"k0", value=b"v"), timeout_ms=9_000))
        stage.start(follower, lambda kv: kv.range(RangeRequest(key=b"k1"), timeout_ms=9_000))
        stage.run(4)
        assert follower.core.pending == 0
        assert sent["forward"] == 1
        assert sent["read_index"] <= 3


def test_a_slow_follower_gets_each_chunk_of_a_snapshot_once() -> None:
    with Stage(snapshot_entries=10, catch_up_entries=1, snapshot_chunk_bytes=512) as stage:
        leader = stage.leader()
        slow = stage.others(leader)[0]
        slow.crash(power=False)
        stage.fill(30, leader)
        throttle(stage, 0.03)
        sent = count_messages(stage, lambda one: one.snapshot_chunk.offset if one.snapshot_chunk.data else None)
        slow.start()
        while not (slow.serving and slow.core.ready):
            load(stage, 1, 0.05, [slow])
            assert stage.now < 200
        del sent[None]
        assert set(sent.values()) == {1}


def test_a_slow_successor_has_time_to_take_over() -> None:
    with Stage() as stage:
        throttle(stage, 0.03)
        leader = stage.leader()
        successor = stage.others(leader)[0]
        successor.loop.work(0.05)
        stage.start(leader, lambda kv: leader.replica.transfer_leadership(successor.me.id, timeout_ms=9_000))
        stage.run(1)
        assert leader.core._transfer is not None
        assert stage.leader(but=leader) is successor


def test_followers_do_not_wait_for_a_slow_leader_that_has_rebooted() -> None:
    with Stage() as stage:
        throttle(stage, 0.03)
        old, before = stage.leader(), term(stage)
        stage.stop_and_start([old])
        stage.until(lambda: term(stage) > before, 4)


def test_a_frozen_leader_of_slow_replicas_is_replaced() -> None:
    with Stage() as stage:
        throttle(stage, 0.1)
        assert fail_over_s(stage, lambda node: node.pause(60)) < 5


@pytest.mark.parametrize("power_fails", [False, True])
def test_one_fail_over_does_not_slow_the_next(power_fails: bool) -> None:
    with Stage() as stage:
        for _ in range(4):
            old = stage.leader()
            fault = (lambda node: node.crash(power=True)) if power_fails else (lambda node: node.pause(2))
            assert fail_over_s(stage, fault) < _FAIL_OVER_S
            if power_fails:
                old.start()
            stage.run(2.5)
            assert {node.core.engine.timeouts.factor for node in stage.nodes} == {1}


def test_a_burst_of_load_on_quick_replicas_stretches_no_timeout() -> None:
    with Stage() as stage:
        load(stage, 2, 0.05)
        stage.leader().loop.work(0.3)
        stage.run(0.6)
        assert {node.core.engine.timeouts.factor for node in stage.nodes} == {1}


@pytest.mark.parametrize(("step_s", "calm_s"), [(0.0, 0), (0.05, 35)])
def test_timeouts_shrink_when_the_quota_and_the_delays_end(step_s: float, calm_s: float) -> None:
    with Stage() as stage:
        throttle(stage, 0.05)
        load(stage, 5, step_s)
        throttle(stage, 1)
        stage.run(calm_s)
        assert fail_over_s(stage, lambda node: node.pause(60)) < _FAIL_OVER_S
