"""The short report of ``qd chaos run``, and the checks of loads that an experiment did not choose."""

from __future__ import annotations

from dataclasses import replace

import pytest

from chaos.judge.findings import judge
from chaos.judge.stalls import doubted
from chaos.judge.verdict import judge_history
from chaos.report.text import render_brief, slack_advice
from tests.unit.chaos.judge.verdict_support import tried


def test_many_faults_and_trials_fit_on_a_few_lines() -> None:
    report = judge_history(tried().history())
    trial = replace(report.trials[0], faults=[{"says": f"cut r{n} off"} for n in range(99)])
    lines = render_brief(replace(report, trials=[trial] * 20)).splitlines()
    assert lines[0].startswith("1980 faults  cut r0 off; ")
    assert lines[-1] == "verdict: PASS"
    assert len(lines) <= 8
    assert max(map(len, lines)) <= 100


def test_a_passing_run_says_that_its_failing_probe_was_not_judged() -> None:
    during = {"samples": 5, "probes": {"page": {"asked": 5, "deviated": 4, "longest_s": 6}}}
    assert "'page' failed 4 of 5 times" in render_brief(judge_history(tried(during=during).history()), ["page"])


def test_a_stall_is_explained_in_plain_words_and_suggests_slack() -> None:
    report = judge_history(tried().history())
    stalled = replace(report, trials=[replace(report.trials[0], findings=[doubted(judge("quick", 1, ["2 s"]), True)])])
    assert "quick: 2 s, but this computer was too busy" in render_brief(stalled)
    assert ("--slack" in slack_advice(stalled), slack_advice(report)) == (True, "")


@pytest.mark.parametrize(
    ("workload", "kinds", "verdict"),
    [
        (["kv"], {"put", "get"}, "PASS"),
        (["http"], {"http"}, "PASS"),
        (["kv", "watch"], {"put", "get"}, "INCONCLUSIVE"),
        (["kv", "http"], {"http"}, "INCONCLUSIVE"),
    ],
)
def test_only_the_checks_of_the_chosen_loads_need_data(workload: list[str], kinds: set[str], verdict: str) -> None:
    made = tried()
    made.marks[0] = replace(made.marks[0], detail={**made.marks[0].detail, "workload": workload})
    history = made.history()
    listings = [one for one in history.listings if one.reason == "final" and "put" in kinds]
    history = replace(history, ops=[op for op in history.ops if op.kind in kinds], events=[], listings=listings)
    assert judge_history(history).verdict.value == verdict
