"""Writers in virtual time, on an etcd that answers after 4 ms."""

from __future__ import annotations

import asyncio
import random

from controlplane.external_etcd.bursts import WriteBursts
from tests.sim.loop import SimLoop
from tests.sim.scheduler import NodeClock, Scheduler


def longest_wait_s(writers, busy_share):
    async def write(bursts):
        for _ in range(300):
            await asyncio.sleep(chance.uniform(0, 0.01))
            began_s = loop.time()
            await bursts.begin(None)
            waits.append(loop.time() - began_s)
            await asyncio.sleep(0.004)
            bursts.end()

    async def main():
        bursts = WriteBursts(lambda: busy_share * loop.time())
        await asyncio.gather(*(write(bursts) for _ in range(writers)))

    scheduler, chance, waits = Scheduler(1), random.Random(1), []
    loop = SimLoop(scheduler, NodeClock(scheduler, 1000.0, 1.0), "r1")
    task = loop.create_task(main())
    scheduler.run_until(scheduler.now + 60)
    task.result()
    return max(waits)


def test_a_single_writer_never_waits():
    assert longest_wait_s(1, busy_share=1) < 0.001


def test_with_spare_processors_a_write_waits_only_for_the_previous_burst():
    assert 0.002 < longest_wait_s(8, busy_share=0) < 0.006


def test_a_busy_replica_adds_a_short_pause():
    assert 0.006 < longest_wait_s(8, busy_share=1) < 0.016
