"""The verdict of a flood, and what a stall of the load changes in a verdict."""

from __future__ import annotations

from dataclasses import replace

import pytest

from chaos.history import Op, Stalled
from chaos.judge.findings import Verdict
from chaos.judge.verdict import judge_history
from chaos.report import render
from tests.unit.chaos.stories import SECOND, Story

BUDGETS = {"write_gap_s": None, "api_p99_s": 1, "load_recovered_s": 5, "sessions_lost": 0, "memory_mib": 400}
OBSERVED = {"load_recovered_s": 0.1, "sessions_lost": {"node-1": 0}, "memory_mib": {"r1": [150, 550]}}
TALLY = {"bit": True, "clients": 300, "answered": 40, "refused": 900}


def ask(story, part, took_s=0.01, outcome="ok", kind="api"):
    """Add a request of a bystander, and return it."""
    end_ns = story.now_ns + int(took_s * SECOND)
    story.ops.append(Op(len(story.ops) + 1, part, kind, "", "", story.now_ns, end_ns, outcome, part=part))
    story.now_ns = end_ns + 1
    return story.ops[-1]


def quiet(story, requests=20):
    for _ in range(requests):
        ask(story, "renewal")
        ask(story, "admin")


def flood(during=lambda story: None, *, prepared=lambda story: None, tally=TALLY, **observed):
    """The history of a flood. ``prepared`` and ``during`` add operations before the trigger and after it."""
    story = Story()
    story.mark("begin", budgets=BUDGETS, workload=["kv", "http", "api"])
    story.steady()
    story.mark("fault", id=1, fault="tenant", prepares=True)
    prepared(story)
    story.mark("fault", id=2, fault="flood")
    quiet(story)
    during(story)
    story.mark("healed", id=2, fault="flood", proof=tally)
    story.mark("load-recovered")
    story.mark("recovered")
    story.steady()
    quiet(story, 200)
    story.mark("observed", **{**OBSERVED, **observed})
    return story.history()


def not_passed(history):
    (trial,) = judge_history(history).trials
    return {found.rule: found.verdict for found in trial.findings if found.verdict is not Verdict.PASS}


def test_a_flood_within_budgets_passes_and_reports_its_figures():
    report = judge_history(flood())
    assert report.verdict is Verdict.PASS
    assert report.trials[0].observed["api_p99_s"] == 0.01
    assert "40 answered, 900 refused" in render(report)
    assert "r1 150 → 550 MiB" in render(report)


@pytest.mark.parametrize(
    ("damage", "rule"),
    [
        ({"during": lambda story: ask(story, "renewal", outcome="info")}, "no Lease renewals failed"),
        ({"prepared": lambda story: ask(story, "admin", outcome="fail")}, "no administrator's requests failed"),
        ({"during": lambda story: ask(story, "renewal", 1.1)}, "99 % of Lease renewals answered within 1 s"),
        ({"load_recovered_s": 5.1}, "all clients served as before within 5 s"),
        ({"sessions_lost": {"node-1": 1}}, "no agent lost its session"),
        ({"tally": {**TALLY, "sessions_lost": 1}}, "no agent lost its session"),
        ({"memory_mib": {"r1": [150, 551]}}, "no replica grew by more than 400 MiB"),
    ],
)
def test_each_harm_fails_its_own_rule(damage, rule):
    assert not_passed(flood(**damage)) == {rule: Verdict.FAIL}


def test_the_percentile_leaves_out_the_preparation():
    assert not_passed(flood(prepared=lambda story: ask(story, "renewal", 1.1))) == {}


@pytest.mark.parametrize(
    "missing", [{"tally": {"bit": False, "clients": 300, "answered": 0}}, {"memory_mib": {}}, {"sessions_lost": {}}]
)
def test_a_flood_without_evidence_is_inconclusive(missing):
    assert set(not_passed(flood(**missing)).values()) == {Verdict.INCONCLUSIVE}


def timed_out_write(story):
    story.ops[-1] = replace(story.put(outcome="info", applied=False), return_ns=story.now_ns + 10 * SECOND)
    story.now_ns += 10 * SECOND


@pytest.mark.parametrize(
    "harm",
    [
        timed_out_write,
        lambda story: ask(story, "kv", 2, "fail", "http"),
        lambda story: ask(story, "lease", 10, "info", "keepalive"),
        lambda story: ask(story, "renewal", 10, "info"),
        lambda story: ask(story, "admin", 3),
    ],
)
@pytest.mark.parametrize(("share", "verdict"), [(0.1, Verdict.FAIL), (0.95, Verdict.INCONCLUSIVE)])
def test_a_timeout_while_the_load_itself_stood_still_is_inconclusive(harm, share, verdict):
    history = flood(harm)
    op = max(history.ops, key=lambda op: op.return_ns - op.call_ns)
    history.stalls = [Stalled(op.call_ns, op.call_ns + int(share * (op.return_ns - op.call_ns)))]
    assert set(not_passed(history).values()) == {verdict}


def test_a_stall_does_not_excuse_a_failure_at_another_time():
    def harm(story):
        ask(story, "kv", 0.1, "fail", "http")
        ask(story, "kv", 2, "fail", "http")

    history = flood(harm)
    op = max(history.ops, key=lambda op: op.return_ns - op.call_ns)
    history.stalls = [Stalled(op.call_ns, op.return_ns)]
    assert not_passed(history) == {"no request failed after one retry": Verdict.FAIL}


@pytest.mark.parametrize(("stalled_s", "verdict"), [(1, Verdict.FAIL), (4, Verdict.INCONCLUSIVE)])
def test_a_late_recovery_is_inconclusive_if_the_load_stood_still_for_the_excess(stalled_s, verdict):
    history = flood(load_recovered_s=8)
    healed_ns = next(mark.at_ns for mark in history.marks if mark.name == "healed")
    history.stalls = [Stalled(healed_ns, healed_ns + stalled_s * SECOND)]
    assert not_passed(history) == {"all clients served as before within 5 s": verdict}


def test_load_during_a_preparation_does_not_prove_load_under_a_fault():
    story = Story()
    story.mark("begin", workload=["kv", "http"], proves=["load-under-fault"])
    story.steady()
    story.mark("fault", id=1, fault="tenant", prepares=True)
    story.steady()
    story.mark("fault", id=2, fault="flood")
    story.mark("healed", id=2, fault="flood")
    assert (
        not_passed(story.history())["proven: clients were served while the fault was in force"] is Verdict.INCONCLUSIVE
    )
