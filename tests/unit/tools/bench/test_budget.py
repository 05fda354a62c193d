"""The duration of a benchmark run, and its progress."""

from __future__ import annotations

import pytest

from controlplane.base.errors import ConfigError
from tools.bench.budget import NAMES, BenchProgress, BenchSettings, affordable, expected
from tools.bench.cases import CASES
from tools.bench.page import BY_DEFAULT


def test_a_complete_run_is_planned_with_a_reserve_below_40_minutes() -> None:
    assert sum(sum(expected(name, BenchSettings())) for name in BY_DEFAULT) < 36 * 60


def test_every_case_has_an_expected_duration() -> None:
    assert set(NAMES) == set(CASES)


def test_a_budget_skips_the_cases_that_do_not_fit() -> None:
    assert affordable(["writes", "check-perf", "reads"], BenchSettings(), 180) == ["writes", "reads"]
    with pytest.raises(ConfigError, match=r"the shortest case needs 6\.7"):
        affordable(["check-perf"], BenchSettings(), 180)


class Clock:
    now_s = 100.0

    def __call__(self) -> float:
        return self.now_s


def test_steps_are_counted_and_what_is_left_follows_the_pace() -> None:
    clock, settings = Clock(), BenchSettings(rounds=1, seconds=9.0)
    progress = BenchProgress(("steady", "mixed"), settings, clock)
    assert progress.steps == 8
    progress.begin("steady")
    progress.step()
    assert (progress.number, progress.left_s()) == (1, 82.0)
    for _ in range(3):
        clock.now_s += 20.0  # twice the expected time
        progress.step()
    assert (progress.number, progress.left_s()) == (4, 2 * 52.0)
    progress.begin("mixed")
    progress.step()
    assert progress.number == 7


def test_a_slow_case_leaves_time_for_the_cases_behind_it() -> None:
    clock, settings = Clock(), BenchSettings(rounds=1, seconds=9.0)
    progress = BenchProgress(("steady", "mixed"), settings, clock, budget_s=100)
    progress.begin("steady")
    assert progress.limit_s() == 89
    clock.now_s += 90
    progress.begin("mixed")
    assert progress.limit_s() == 10
