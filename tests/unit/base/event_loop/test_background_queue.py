"""All background work of an event loop shares one budget in each iteration."""

from __future__ import annotations

import asyncio
from collections import Counter
from functools import partial

import pytest

from controlplane.api.flow import control
from controlplane.base.event_loop.cooperative import (
    LONG_S,
    LONG_S_MAX,
    SHORT_US,
    STEPS_A_PASS,
    CooperativeLoop,
    share_loop,
    wake_in_turn,
)
from controlplane.transport.ports import pacing
from tests.sim.volumes.clock import VirtualLoop

PART_S = 0.000_25


class BusyLoop:
    """A loop in virtual time on which other work takes ``others_s`` of each iteration. It records the iterations."""

    def __init__(self, others_s: float = 0.0) -> None:
        self.loop = VirtualLoop()
        self.iterations: list[Counter[str]] = [Counter()]
        self._others_s = others_s

    def part(self, name: str) -> None:
        self.loop.now_s += PART_S
        self.iterations[-1][name] += 1

    async def long_work(self, parts: int, name: str = "long") -> float:
        """Return how long the work has taken."""
        began_s, turns = self.loop.now_s, CooperativeLoop(self.loop)
        for _ in range(parts):
            await turns.give()
            self.part(name)
        return self.loop.now_s - began_s

    async def step(self) -> None:
        await share_loop()
        self.part("step")

    async def wakes(self, count: int) -> None:
        done = asyncio.Event()
        for _ in range(count):
            wake_in_turn("watches", partial(self.loop.call_soon, self.part, "wake"), int(PART_S * 1e6))
        wake_in_turn("watches", done.set, 0)
        await done.wait()

    def run(self, *works):
        async def together():
            self._next_iteration()
            return await asyncio.gather(*works)

        try:
            return self.loop.run_until_complete(together())
        finally:
            self.loop.close()

    def _next_iteration(self) -> None:
        self.loop.now_s += self._others_s
        self.iterations.append(Counter())
        self.loop.call_soon(self._next_iteration)


@pytest.mark.parametrize(("others_s", "long_s"), [(0, LONG_S), (0.1, LONG_S_MAX)])
def test_all_kinds_of_work_share_one_budget_and_none_starves(others_s: float, long_s: float) -> None:
    busy = BusyLoop(others_s)
    busy.run(*(busy.long_work(1_000) for _ in range(4)), busy.wakes(500), *(busy.step() for _ in range(500)))
    slices_s = [one.total() * PART_S for one in busy.iterations if one]
    # The first slices include the first parts of all tasks. Later, one part may begin just before the time ends.
    assert max(slices_s[2:]) <= SHORT_US / 1e6 + long_s + 2 * PART_S
    assert sum(len(one) == 3 for one in busy.iterations) >= 20


@pytest.mark.interpreted
def test_the_shares_of_an_iteration_add_up_to_the_documented_bounds() -> None:
    fixed_s, lanes_s = control._STARTS_S + SHORT_US / 1e6, sum(pacing._BUDGETS_S)
    assert fixed_s + lanes_s + LONG_S == pytest.approx(0.017)
    assert fixed_s + lanes_s * pacing._STRETCH_MAX + LONG_S_MAX == pytest.approx(0.065)


def test_long_work_gets_a_share_of_a_busy_loop() -> None:
    """Regression: a busy replica needed 18 s for a page of 500 pods."""
    busy = BusyLoop(0.02)
    [took_s] = busy.run(busy.long_work(2_000))
    assert took_s < 4 * 2_000 * PART_S


def test_work_in_several_phases_gets_the_same_share_and_no_longer_slices() -> None:
    """Regression: a list that had read its page gave up the rest of its slice, and waited again to encode the page."""
    busy = BusyLoop(0.005)

    async def phases() -> float:
        return sum([await busy.long_work(25) for _ in range(80)])

    [took_s] = busy.run(phases())
    assert took_s < 4 * 2_000 * PART_S
    assert max(one.total() for one in busy.iterations) * PART_S <= SHORT_US / 1e6 + LONG_S_MAX


def test_first_parts_that_take_long_do_not_add_up() -> None:
    busy = BusyLoop()

    async def work() -> None:
        await CooperativeLoop(busy.loop).give()
        busy.loop.now_s += 0.02
        busy.part("first")

    busy.run(*(work() for _ in range(50)))
    assert max(one.total() for one in busy.iterations) <= 2


def test_small_work_does_not_wait_behind_long_work() -> None:
    """Regression: a list of one object waited for a slice of each large list."""
    busy = BusyLoop()

    async def small() -> float:
        await asyncio.sleep(0.1)
        return await busy.long_work(1, "small")

    took_s, *_ = busy.run(small(), *(busy.long_work(100) for _ in range(50)))
    assert took_s < 2 * LONG_S


def test_new_work_does_not_overtake_waiting_work_forever() -> None:
    """Regression: in each iteration, a new request used up the time before the waiting work continued."""
    busy = BusyLoop()

    async def request() -> None:
        await CooperativeLoop(busy.loop).give()
        busy.loop.now_s += 2 * SHORT_US / 1e6

    async def requests() -> None:
        tasks = []
        for _ in range(200):
            busy.loop.call_later(0, lambda: tasks.append(asyncio.ensure_future(request())))
            await asyncio.sleep(0)
        await asyncio.sleep(0.01)
        await asyncio.gather(*tasks)

    async def small() -> float:
        await asyncio.sleep(0.1)
        return await busy.long_work(1, "small")

    took_s, *_ = busy.run(small(), requests(), busy.long_work(10_000))
    assert took_s < 0.1


async def test_further_steps_wait_for_the_next_iteration() -> None:
    steps = [asyncio.create_task(share_loop()) for _ in range(100)]
    await asyncio.sleep(0)
    assert sum(step.done() for step in steps) == STEPS_A_PASS
    await asyncio.gather(*steps)


async def test_cancelled_steps_take_no_turn() -> None:
    steps = [asyncio.create_task(share_loop()) for _ in range(1_000)]
    await asyncio.sleep(0)
    for step in steps[:-1]:
        step.cancel()
    for _ in range(3):
        await asyncio.sleep(0)
    assert steps[-1].done()


async def test_thousands_of_watches_delay_neither_the_loop_nor_the_watch_of_another_group() -> None:
    woken, all_woken = [], asyncio.Event()
    for number in range(2_000):
        wake_in_turn("noisy", partial(woken.append, number), 100)
    wake_in_turn("noisy", all_woken.set, 100)
    wake_in_turn("quiet", partial(woken.append, "quiet"), 100)
    await asyncio.sleep(0)
    assert woken[:3] == [0, "quiet", 1]
    assert len(woken) == 40
    await all_woken.wait()
    assert woken[2:] == list(range(1, 2_000))
