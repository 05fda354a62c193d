"""Time limits follow the observed delays, and a late party does not count its own lateness."""

import asyncio

import pytest

from controlplane.base.clock import ManualClock
from controlplane.base.timing.patience import Patience, Stopwatch, within


def test_quick_answers_leave_the_usual_limit():
    patience = Patience(longest_s=60)
    patience.answered(0.2, 0)
    assert patience.limit_s(1.0, 0) == 1.0


def test_a_slow_answer_stretches_the_limit_which_then_shrinks_again():
    patience = Patience(longest_s=60)
    patience.answered(2.0, 0)
    patience.answered(0.01, 0)
    assert [patience.limit_s(1.0, now_s) for now_s in (0, 10, 60)] == [8.0, 4.0, 1.0]


def test_each_miss_doubles_the_limit_up_to_the_longest():
    patience = Patience(longest_s=5)
    limits = []
    for _ in range(5):
        limits.append(patience.limit_s(1.0, 0))
        patience.missed(limits[-1], 0)
    assert limits == [1, 2, 4, 5, 5]


def test_a_pause_of_the_owner_counts_as_one_step():
    stopwatch = Stopwatch(100, step_s=0.5)
    assert [stopwatch.read(now_s) for now_s in (100.25, 160, 160.5)] == [0.25, 0.75, 1.25]


async def advance(clock, *steps_s):
    for step_s in steps_s:
        clock.advance(step_s)
        for _ in range(10):
            await asyncio.sleep(0)


async def test_within_cancels_work_that_misses_its_limit():
    clock = ManualClock()
    answer = asyncio.get_running_loop().create_future()
    waiting = asyncio.create_task(within(clock, 1.0, answer))
    await advance(clock, 0, 0.25, 0.25, 0.25, 0.25)
    with pytest.raises(TimeoutError):
        waiting.result()
    assert answer.cancelled()


async def test_within_still_takes_an_answer_after_its_own_process_was_paused():
    clock = ManualClock()
    answer = asyncio.get_running_loop().create_future()
    waiting = asyncio.create_task(within(clock, 1.0, answer))
    await advance(clock, 0, 60)
    answer.set_result("stored")
    assert await waiting == "stored"
