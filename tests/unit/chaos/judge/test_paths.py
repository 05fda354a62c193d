"""The rules for the users of an application on machines."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from chaos.history import Mark, Op, Stalled, load
from chaos.judge.budgets import TrialBudgets
from chaos.judge.findings import Finding, Verdict
from chaos.judge.observed import observed_findings
from chaos.judge.paths import (
    INGRESS,
    NODE_PORT,
    PUBLISHED,
    SENDING,
    SERVICE,
    STILL_OPEN,
    WAITING,
    path_findings,
    without_lost_clients,
)
from chaos.judge.verdict import judge_history
from chaos.report.text import render_brief
from tests.unit.chaos.cli_support import write
from tests.unit.chaos.judge.verdict_support import tried
from tests.unit.chaos.stories import Story

PASS, FAIL, INCONCLUSIVE = Verdict.PASS, Verdict.FAIL, Verdict.INCONCLUSIVE


def ns(seconds: float) -> int:
    return round(seconds * 1e9)


def mark(name: str, at_s: float, **detail: Any) -> Mark:
    return Mark("plug", 1, name, ns(at_s), detail)


def plug(at_s: float = 10, healed_s: float = 22, number: int = 1) -> list[Mark]:
    fault = mark("fault", at_s, id=number, fault="pull-plug", victims=["m1"], says=f"plug {number}", away=True)
    return [fault, mark("healed", healed_s, id=number)]


def requests(part: str, *, failing: Sequence[tuple[float, float]] = (), via: str = "") -> list[Op]:
    """Ten requests a second for 30 s. Those that are sent in the ``failing`` periods time out after 2 s."""
    ops = []
    for number in range(300):
        at_s = number / 10
        fails = any(begin_s <= at_s < end_s for begin_s, end_s in failing)
        op = Op(number, "p", "http", "e", f"{part} {via}", ns(at_s), ns(at_s) + 1, "ok", part=part, via=via)
        ops.append(replace(op, outcome="fail", return_ns=ns(at_s + 2), error="no answer") if fails else op)
    return ops


def kept(part: str, until_s: float, *, error: str = "Connection reset by peer", reached: str = "m1") -> Op:
    return Op(
        1, "p", "connection", "e", "k", ns(1), ns(until_s), "fail", error=error, part=part, via="m2", reached=reached
    )


def judged(
    ops: Sequence[Op], marks: Sequence[Mark] = (), stalls: Sequence[Stalled] = (), **budgets: Any
) -> list[Finding]:
    return path_findings(ops, marks or plug(), ns(30), TrialBudgets.of(budgets), stalls)


def verdicts(findings: Sequence[Finding]) -> list[Verdict]:
    return [finding.verdict for finding in findings]


def test_a_trial_without_these_budgets_gets_no_findings() -> None:
    assert judged(requests(PUBLISHED, failing=[(10, 30)])) == []


@pytest.mark.parametrize(
    ("failing", "verdict"),
    [([(10.1, 11.5)], PASS), ([(10.1, 11.6)], FAIL), ([(23, 25)], FAIL), ([(10, 30)], FAIL), ([(2, 6)], PASS)],
)
def test_the_gap_at_an_address_counts_from_the_fault_until_after_the_return(
    failing: Sequence[tuple[float, float]], verdict: Verdict
) -> None:
    assert verdicts(judged(requests(PUBLISHED, failing=failing), address_gap_s=1.5)) == [verdict]


def test_the_short_report_shows_a_gap_within_the_budget() -> None:
    report = judge_history(tried().history())
    trial = replace(report.trials[0], findings=judged(requests(PUBLISHED, failing=[(10.1, 11.2)]), address_gap_s=1.5))
    assert "longest pause of a published address 1.20 s" in render_brief(replace(report, trials=[trial]))


def test_an_address_that_answers_does_not_hide_a_dead_one() -> None:
    dead = [replace(op, key="dead") for op in requests(PUBLISHED, failing=[(10.1, 25)])]
    (finding,) = judged([*requests(PUBLISHED), *dead], address_gap_s=1.5)
    assert finding.violations == ("dead: none for 15.00 s, until the fault was undone",)


@pytest.mark.parametrize("budget", ["address_gap_s", "service_failed", "ingress_failed", "failing_s", "reset_s"])
def test_a_rule_without_requests_is_inconclusive(budget: str) -> None:
    assert set(verdicts(judged([], (), (), **{budget: 2}))) == {INCONCLUSIVE}


def test_failures_that_a_stall_of_the_load_explains_are_inconclusive() -> None:
    ops = [*requests(PUBLISHED, failing=[(10.1, 12)]), *requests(INGRESS, failing=[(10.5, 11)])]
    findings = judged(ops, stalls=[Stalled(ns(10.5), ns(12))], address_gap_s=1.5, ingress_failed=0)
    assert verdicts(findings) == [INCONCLUSIVE] * 2


@pytest.mark.parametrize("part", [SERVICE, NODE_PORT])
def test_the_limit_of_failed_connections_applies_to_each_path(part: str) -> None:
    two, three = (requests(part, failing=[(11, end_s)], via="m2") for end_s in (11.2, 11.3))
    other = requests(part, failing=[(11, 11.2)], via="m3")
    assert verdicts(judged([*two, *other], service_failed=2)) == [PASS]
    assert verdicts(judged([*three, *other], service_failed=2)) == [FAIL]


def test_each_fault_of_a_trial_has_its_own_finding() -> None:
    findings = judged(requests(INGRESS, failing=[(26, 26.1)]), [*plug(5, 8), *plug(20, 25, 2)], paths_failed=0)
    assert [(finding.rule.partition(":")[0], finding.verdict) for finding in findings] == [
        ("plug 1", PASS),
        ("plug 2", FAIL),
    ]


@pytest.mark.parametrize(("end_s", "verdict"), [(13.0, PASS), (13.1, FAIL)])
def test_only_requests_that_were_sent_after_the_limit_must_succeed(end_s: float, verdict: Verdict) -> None:
    assert verdicts(judged(requests(PUBLISHED, failing=[(10, end_s)]), failing_s=3)) == [verdict]


@pytest.mark.parametrize(
    ("connection", "verdict"),
    [
        (kept(WAITING, 19.9), PASS),
        (kept(WAITING, 20.1), FAIL),
        (kept(WAITING, 30, error=STILL_OPEN), FAIL),
        (kept(WAITING, 9), INCONCLUSIVE),
        (kept(WAITING, 15, reached="m3"), INCONCLUSIVE),
    ],
)
def test_a_waiting_connection_to_the_dead_pod_must_be_reset_in_time(connection: Op, verdict: Verdict) -> None:
    assert verdicts(judged([kept(SENDING, 15), connection], reset_s=10)) == [PASS, verdict]


def test_a_reset_by_the_machine_that_has_returned_proves_nothing() -> None:
    findings = judged([kept(SENDING, 15.1), kept(WAITING, 15.1)], plug(10, 15), reset_s=10)
    assert verdicts(findings) == [INCONCLUSIVE] * 2


@pytest.mark.parametrize(
    ("proof", "verdict"),
    [({"pods_kept": 9, "pods_ended": []}, PASS), ({"pods_kept": 9, "pods_ended": ["db"]}, FAIL), ({}, INCONCLUSIVE)],
)
def test_no_kept_pod_may_end(proof: dict[str, Any], verdict: Verdict) -> None:
    assert verdicts(judged([], [*plug(), mark("healed", 29, id=0, proof=proof)], kept_pods_ended=0)) == [verdict]


@pytest.mark.parametrize(("took_s", "verdict"), [(1.9, PASS), (2.1, FAIL), (None, FAIL)])
def test_the_address_must_settle_on_one_machine(took_s: float | None, verdict: Verdict) -> None:
    assert verdicts(observed_findings({"address_settled_s": took_s}, TrialBudgets(address_settled_s=2))) == [verdict]


def test_only_the_outstanding_requests_through_the_victim_are_left_out() -> None:
    ops = [op for via in ("m1", "m2", "") for op in requests(NODE_PORT, failing=[(9.9, 10), (25, 25.1)], via=via)]
    failed = [(op.via, op.call_ns) for op in without_lost_clients(ops, plug()) if op.outcome != "ok"]
    assert failed == [("m1", ns(25)), ("m2", ns(9.9)), ("m2", ns(25)), ("", ns(9.9)), ("", ns(25))]


def test_the_file_of_a_history_gives_the_same_findings(tmp_path: Path) -> None:
    begin = mark("begin", 0, budgets={"reset_s": 10, "address_gap_s": 1.5}, workload=["paths", "kept"])
    ops = [*requests(PUBLISHED, failing=[(10, 13)]), kept(SENDING, 15), kept(WAITING, 21)]
    history = Story(
        ops=ops, marks=[begin, *plug(), mark("recovered", 25), mark("observed", 30)], now_ns=ns(31)
    ).history()
    (trial,) = judge_history(load(write(tmp_path / "history.jsonl", history))).trials
    assert verdicts([finding for finding in trial.findings if finding.rule.startswith("plug 1")]) == [FAIL, PASS, FAIL]


def test_an_address_that_answers_only_now_and_then_fails() -> None:
    """The rule passed although nine of ten requests failed, because no gap was longer than a second."""
    ops = requests(PUBLISHED, failing=[(second + 0.05, second + 0.95) for second in range(10, 22)])
    (finding,) = judged(ops, address_gap_s=1.5)
    assert finding.violations == ("published : 108 requests failed, more than in a gap of 1.5 s",)


def test_an_address_that_returns_only_with_its_machine_proves_nothing() -> None:
    """With a large slack, the machine was back before the limit, so an address that never moved passed."""
    ops = requests(PUBLISHED, failing=[(10.1, 21)])
    assert verdicts(judged(ops, plug(10, 18), address_gap_s=15)) == [INCONCLUSIVE]


@pytest.mark.quick
def test_a_connection_that_its_client_gave_up_was_not_reset() -> None:
    assert verdicts(judged([kept(SENDING, 15), kept(WAITING, 15, error=STILL_OPEN)], reset_s=10)) == [
        PASS,
        INCONCLUSIVE,
    ]


@pytest.mark.quick
def test_a_reset_or_a_move_that_never_happens_fails_safety_and_not_only_speed() -> None:
    resets = judged([kept(SENDING, 21), kept(WAITING, 30, error=STILL_OPEN)], reset_s=10)
    moves = [judged(requests(PUBLISHED, failing=[(10, end_s)]), address_gap_s=1)[0] for end_s in (15, 23)]
    assert [(one.verdict, one.is_speed) for one in (*resets, *moves)] == [(FAIL, True), (FAIL, False)] * 2
