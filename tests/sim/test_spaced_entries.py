"""A busy leader spaces its entries, and so saves syncs."""

from __future__ import annotations

from functools import partial

from tests.sim.node import SimNode
from tests.sim.stage import Stage


def _write(stage: Stage, node: SimNode, writers: int) -> list[float]:
    """Start writers that never pause. The returned list gets the time of each acknowledged write."""
    acked: list[float] = []

    async def write(key: bytes) -> None:
        while True:
            await stage.world.rpc.call(node, stage.putting(key))
            acked.append(stage.now)

    for number in range(writers):
        stage.world.rpc.start(partial(write, b"k%d" % number))
    return acked


def test_a_busy_leader_puts_concurrent_writes_into_one_entry() -> None:
    with Stage(seed=1, size=3, busy=True, delay_max_s=0.0002, sync_max_s=0.0004) as stage:
        leader = stage.leader()
        acked = [_write(stage, node, 2) for node in stage.nodes]
        stage.run(0.5)
        first, before = leader.core.engine.last_index, sum(map(len, acked))
        stage.run(0.3)
        assert sum(map(len, acked)) - before > 5 * (leader.core.engine.last_index - first) > 0
