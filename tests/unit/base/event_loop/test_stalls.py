"""Metrics show long steps of the event loop and garbage collections."""

from __future__ import annotations

import asyncio
import gc
import time
from collections.abc import Callable

import pytest
from prometheus_client import REGISTRY

from controlplane.base.clock import ManualClock, SystemClock
from controlplane.base.event_loop.long_steps import LongSteps, works_on
from controlplane.base.processes.process import GcPauses, watch_loop


def sample(name: str, **labels: str) -> float:
    return REGISTRY.get_sample_value(name, labels) or 0.0


async def test_a_timer_that_fires_late_is_a_stall() -> None:
    clock = ManualClock()
    before = sample("quarterdeck_loop_lag_seconds_sum")
    watching = asyncio.ensure_future(watch_loop(clock))
    await asyncio.sleep(0)
    clock.advance(0.05 + 0.3)
    await asyncio.sleep(0)
    await asyncio.sleep(0)
    watching.cancel()
    assert abs(sample("quarterdeck_loop_lag_seconds_sum") - before - 0.3) < 1e-6
    assert abs(sample("quarterdeck_loop_lag_longest_seconds") - 0.3) < 1e-6


@pytest.mark.parametrize(("share", "samples"), [(0.02, 5), (0.5, 16)])
async def test_an_idle_process_takes_fewer_samples_of_the_lag(share: float, samples: int) -> None:
    clock = ManualClock()
    before = sample("quarterdeck_loop_lag_seconds_count")
    watching = asyncio.ensure_future(watch_loop(clock, lambda: share * clock.monotonic()))
    await asyncio.sleep(0)
    for _ in range(16):
        clock.advance(0.063)
        await asyncio.sleep(0)
    watching.cancel()
    assert sample("quarterdeck_loop_lag_seconds_count") == before + samples


def test_a_collection_is_counted_by_its_generation() -> None:
    pauses = GcPauses(SystemClock())
    before = sample("quarterdeck_gc_pause_seconds_count", generation="2")
    pauses.start()
    try:
        gc.collect(2)
    finally:
        pauses.stop()
    gc.collect(2)
    assert sample("quarterdeck_gc_pause_seconds_count", generation="2") == before + 1


@works_on(lambda said: f"order {said['number']}")
async def serve(number: int, work: Callable[[], None]) -> None:
    work()


async def test_a_long_step_is_counted_and_logged_once_with_what_it_worked_on(caplog: pytest.LogCaptureFixture) -> None:
    clock, spent_s = ManualClock(), 0.0
    steps = LongSteps(clock, lambda: spent_s)

    def look_after(seconds: float, processor_s: float) -> Callable[[], None]:
        """Return a step during which the watching thread checks the loop after ``seconds`` of elapsed time and
        ``processor_s`` of processor time."""

        def look() -> None:
            nonlocal spent_s
            clock.advance(seconds)
            spent_s += processor_s
            steps.look()

        return look

    before = sample("quarterdeck_loop_long_steps_total")
    # the first step is short enough, and the second waits for a processor
    for seconds, processor_s in ((0.09, 0.09), (5.0, 0.01)):
        steps.expect(clock.monotonic() + 0.05)
        await serve(1, look_after(seconds, processor_s))
    assert sample("quarterdeck_loop_long_steps_total") == before
    for _ in range(2):
        steps.expect(clock.monotonic() + 0.05)
        await serve(2, look_after(0.2, 0.2))
        await serve(2, steps.look)  # the same step a moment later
    assert sample("quarterdeck_loop_long_steps_total") == before + 2
    (line,) = caplog.messages

    assert line.startswith("event=long_step subject='order 2' in=")


async def test_a_loop_is_looked_at_while_a_step_keeps_it() -> None:
    before = sample("quarterdeck_loop_long_steps_total")
    with LongSteps(SystemClock()):
        begun_s = time.process_time()
        while sample("quarterdeck_loop_long_steps_total") == before:
            assert time.process_time() < begun_s + 5


async def test_the_loop_announces_its_next_timer_to_the_watching_thread(monkeypatch: pytest.MonkeyPatch) -> None:
    """The thread cannot run during a long call into C, and finds such a step only by this announcement."""
    clock, announced = ManualClock(), []
    monkeypatch.setattr(LongSteps, "_run", lambda *_: None)
    monkeypatch.setattr(LongSteps, "expect", lambda _, due_s: announced.append(due_s))
    watching = asyncio.ensure_future(watch_loop(clock))
    await asyncio.sleep(0)
    watching.cancel()
    assert announced == [clock.monotonic() + 0.05]
