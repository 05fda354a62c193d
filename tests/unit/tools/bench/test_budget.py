"""Which benchmark cases fit into a time budget, and the estimate of the remaining time."""

from __future__ import annotations

import pytest

from controlplane.base.errors import ConfigError
from tools.bench.budget import NAMES, BenchProgress, BenchSettings, affordable, expected, fit


def cost_s(names: list[str], settings: BenchSettings) -> float:
    return sum(sum(expected(name, settings)) for name in names)


@pytest.mark.parametrize("minutes", [15, 22, 25, 30, 45])
def test_what_was_chosen_fits_and_uses_most_of_the_budget(minutes: int) -> None:
    names = affordable(NAMES, BenchSettings(), minutes * 60)
    chosen = fit(names, BenchSettings(), minutes * 60)
    assert 0.6 * minutes * 60 < cost_s(names, chosen) < 0.9 * minutes * 60
    assert chosen.trials >= 3


def test_a_larger_budget_never_measures_less() -> None:
    chosen = [fit(NAMES, BenchSettings(), minutes * 60) for minutes in (27, 30, 60, 120)]
    assert [len(s.sizes) for s in chosen] == sorted(len(s.sizes) for s in chosen)
    assert [s.rounds * s.seconds for s in chosen] == sorted(s.rounds * s.seconds for s in chosen)


def test_only_a_short_budget_leaves_out_whole_cases() -> None:
    assert affordable(NAMES, BenchSettings(), 3600) == list(NAMES)
    assert {"nodes", "writes"} & set(affordable(NAMES, BenchSettings(), 15 * 60)) == {"writes"}


def test_nothing_is_measured_more_often_than_asked() -> None:
    asked = BenchSettings(rounds=1, trials=4, seconds=2.0, sizes=(1_000,))
    assert fit(NAMES, asked, 10 * 3600) == asked


def test_the_largest_sizes_are_left_out_last_of_all() -> None:
    chosen = fit(affordable(NAMES, BenchSettings(), 9 * 60), BenchSettings(), 9 * 60)
    assert chosen.sizes == BenchSettings().sizes[: len(chosen.sizes)] != BenchSettings().sizes
    assert chosen.rounds == 1


def test_a_budget_that_nothing_fits_into_is_refused_with_the_least() -> None:
    with pytest.raises(ConfigError, match=r"a budget of 1 minutes is too short: it must be at least \d+\.\d"):
        fit(NAMES, BenchSettings(), 60)


class Clock:
    now_s = 100.0

    def __call__(self) -> float:
        return self.now_s


def test_steps_are_counted_and_what_is_left_follows_the_pace() -> None:
    clock, settings = Clock(), BenchSettings(rounds=1, seconds=9.0)
    progress = BenchProgress(("writes", "mixed"), settings, clock)
    assert progress.steps == 8
    progress.begin("writes")
    progress.step()
    assert (progress.number, progress.left_s()) == (1, 80.0)
    for _ in range(3):
        clock.now_s += 20.0  # twice the expected time
        progress.step()
    assert (progress.number, progress.left_s()) == (4, 2 * 50.0)
    progress.begin("mixed")
    progress.step()
    assert progress.number == 7


def test_trials_end_when_the_cases_behind_them_need_what_is_left_of_the_budget() -> None:
    clock, settings = Clock(), BenchSettings(trials=10)
    behind = sum(expected("cut-links", settings))
    progress = BenchProgress(("gaps", "cut-links"), settings, clock, budget_s=behind + 300)
    progress.begin("gaps")
    assert not progress.time_is_up()
    clock.now_s += 301
    assert progress.time_is_up()


def test_a_size_is_begun_only_if_it_can_be_ended_within_the_budget() -> None:
    clock, settings = Clock(), BenchSettings(sizes=(10_000, 1_000_000))
    steps = expected("sizes", settings)
    progress = BenchProgress(("sizes",), settings, clock, budget_s=sum(steps) + 1)
    progress.begin("sizes")
    assert progress.fits(2)
    progress.step()
    progress.step()
    clock.now_s += sum(steps[:2])
    assert progress.fits(2)
    clock.now_s += 2
    assert not progress.fits(2)


def test_without_a_budget_time_is_never_up() -> None:
    clock = Clock()
    progress = BenchProgress(("gaps",), BenchSettings(), clock)
    progress.begin("gaps")
    clock.now_s += 1e6
    assert not progress.time_is_up()
    assert progress.fits(1)


def test_a_slow_case_leaves_time_for_the_cases_behind_it() -> None:
    clock, settings = Clock(), BenchSettings(rounds=1, seconds=9.0)
    progress = BenchProgress(("writes", "mixed"), settings, clock, budget_s=100)
    progress.begin("writes")
    assert progress.limit_s() == 90
    clock.now_s += 90
    progress.begin("mixed")
    assert progress.limit_s() == 10
