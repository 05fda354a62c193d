"""A leader saves syncs: it sends a single writer's entries at once only to a majority, and spaces its entries while it
is busy."""

from __future__ import annotations

from functools import partial
from itertools import pairwise

import pytest

from tests.sim.node import SimNode
from tests.sim.stage import Stage

_FAST = {"delay_max_s": 0.0002, "sync_max_s": 0.0004}


def _write(stage: Stage, node: SimNode, writers: int = 1) -> list[float]:
    """Start writers that never pause. The returned list gets the time of each acknowledged write."""
    acked: list[float] = []

    async def write(key: bytes) -> None:
        while True:
            await stage.world.rpc.call(node, stage.putting(key))
            acked.append(stage.now)

    for number in range(writers):
        stage.world.rpc.start(partial(write, b"k%d" % number))
    return acked


def _syncs(node: SimNode) -> int:
    return node.replica._storage.wal._next_frame  # type: ignore[union-attr]


@pytest.mark.parametrize("size", [3, 5])
def test_followers_outside_the_majority_sync_several_entries_together(size: int) -> None:
    with Stage(seed=1, size=size, **_FAST) as stage:
        leader = stage.leader()
        before = sum(map(_syncs, stage.others(leader)))
        acked = _write(stage, leader)
        for _ in range(30):
            stage.run(0.01)
            assert all(leader.core.engine.last_index - node.core.engine.last_index < 35 for node in stage.nodes)
        assert sum(map(_syncs, stage.others(leader))) - before < 0.75 * (size - 1) * len(acked)


@pytest.mark.parametrize("follower", [0, 1])
def test_a_follower_that_falls_silent_delays_one_write_briefly(follower: int) -> None:
    with Stage(seed=1, size=3, **_FAST) as stage:
        leader = stage.leader()
        acked = _write(stage, leader)
        stage.run(0.1)
        del acked[:-1]
        silent = stage.others(leader)[follower]
        stage.split([silent], stage.others(silent))
        stage.run(0.2)
        gaps_s = sorted(later - earlier for earlier, later in pairwise([*acked, stage.now]))
        assert gaps_s[-1] < 0.01
        assert gaps_s[len(gaps_s) // 2] < 0.003


def test_a_busy_leader_puts_concurrent_writes_into_one_entry() -> None:
    with Stage(seed=1, size=3, busy=True, **_FAST) as stage:
        leader = stage.leader()
        acked = [_write(stage, node, 2) for node in stage.nodes]
        stage.run(0.5)
        first, before = leader.core.engine.last_index, sum(map(len, acked))
        stage.run(0.3)
        assert sum(map(len, acked)) - before > 5 * (leader.core.engine.last_index - first) > 0
