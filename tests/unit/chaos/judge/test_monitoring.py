"""The verdict on the alerts and metrics of a run with Prometheus."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from chaos.judge.availability import Window
from chaos.judge.findings import Finding, Verdict
from chaos.judge.metrics import UNKNOWN_S, UNREPORTED
from chaos.judge.verdict import TrialReport, judge_history
from chaos.report.alerts import alert_chart, alert_facts
from controlplane.base.errors import ConfigError
from controlplane.base.formats.markup import document
from tests.unit.chaos.judge.verdict_support import UNTOUCHED
from tests.unit.chaos.stories import SECOND, Story

DOWN = {"alertname": "Down", "replica": "r1", "severity": "critical"}
EXPECTED = {"alert": "Down", "labels": {"replica": "$victim"}}


class MonitoredTrial:
    """A trial whose polls a test chooses. The metrics are right unless the test says otherwise."""

    def __init__(self, *expected: dict[str, Any], slack: float = 1.0, before: dict[str, str] | None = None) -> None:
        self.story = Story()
        self._since_ns: dict[str, int] = {}
        self.story.mark("seen", "run", leader="r1", term=1)
        self.story.mark("begin", budgets={"downtime": True}, workload=["kv"],
                        monitoring={"alerts": expected, "rules": ["Down"], "slack": slack})  # fmt: skip
        self.wait(2, *filter(None, [before]))
        self.story.mark("fault", id="f1", fault="kill", victims=["r1"])

    def wait(self, seconds: int, *pending: dict[str, str], for_s: float = 60, **detail: Any) -> None:
        """Add a poll after each second with writes."""
        story = self.story
        self._since_ns = {str(labels): self._since_ns.get(str(labels), story.now_ns) for labels in pending}
        alerts = [
            {"labels": labels, "since_ns": self._since_ns[str(labels)], "for_s": for_s, "is_firing": not for_s}
            for labels in pending
        ]
        for _ in range(seconds):
            for _ in range(20):
                story.put()
                story.now_ns += 40_000_000
            right = {"errors": [], "at_risk_s": 0.0, "failover_s": None, "saved_revision": story.revision}
            story.mark("monitored", asked_ns=story.now_ns, scraped_ns=story.now_ns, alerts=alerts, **(right | detail))

    def end(self, *pending: dict[str, str], **detail: Any) -> TrialReport:
        self.story.mark("recovered")
        self.wait(3, *pending, **detail)
        self.story.mark("observed", **UNTOUCHED)
        return judge_history(self.story.history()).trials[0]


def violations(report: TrialReport) -> list[str]:
    return [text for finding in report.findings for text in finding.violations]


def finding_about(report: TrialReport, words: str) -> Finding:
    (found,) = (finding for finding in report.findings if words in finding.rule)
    return found


def test_an_expected_alert_that_is_pending_for_five_seconds_and_ends_passes() -> None:
    trial = MonitoredTrial(EXPECTED)
    trial.wait(2)
    trial.wait(5, DOWN)
    report = trial.end()
    assert report.verdict is Verdict.PASS
    assert list(alert_facts([report])) == [
        ("alert", "Down{replica=r1, severity=critical}: pending 2 s after the fault, until 7 s; for: 60s")
    ]


@pytest.mark.parametrize(
    ("expected", "seconds", "labels", "message"),
    [
        (EXPECTED, 4, DOWN, "was pending for less than 5 s"),
        (EXPECTED, 0, DOWN, "was never pending"),
        (EXPECTED, 5, DOWN | {"replica": "r2"}, "was pending only with other labels"),
        (EXPECTED, 5, {"alertname": "Down"}, "was pending only with other labels"),
        ({"alert": "Down", "labels": {"severity": "page"}}, 5, DOWN, "was pending only with other labels"),
        ({"alert": "Dwon"}, 5, DOWN, "no rule has this name"),
    ],
)
def test_a_missing_alert_fails(expected: dict[str, Any], seconds: int, labels: dict[str, str], message: str) -> None:
    trial = MonitoredTrial(expected)
    trial.wait(seconds, labels)
    assert message in finding_about(trial.end(), "the expected alerts").violations[0]


def test_an_alert_that_flaps_does_not_fire() -> None:
    trial = MonitoredTrial(EXPECTED)
    for _ in range(3):
        trial.wait(3, DOWN)
        trial.wait(1)
    assert trial.end().verdict is Verdict.FAIL


def test_an_alert_from_before_the_fault_is_not_raised_by_it() -> None:
    trial = MonitoredTrial(EXPECTED, before=DOWN)
    trial.wait(6, DOWN)
    assert violations(trial.end()) == ["Down{replica=$victim} was already pending 2.0 s before the fault"]


@pytest.mark.parametrize(
    ("seconds", "for_s", "slack", "severity", "verdict"),
    [
        (5, 60, 1, "critical", Verdict.FAIL),
        (4, 60, 1, "critical", Verdict.PASS),
        (1, 0, 1, "critical", Verdict.FAIL),
        (9, 60, 2, "critical", Verdict.PASS),
        (9, 60, 1, "warning", Verdict.PASS),
    ],
)
def test_only_critical_alerts_that_fire_must_be_expected(
    seconds: int, for_s: float, slack: float, severity: str, verdict: Verdict
) -> None:
    trial = MonitoredTrial(slack=slack)
    trial.wait(seconds, DOWN | {"severity": severity}, for_s=for_s)
    assert trial.end().verdict is verdict


@pytest.mark.parametrize("seconds", [0, 6])
def test_an_optional_alert_may_fire(seconds: int) -> None:
    trial = MonitoredTrial(EXPECTED | {"optional": True})
    trial.wait(seconds, DOWN)
    assert trial.end().verdict is Verdict.PASS


def test_a_warning_that_outlasts_the_recovery_fails_unless_it_is_older_than_the_fault() -> None:
    stuck = {"alertname": "Stuck", "severity": "warning"}
    assert violations(MonitoredTrial().end(stuck)) == ["Stuck{severity=warning}, pending 0.0 s after the fault"]
    older = MonitoredTrial(before=stuck).end(stuck)
    assert older.verdict is Verdict.PASS
    assert "Stuck" in finding_about(older, "ended after the recovery").note


def test_a_rule_that_cannot_be_evaluated_fails() -> None:
    assert violations(MonitoredTrial().end(errors=["Down: many-to-many"])) == ["Down: many-to-many"]


def test_a_trial_without_answers_of_prometheus_is_inconclusive() -> None:
    trial = MonitoredTrial()
    trial.story.now_ns += 6 * SECOND
    assert trial.end().verdict is Verdict.INCONCLUSIVE


@pytest.mark.parametrize(("reported_s", "verdict"), [(0.0, Verdict.FAIL), (9.5, Verdict.FAIL), (10.0, Verdict.PASS)])
def test_the_data_at_risk_must_cover_the_oldest_unsaved_write(reported_s: float, verdict: Verdict) -> None:
    """Regression: the metric stayed at 0 while the backup location was gone."""
    trial = MonitoredTrial()
    trial.wait(10, at_risk_s=reported_s, saved_revision=trial.story.revision)
    found = finding_about(trial.end(), "data at risk")
    assert found.verdict is verdict
    assert found.note.startswith("the largest proven loss was 10.0 s")


@pytest.mark.parametrize(
    ("reported_s", "verdict"), [(None, Verdict.PASS), (UNKNOWN_S, Verdict.PASS), (UNREPORTED, Verdict.FAIL)]
)
def test_the_data_at_risk_may_be_missing_only_without_a_leader(reported_s: float | None, verdict: Verdict) -> None:
    """Regression: one figure before the fault was enough, even if the metric vanished during the fault."""
    trial = MonitoredTrial(slack=30)
    trial.wait(3, at_risk_s=reported_s)
    found = finding_about(trial.end(), "data at risk")
    assert found.verdict is verdict
    assert "1000000000" not in found.note


def test_writes_that_a_restore_has_dropped_are_not_at_risk() -> None:
    trial = MonitoredTrial()
    saved = trial.story.revision
    trial.story.snapshot_then(lost=3)
    trial.story.marks[-1] = replace(trial.story.marks[-1], act="leader-kill")
    trial.story.now_ns += 3 * SECOND
    trial.wait(1, at_risk_s=1.0, saved_revision=saved)
    assert finding_about(trial.end(), "data at risk").verdict is Verdict.PASS


@pytest.mark.parametrize(
    ("detail", "verdict"),
    [
        ({"at_risk_s": None}, Verdict.FAIL),
        ({"saved_revision": 0}, Verdict.INCONCLUSIVE),
        ({"saved_revision": None}, Verdict.PASS),
    ],
    ids=["never reported", "the copy cannot be read", "there is no copy"],
)
def test_a_data_at_risk_without_evidence_passes_only_without_a_copy(detail: dict[str, Any], verdict: Verdict) -> None:
    trial = MonitoredTrial()
    trial.story.marks = [replace(mark, detail={**mark.detail, **detail}) for mark in trial.story.marks]
    assert finding_about(trial.end(**detail), "data at risk").verdict is verdict


@pytest.mark.parametrize(
    ("leader", "reported_s", "verdict"),
    [
        ("r2", 0.9, Verdict.PASS),
        ("r2", 0.1, Verdict.FAIL),
        ("r2", 2.0, Verdict.FAIL),
        ("r2", None, Verdict.FAIL),
        ("r1", None, Verdict.PASS),
    ],
)
def test_the_reported_pause_must_agree_with_the_clients(
    leader: str, reported_s: float | None, verdict: Verdict
) -> None:
    trial = MonitoredTrial()
    trial.story.now_ns += SECOND
    trial.story.mark("seen", leader=leader, term=2)
    assert finding_about(trial.end(failover_s=reported_s), "fail-over").verdict is verdict


def test_a_new_leader_that_is_observed_late_is_compared_with_the_right_pause() -> None:
    """Regression: on a busy machine, the reported pause was compared with a later, ordinary gap."""
    trial = MonitoredTrial()
    trial.story.mark("seen", leader=None, term=1)
    trial.story.now_ns += 4 * SECOND
    trial.wait(2)
    trial.story.mark("seen", leader="r2", term=2)
    assert finding_about(trial.end(failover_s=4.0), "fail-over").verdict is Verdict.PASS


def test_a_damaged_poll_is_refused() -> None:
    trial = MonitoredTrial()
    trial.story.mark("monitored", alerts=7)
    with pytest.raises(ConfigError, match="the marks of Prometheus in leader-kill #1 are damaged"):
        trial.end()


def test_the_chart_shows_an_alert_from_the_moment_it_was_pending_and_escapes_its_labels() -> None:
    trial = MonitoredTrial()
    trial.wait(5, {"alertname": "Down", "name": "<script>"})
    trial.end()
    chart = alert_chart(trial.story.history(), Window(SECOND, 11 * SECOND), 10.0, [(2.0, 7.0)])
    assert chart is not None
    assert '<span style="--at:2.000;--level:0.5000">Down{name=&lt;script&gt;}' in document(chart.figure())
