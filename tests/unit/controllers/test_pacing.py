"""An object with expensive reconciles rests between them. The reconciles here advance the clock as they work."""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterable
from contextlib import asynccontextmanager

import pytest

from controlplane.controllers.base import Controller, Environment
from tests.fakes.iterations import run_iterations
from tests.fakes.world import world

#: The time to examine one pod, and between two changes of pods.
POD_S, CHANGE_S = 0.0001, 0.05


class Examiner(Controller):
    """Its keys are numbers of pods."""

    name = "examiner"

    def __init__(self, env: Environment) -> None:
        super().__init__(env)
        self.examined = 0
        self.slowness = 1

    def keys(self) -> Iterable[str]:
        return ()

    async def reconcile(self, key: str) -> None:
        self.examined += int(key)
        self.env.clock.advance(int(key) * POD_S * self.slowness)

    async def change(self, pods: int, times: int = 1) -> int:
        """Change pods of a set, and return how many pods the reconciles have examined meanwhile."""
        before = self.examined
        for _ in range(times):
            self.enqueue(str(pods))
            await run_iterations(8)
            self.env.clock.advance(CHANGE_S)
        return self.examined - before


@asynccontextmanager
async def examiner() -> AsyncIterator[Examiner]:
    async with world([Examiner], nodes=0) as w:
        w.manager._paces = True
        await w.lead()
        yield w.manager._controllers[0]


async def test_ten_times_the_pods_cost_at_most_ten_times_as_much() -> None:
    """Regression: while a namespace was deleted, three controllers examined its 1,000 pods over 400 times."""
    async with examiner() as one:
        assert await one.change(1_000, times=1_000) <= 10 * await one.change(100, times=100)


async def test_a_small_set_is_reconciled_after_each_change_beside_a_large_one() -> None:
    async with examiner() as one:
        await one.change(1_000, times=20)
        assert await one.change(3, times=200) % 1_000 == 3 * 200


async def test_a_slow_manager_rests_and_stops_resting_when_it_is_quick_again() -> None:
    async with examiner() as one:
        one.slowness = 20
        assert await one.change(20, times=200) < 20 * 50
        one.slowness = 1
        await one.change(20, times=10)
        assert await one.change(20, times=20) == 20 * 20


@pytest.mark.parametrize("is_urgent", [False, True])
async def test_a_change_during_a_rest_is_handled_after_it_or_at_once_if_it_is_urgent(is_urgent: bool) -> None:
    async with examiner() as one:
        await one.change(2_000, times=2)
        if is_urgent:
            one.pacing.end_rest("2000")
        assert await one.change(2_000) == (2_000 if is_urgent else 0)
        one.env.clock.advance(2)
        await run_iterations(20)
        assert one.examined == 3 * 2_000


async def test_one_long_pause_of_the_process_causes_no_rest() -> None:
    async with examiner() as one:
        one.slowness = 50_000
        await one.change(1)
        assert one.pacing.rest_s("1") == 0
