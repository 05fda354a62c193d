"""What fails without a fault is not blamed on a fault, and hides no outage."""

from __future__ import annotations

import random
from collections import Counter
from collections.abc import Callable

import pytest

from chaos.history import Header, History, Mark, NodeSeen, Op
from chaos.judge.control import against_control
from chaos.judge.findings import Verdict
from chaos.judge.urls import NEW, SLOW
from chaos.judge.verdict import judge_history
from tests.unit.chaos.causes.support import TIMEOUT, Run

STATUS, CLOSED = "status 500", "the connection closed before an answer"
#: The periods of the control are the seconds 0 to 3, 3 to 23 and 40 to 60.
MARKS = [
    (0, "control-began"), (3, "control-ended"), (3, "control-began"), (23, "control-ended"), (24, "begin"),
    (25, "fault"), (38, "recovered"), (39, "observed"), (40, "control-began"), (60, "control-ended"), (60, "run-ended"),
]  # fmt: skip


def verdict_of(error_at: Callable[[float], str]) -> Verdict:
    """Judge a rollout under 20 requests a second. Those at whole seconds are slow."""
    history = History(Header("run", "/chaos/", "", []))
    for n in range(1200):
        error, at_ns, part = error_at(n / 20), n * 50_000_000, NEW if n % 20 else SLOW
        op = Op(n, "p", "http", "", "http://a/", at_ns, at_ns + 1, "fail" if error else "ok", error=error, part=part)
        history.ops.append(op)
    for at_s, name in MARKS:
        detail = {"workload": ["urls"], "budgets": {"urls_failed": 0}} if name == "begin" else {}
        history.marks.append(Mark("run" if "-" in name else "rollout", 1, name, at_s * 10**9, detail))
    return judge_history(history).verdict


def noisy(share: float, error: str, outage_s: float = 0) -> Counter[Verdict]:
    rand = random.Random(1)
    return Counter(
        verdict_of(lambda at_s: error * (rand.random() < share or 30 < at_s < 30 + outage_s)) for _ in range(5)
    )


@pytest.mark.parametrize("error", [STATUS, CLOSED])
@pytest.mark.parametrize("share", [0.005, 0.05, 0.15, 0.5])
def test_random_errors_neither_fail_a_trial_nor_let_a_short_outage_pass(share: float, error: str) -> None:
    assert Verdict.FAIL not in noisy(share, error)
    assert Verdict.PASS not in noisy(share, error, outage_s=0.3)


def test_steady_bad_statuses_pass_and_an_outage_among_them_fails() -> None:
    assert noisy(0.05, STATUS)[Verdict.PASS] >= 4
    assert set(noisy(0.05, STATUS, outage_s=1)) == {Verdict.FAIL}


@pytest.mark.parametrize(
    ("error_at", "verdict"),
    [
        pytest.param(lambda t: CLOSED if t == 30.5 else STATUS * (t % 1 == 0.5), Verdict.FAIL, id="another error"),
        pytest.param(lambda t: CLOSED * (t % 1 == 0), Verdict.INCONCLUSIVE, id="the slow client"),
        pytest.param(lambda t: CLOSED * (t % 1 == 0 or t == 30.5), Verdict.FAIL, id="another client"),
        pytest.param(lambda t: STATUS * (t in (30, 50)), Verdict.INCONCLUSIVE, id="a rare error comes back"),
        pytest.param(lambda t: STATUS * (t > 30 and t % 0.5 == 0), Verdict.FAIL, id="lasting damage"),
        pytest.param(lambda t: CLOSED * (t < 2 or 30 < t < 31), Verdict.FAIL, id="a warm-up"),
        pytest.param(lambda t: STATUS * (t % 15 < 1), Verdict.INCONCLUSIVE, id="regular bursts"),
        pytest.param(lambda t: STATUS * (t % 4 == 0.5 or 30 < t < 30.2), Verdict.INCONCLUSIVE, id="three at once"),
        pytest.param(lambda t: CLOSED * (t in (5.5, 15.5, 30)), Verdict.INCONCLUSIVE, id="any client, by chance"),
    ],
)
def test_errors_fail_a_trial_unless_the_control_had_similar_ones(
    error_at: Callable[[float], str], verdict: Verdict
) -> None:
    assert verdict_of(error_at) is verdict


@pytest.mark.quick
@pytest.mark.parametrize(
    ("node", "error", "verdict"),
    [("m2", TIMEOUT, Verdict.INCONCLUSIVE), ("m1", TIMEOUT, Verdict.FAIL), ("m2", CLOSED, Verdict.FAIL)],
)
def test_timeouts_are_doubted_while_a_node_without_a_fault_stalls(node: str, error: str, verdict: Verdict) -> None:
    run = Run().workload("web", "m1", "m2").trial("unplug", "m1").mark(-1, "control-began").fail(1, 5, error)
    run.history.nodes += [NodeSeen(11 * 10**9, node, since_ns=10 * 10**9), NodeSeen(16 * 10**9, node, heard=True)]
    assert run.result().verdict is verdict


@pytest.mark.quick
def test_failures_in_an_outage_are_not_excused_however_frequent_they_are_in_the_control() -> None:
    history = History(Header("run", "/chaos/", "", []))
    outage = range(1_001, 1_006)
    for n in range(1_100):
        error, at_ns = STATUS * (n % 7 == 0 or n in outage), n * 10**7
        outcome = "fail" if error else "ok"
        history.ops.append(Op(n, "p", "http", "", "http://a/", at_ns, at_ns + 1, outcome, error=error, part=NEW))
    history.marks += [Mark("run", 1, "control-began", 0, {}), Mark("run", 1, "control-ended", 9 * 10**9, {})]
    assert [op.id for op in against_control(history) if op.outcome != "ok"] == [*outage]
