"""The rules of the experiment ``autoscaling``: each of them can fail."""

from __future__ import annotations

from dataclasses import replace

import pytest

from chaos.history import History, Stalled
from chaos.judge.autoscaling import ObservedSize
from chaos.judge.findings import Verdict
from chaos.judge.verdict import judge_history
from chaos.report import as_dict
from controlplane.base.errors import ConfigError
from tests.unit.chaos.judge.autoscaling_support import FIRST, GROWN, RATES, SIZES, SMALL, surge, usual_latency_s
from tests.unit.chaos.stories import SECOND

FAILED = "no request to the autoscaled application failed"
LATENCY = "the latency recovered under the high load: 95 % of the answers within 1 s"
PODS, NODES = "pods were added", "nodes were added, and ran pods"
KILL = "proven: the leader was killed while the cluster grew"
SHRUNK = "the cluster returned to its first size"


def not_passed(history: History) -> dict[str, Verdict]:
    (trial,) = judge_history(history).trials
    return {finding.rule: finding.verdict for finding in trial.findings if finding.verdict is not Verdict.PASS}


def test_a_cluster_that_follows_the_load_passes_and_has_its_figures_in_the_json_report() -> None:
    report = as_dict(judge_history(surge()))
    assert report["verdict"] == "PASS"
    assert report["acts"][0]["observed"]["autoscaling"] == {
        "pods_first": 3, "pods_peak": 10, "pods_last": 3, "nodes_first": 2, "nodes_peak": 3, "nodes_last": 2,
        "rate_first": 10, "rate_peak": 50, "latency_before_s": 0.25, "latency_worst_s": 3.0, "latency_after_s": 0.25,
        "recovered_s": 12.0, "shrunk_s": 12.0, "leader_killed_s": 4.0, "requests": 1210, "requests_failed": 0,
    }  # fmt: skip


@pytest.mark.parametrize("at_s", [5, 20, 40], ids=["before", "growing", "shrinking"])
def test_one_failed_request_fails_the_trial(at_s: int) -> None:
    assert not_passed(surge(fails=lambda start_s: start_s == at_s)) == {FAILED: Verdict.FAIL}


def test_latency_that_recovers_only_when_the_load_falls_fails() -> None:
    assert not_passed(surge(took_s=lambda at_s: 3.0 if 12 <= at_s < 30 else 0.25)) == {LATENCY: Verdict.FAIL}


def test_one_slow_pod_among_ten_prevents_the_recovery() -> None:
    history = surge(took_s=lambda at_s: 3.0 if at_s >= 12 and round(at_s * 50) % 10 == 0 else 0.25)
    assert not_passed(history) == {LATENCY: Verdict.FAIL}


def test_quick_refusals_are_no_recovery() -> None:
    assert not_passed(surge(fails=lambda at_s: at_s > 22)) == {FAILED: Verdict.FAIL, LATENCY: Verdict.FAIL}


def test_a_recovery_after_its_budget_fails() -> None:
    assert not_passed(surge(budgets={"demand_recovered_s": 12})) == {}
    assert not_passed(surge(budgets={"demand_recovered_s": 11})) == {LATENCY: Verdict.FAIL}


def test_latency_that_a_stall_of_the_load_explains_is_inconclusive() -> None:
    history = surge(took_s=lambda at_s: 29.25 - at_s if 26 <= at_s < 29 else usual_latency_s(at_s))
    history.stalls.append(Stalled(26 * SECOND, 29 * SECOND))
    assert not_passed(history) == {LATENCY: Verdict.INCONCLUSIVE}


def test_a_cluster_without_an_autoscaler_fails_for_its_latency_and_its_requests() -> None:
    history = surge(sizes={4: SMALL}, took_s=lambda at_s: min(15, max(0.25, at_s - 10)), fails=lambda at_s: at_s > 25)
    assert not_passed(history) == {
        **dict.fromkeys((FAILED, LATENCY, PODS, NODES), Verdict.FAIL), KILL: Verdict.INCONCLUSIVE
    }  # fmt: skip
    assert judge_history(history).trials[0].observed["autoscaling"]["recovered_s"] is None


def test_pods_that_never_become_ready_do_not_count_as_added() -> None:
    waiting = ObservedSize(10, 3, 7, GROWN, GROWN)
    assert not_passed(surge(sizes={4: SMALL, 13: waiting, 42: SMALL}))[PODS] is Verdict.FAIL


def test_a_new_node_without_pods_does_not_count_as_added() -> None:
    assert not_passed(surge(sizes={**SIZES, 18: ObservedSize(10, 10, 0, GROWN, FIRST)})) == {NODES: Verdict.FAIL}


@pytest.mark.parametrize("kill_s", [None, 8, 11, 19, 33])
def test_a_kill_before_or_after_the_growth_proves_nothing(kill_s: int | None) -> None:
    assert not_passed(surge(kill_s=kill_s)) == {KILL: Verdict.INCONCLUSIVE}


@pytest.mark.parametrize(
    "last",
    [
        replace(SMALL, nodes=GROWN),
        replace(SMALL, nodes=["node-1", "node-3"]),
        replace(SMALL, pods=4, ready=4),
        replace(SMALL, pods=4),
        replace(SMALL, ready=2),
    ],
    ids=["node left", "other nodes", "pod left", "pod still ending", "pod not ready"],
)
def test_a_cluster_that_ends_at_another_size_fails(last: ObservedSize) -> None:
    assert not_passed(surge(sizes={**SIZES, 44: last})) == {SHRUNK: Verdict.FAIL}


def test_a_load_that_did_not_reach_its_rate_proves_nothing() -> None:
    assert not_passed(surge(sent_max=40)) == {"the requests rose from 10 to 50 per second": Verdict.INCONCLUSIVE}


@pytest.mark.parametrize(("silent_s", "verdicts"), [(1, []), (4, [Verdict.INCONCLUSIVE])])
def test_the_last_seconds_of_the_high_load_need_half_of_their_requests(silent_s: int, verdicts: list[Verdict]) -> None:
    history = surge()
    history.ops[:] = [op for op in history.ops if not (30 - silent_s) * SECOND <= op.call_ns < 30 * SECOND]
    assert list(not_passed(history).values()) == verdicts


@pytest.mark.parametrize("steps", [0, 1, 2, 3])
def test_a_trial_that_was_cut_short_proves_nothing(steps: int) -> None:
    assert not_passed(surge(rates=RATES[:steps])) == {"the requests rose and fell again": Verdict.INCONCLUSIVE}


@pytest.mark.parametrize(
    ("name", "detail"), [("size", {"pods": "3"}), ("size", {"nodes": [1]}), ("rate", {"per_s": ""})]
)
def test_a_damaged_mark_is_refused(name: str, detail: dict[str, object]) -> None:
    history = surge()
    history.marks[:] = [replace(m, detail={**m.detail, **detail}) if m.name == name else m for m in history.marks]
    with pytest.raises(ConfigError, match=f"the mark '{name}' of autoscaling #1 is damaged"):
        judge_history(history)
