"""A leader with a slow disk keeps its term until it hands over, and a leader whose disk hangs is replaced."""

from __future__ import annotations

import asyncio
from functools import partial
from itertools import count, pairwise

import pytest

from controlplane.base.errors import StatusError
from controlplane.pb.etcd.rpc_pb2 import PutRequest
from tests.sim.node import SimNode
from tests.sim.stage import Stage

_SEEDS = range(1, 5)


def _write_through_followers(stage: Stage, leader: SimNode) -> list[float]:
    """Return a list that gets the time of each acknowledged write."""
    acked = [stage.now]

    async def write(node: SimNode) -> None:
        while True:
            try:
                await stage.world.rpc.call(node, partial(_put, b"%16d" % next(numbers)))
            except StatusError:
                continue
            acked.append(stage.now)
            await asyncio.sleep(0.05)

    numbers = count()
    for node in stage.others(leader):
        stage.world.rpc.start(partial(write, node))
    return acked


def _put(request_id: bytes, kv):
    return kv.put(PutRequest(key=b"k0", value=request_id), request_id=request_id, timeout_ms=3_000)


def _longest_gap_s(acked: list[float], stage: Stage) -> float:
    return max(later - earlier for earlier, later in pairwise([*acked, stage.now]))


@pytest.mark.parametrize("seed", _SEEDS)
def test_a_leader_whose_syncs_take_an_election_timeout_leads_until_it_hands_over(seed: int) -> None:
    with Stage(seed=seed) as stage:
        slow = stage.leader()
        term, sync_s = slow.core.engine.term, slow.core.config.election_min_ms / 1000
        acked = _write_through_followers(stage, slow)
        slow.loop.operation_s = lambda: sync_s
        stage.run(10 * sync_s)
        assert slow.leads
        assert slow.core.engine.term == term

        successor, results = stage.others(slow)[0], []
        slow.core.transfer(successor.core.me.id, deadline=slow.loop.time() + 6 * sync_s, done=results.append)
        stage.run(8 * sync_s)
        assert results == [None]
        assert stage.leader() is successor
        assert successor.core.engine.term == term + 1
        assert _longest_gap_s(acked, stage) < 4 * sync_s


@pytest.mark.parametrize("seed", _SEEDS)
def test_a_leader_whose_disk_hangs_is_replaced(seed: int) -> None:
    with Stage(seed=seed) as stage:
        hung = stage.leader()
        acked = _write_through_followers(stage, hung)
        hung.loop.operation_s = lambda: 100.0
        stage.run(4.0)
        stage.leader(but=hung)
        assert _longest_gap_s(acked, stage) < 2 * hung.core.config.election_max_ms / 1000


@pytest.mark.parametrize("through_leader", [True, False])
def test_a_write_waits_for_only_one_sync_of_a_slow_leader(through_leader: bool) -> None:
    """A write waited for the running sync and then for its own. Two syncs of 500 ms outlast a client's attempt, and
    so did each retry."""
    with Stage() as stage:
        slow, sync_s = stage.leader(), 0.5
        node = slow if through_leader else stage.others(slow)[0]
        slow.loop.operation_s = lambda: sync_s
        for number in range(4):
            stage.start(slow, partial(_put, b"earlier %8d" % number))
            stage.run(0.02)
            began_s = stage.now
            stage.ask(node, partial(_put, b"measured %7d" % number))
            assert stage.now - began_s < 1.3 * sync_s


@pytest.mark.parametrize(("size", "stopped"), [(2, 0), (3, 1), (4, 1), (5, 2)])
def test_a_write_waits_for_the_leaders_sync_if_the_followers_are_no_majority(size: int, stopped: int) -> None:
    with Stage(size=size) as stage:
        slow, sync_s = stage.leader(), 0.4
        for node in stage.others(slow)[:stopped]:
            node.crash(power=True)
        slow.loop.operation_s = lambda: sync_s
        for number in range(3):
            began_s = stage.now
            stage.ask(slow, partial(_put, b"%16d" % number))
            assert stage.now - began_s >= sync_s


def test_a_write_that_is_answered_during_the_leaders_sync_survives_a_power_loss_of_all_replicas() -> None:
    with Stage() as stage:
        slow, sync_s = stage.leader(), 0.4
        slow.loop.operation_s = lambda: sync_s
        stage.put(slow)
        began_s = stage.now
        stage.put(slow, value=b"acknowledged")
        assert stage.now - began_s < sync_s / 2
        for node in stage.nodes:
            node.crash(power=True)
        slow.start()
        stage.others(slow)[0].start()
        assert stage.get(stage.leader()) == b"acknowledged"


def test_a_slow_follower_answers_writes_and_reads_during_its_sync() -> None:
    """A write waited for three syncs of a follower, and each of the reads that authenticate it waited for one."""
    with Stage() as stage:
        leader, sync_s = stage.leader(), 0.3
        slow = stage.others(leader)[0]
        _write_through_followers(stage, slow)
        slow.loop.operation_s = lambda: sync_s
        stage.run(3 * sync_s)
        for number in range(4):
            began_s = stage.now
            stage.put(slow, b"k1")
            stage.put(leader, b"k1", b"%d" % number)
            assert stage.get(slow, b"k1") == b"%d" % number
            assert stage.now - began_s < sync_s


def test_a_slow_follower_restarts_from_a_snapshot_that_is_ahead_of_its_log() -> None:
    with Stage() as stage:
        leader = stage.leader()
        slow = stage.others(leader)[0]
        slow.loop.operation_s = lambda: 0.4
        stage.put(leader)
        stage.run(0.45)
        stage.put(leader)
        stage.put(leader, value=b"acknowledged")
        assert stage.get(slow) == b"acknowledged"
        replica = slow.replica
        slow.loop.operation_s = lambda: 0.0
        slow.loop._busy_until[replica._sync_thread] = stage.now + 60  # only the log's next sync hangs
        stage.start(slow, lambda _kv: replica.cut_snapshot())
        stage.until(lambda: replica.status().snapshot_index > replica.durable_index)
        stage.stop_and_start([slow])
        stage.converge()
        assert stage.get(slow) == b"acknowledged"
