"""Comparing trials with the targets of the design. The comparison does not affect the verdict."""

from __future__ import annotations

from dataclasses import replace

import pytest

from chaos.experiment.file import names
from chaos.judge.findings import Finding, Verdict
from chaos.judge.targets import TARGETS, measured, word_of
from chaos.judge.verdict import Report, TrialReport, judge_history
from chaos.report import render
from tests.unit.chaos.judge.verdict_support import tried


def trials(name: str, *gaps_s: float) -> list[TrialReport]:
    (made,) = judge_history(tried().history()).trials
    return [
        replace(made, experiment=name, n=n, served=replace(made.served, longest_write_gap_s=gap_s))
        for n, gap_s in enumerate(gaps_s, start=1)
    ]


def test_every_target_belongs_to_an_existing_experiment() -> None:
    assert set(TARGETS) <= set(names())


@pytest.mark.parametrize(
    ("gaps_s", "words"),
    [
        ((0.05, 0.08, 0.2), ["met", "met"]),
        ((0.05, 0.08, 0.31), ["met", "missed"]),
        ((0.05, 0.11, 0.2), ["missed", "met"]),
        ((0.1,), ["met", "met"]),
        ((0.3,), ["missed", "met"]),
    ],
)
def test_median_and_worst_are_held_apart(gaps_s: tuple[float, ...], words: list[str]) -> None:
    assert [word_of(one) for one in measured(trials("leader-kill", *gaps_s))] == words


def test_a_trial_that_proved_nothing_counts_for_nothing() -> None:
    good, bad = trials("leader-pause", 0.7, 9.0)
    bad = replace(bad, findings=[Finding("a fault was injected", Verdict.INCONCLUSIVE, 0)])
    (one,) = measured([good, bad])
    assert (one.measured_s, one.trials, one.met) == (0.7, 1, True)
    (one,) = measured([bad])
    assert (one.measured_s, one.trials, word_of(one)) == (None, 0, "not measured")


def test_a_gap_in_which_mostly_the_load_itself_stood_still_was_not_measured() -> None:
    good, late = trials("leader-pause", 0.7, 1.3)

    def stalled(seconds: float) -> TrialReport:
        return replace(late, served=replace(late.served, write_gap_stalled_s=seconds))

    (one,) = measured([good, stalled(0.7)])
    assert (one.measured_s, one.trials, one.met) == (0.7, 1, True)
    (one,) = measured([good, stalled(0.6)])
    assert (one.measured_s, one.trials, one.met) == (1.3, 2, False)


def test_a_trial_that_failed_counts() -> None:
    (trial,) = trials("leader-pause", 9.0)
    (one,) = measured([replace(trial, findings=[Finding("no pod restarted", Verdict.FAIL, 1, 1)])])
    assert word_of(one) == "missed"


def test_what_etcd_serves_has_no_bars_of_ours() -> None:
    assert measured([replace(trial, store="etcd") for trial in trials("leader-kill", 5.0)]) == []
    assert measured(trials("minority-loss", 5.0)) == measured([]) == []


def test_a_missed_bar_fails_nothing_and_is_told() -> None:
    report = Report("run", trials("leader-stop", 0.05), [Finding("the history is complete", Verdict.PASS, 1)])
    assert report.verdict is Verdict.PASS
    assert "missed       leader-stop: write gap, worst of one trial: 0.050 s, target 0.03 s" in render(report)
