"""The rules and the saved revision of a run with Prometheus, and the alerts of the included experiments."""

from __future__ import annotations

import os
from itertools import count
from pathlib import Path
from unittest.mock import AsyncMock, Mock

import pytest
import yaml

from chaos.cluster.saved import saved_revision
from chaos.experiment.file import FOLDER, names, parse, read
from chaos.history import Mark
from chaos.judge.alerts import MONITORED
from chaos.run.actions import catalogue
from chaos.run.monitoring import Monitor
from chaos.run.prometheus import PrometheusError, hurried
from controlplane.base.errors import ConfigError
from controlplane.recovery.names import ClusterName, SegmentName, SnapshotName

RULES = FOLDER.parents[1] / "deploy" / "alerts.yml"


def test_every_critical_alert_has_an_experiment_that_raises_it() -> None:
    """A rule without a fixed severity takes it from its series, so it may be critical."""
    rules = [rule for group in yaml.safe_load(RULES.read_text())["groups"] for rule in group["rules"]]
    severities = {rule["alert"]: rule.get("labels", {}).get("severity") for rule in rules if "alert" in rule}
    known = catalogue()
    experiments = [read(name, known) for name in names()]
    assert {one.alert for each in experiments for one in each.settings.alerts} <= severities.keys()
    raised = {
        one.alert
        for each in experiments
        for one in each.settings.alerts
        if not one.optional and any(step.func == "alerts_fire" for step in each.method)
        if (severities[one.alert] or one.labels.get("severity")) == "critical"
    }
    assert raised == {name for name, severity in severities.items() if severity in ("critical", None)}


@pytest.mark.parametrize(
    ("alerts", "message"),
    [
        (["Down"], r"alerts\[0\]: must be a mapping"),
        ([{"name": "Down"}], r"alerts\[0\].name: unknown field"),
        ([{"alert": "Down", "labels": {"code": 500}}], r"alerts\[0\].labels.code: must be a string"),
    ],
)
def test_an_invalid_expected_alert_is_refused_with_its_place(alerts: object, message: str) -> None:
    raw = yaml.safe_load((FOLDER / "leader-kill.yaml").read_text())
    raw["extensions"][0]["alerts"] = alerts
    with pytest.raises(ConfigError, match=message):
        parse(raw, "mine", "mine.yaml", catalogue())


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_hurried_rules_lose_their_delays_and_keep_everything_else(tmp_path: Path, encoding: str) -> None:
    text = """groups:
  - name: größe  # interval: 5m
    interval: {}
    rules:
      - {{alert: A, expr: up == 0, for: 5m, keep_firing_for: "{}", annotations: {{interval: 5m}}}}
"""
    (tmp_path / "rules.yml").write_text(text.format("5m", "1h"), encoding=encoding)
    assert hurried(tmp_path / "rules.yml") == text.format("0s", "0s")


def test_rules_that_are_not_yaml_are_refused(tmp_path: Path) -> None:
    (tmp_path / "rules.yml").write_text("groups: [")
    with pytest.raises(ConfigError, match=r"cannot read the rules in .*rules\.yml"):
        hurried(tmp_path / "rules.yml")


def test_the_saved_revision_is_that_of_the_published_files_of_the_last_writer(tmp_path: Path) -> None:
    old, new = ClusterName(1), ClusterName(2, 3)
    names = (
        f"{old}/log/{SegmentName(1, 9, 1, revision=900, closed_at_ms=3_601_000)}",  # its clock was an hour ahead
        f"{new}/snapshots/{SnapshotName(1, 5, created_at_ms=2_000, revision=50, encrypted=True)}.json",
        f"{new}/log/{SegmentName(6, 9, 1, revision=60, closed_at_ms=3_000, encrypted=True)}",
        f"{new}/snapshots/{SnapshotName(1, 12, created_at_ms=4_000, revision=70)}",  # it has no manifest yet
    )
    for written_s, name in enumerate(names, 1):
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).touch()
        os.utime(tmp_path / name, (written_s, written_s))
    assert saved_revision(tmp_path) == 60
    assert saved_revision(tmp_path, since_ms=3_500) == 0
    assert saved_revision(tmp_path / "absent") == 0


async def test_a_prometheus_that_has_died_does_not_end_the_run_without_a_report() -> None:
    """Regression: the request to forget old samples raised an error that no trial catches."""
    clock = Mock(monotonic=Mock(side_effect=count(step=4)), sleep=AsyncMock(), wall_ms=Mock(return_value=0))
    cluster = Mock(clock=clock)
    prometheus = Mock(forget=AsyncMock(side_effect=PrometheusError("Prometheus does not answer")))
    monitor = Monitor(prometheus, cluster, Mock(), slack=1)
    alert = {"labels": {"alertname": "Down"}, "since_ns": 2, "for_s": 0, "is_firing": True}
    monitor.follow(Mark("mine", 1, "begin", 0, {"monitoring": monitor.settings([])}))
    monitor.follow(Mark("mine", 1, "fault", 1, {"victims": []}))
    monitor.follow(Mark("mine", 1, MONITORED, 3, {"asked_ns": 3, "alerts": [alert]}))
    assert not await monitor.until_ended(60)
    cluster.say.assert_any_call("Prometheus does not answer")
