"""Experiments with a real Prometheus."""

from __future__ import annotations

import json
from collections.abc import Iterator
from typing import Any

import pytest

from tests.e2e.support import SLACK, WEB, Qd, cluster_up

pytestmark = [pytest.mark.slow, pytest.mark.timeout(400), pytest.mark.needs("prometheus", "prometheus")]

PORT_BASE = 12_700
RULES = """
groups:
  - name: mine
    interval: 10m
    rules:
      - {alert: Pager, expr: 'up{job="kube-apiserver"} == 0', labels: {severity: critical}}
      - {alert: Remembers, expr: 'min_over_time(up{job="kube-apiserver"}[1h]) == 0', keep_firing_for: 1h}
"""


@pytest.fixture(scope="module")
def qd(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Qd]:
    options = ("--nodes", "1", "--port-base", str(PORT_BASE), "--apply", str(WEB))
    with cluster_up(tmp_path_factory.mktemp("monitoring"), *options) as found:
        yield found


def trial_of(qd: Qd, *words: str, code: int) -> dict[str, Any]:
    done = qd.run("chaos", "run", *words, *SLACK, "-o", "json")
    assert done.returncode == code, done.stdout + done.stderr
    trial: dict[str, Any] = json.loads(done.stdout)["acts"][0]
    return trial


def test_a_lost_majority_raises_its_alerts_and_they_end(qd: Qd) -> None:
    trial = trial_of(qd, "majority-loss", "--prometheus", code=0)
    checked = {finding["rule"]: finding["checked"] for finding in trial["findings"]}
    assert checked["the expected alerts fired"] == 3
    assert checked["the alerts ended after the recovery"]
    assert checked["the reported data at risk covers the writes without a copy"]
    (alert, *_) = (one for one in trial["observed"]["alerts"] if one["labels"]["alertname"] == "QuarterdeckNoMajority")
    assert 0 < alert["pending_s"] < alert["ended_s"]
    (page,) = (qd.root / "chaos").glob("*-majority-loss/report.html")
    assert 'id="alerts"' in page.read_text()
    assert not list(page.parent.glob("prometheus-*"))


@pytest.mark.long
def test_an_unexpected_critical_alert_of_a_users_rules_fails_the_run(qd: Qd) -> None:
    (qd.folder / "rules.yml").write_text(RULES)
    trial = trial_of(qd, "minority-loss", "--rules", "rules.yml", code=1)
    (failed,) = (finding for finding in trial["findings"] if finding["verdict"] != "PASS")
    assert failed["rule"] == "no unexpected critical alert fired"
    assert failed["violations"][0].startswith("Pager{")
    assert {one["labels"]["alertname"] for one in trial["observed"]["alerts"]} == {"Pager", "Remembers"}


@pytest.mark.long
def test_invalid_rules_are_refused_with_their_line_before_any_fault(qd: Qd) -> None:
    (qd.folder / "rules.yml").write_text(RULES.replace("== 0'", "== ('", 1))
    done = qd.run("chaos", "run", "leader-kill", "--rules", "rules.yml")
    assert done.returncode == 2
    assert "parse error" in done.stderr
    assert ": 6:" in done.stderr
