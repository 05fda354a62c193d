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
