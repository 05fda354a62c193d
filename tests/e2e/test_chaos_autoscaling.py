"""The experiment ``autoscaling`` on real clusters: its verdicts, and that it leaves nothing behind."""

from __future__ import annotations

import json
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from tests.e2e.chaos_support import undo_list
from tests.e2e.support import QD, WEB, Qd, cluster_up, wait_until

pytestmark = [pytest.mark.long, pytest.mark.timeout(600)]

PORT_BASE = 23000
RUN = ("chaos", "run", "-v", "autoscaling", "--slack", "1.5")
ETCD = pytest.param(("--store", "etcd", "--nodes", "1"), marks=pytest.mark.needs("etcd", "etcd-server"), id="etcd")


def state(qd: Qd) -> dict[str, Any]:
    """Return everything that the experiment must leave as it was."""

    def listed(*words: str) -> list[Any]:
        items: list[Any] = json.loads(qd.ok("get", *words, "-o", "json").stdout)["items"]
        return items

    return {
        "settings": (qd.root / "cloud.yaml").read_text(),
        "plan": (qd.root / "cluster.json").read_text(),
        "nodes": {node["metadata"]["name"]: node["metadata"].get("annotations") for node in listed("nodes")},
        "namespaces": [one["metadata"]["name"] for one in listed("namespaces")],
        "pods": [pod["metadata"]["uid"] for pod in listed("pods", "-A")],
        "undo": undo_list(qd),
    }


@pytest.fixture
def qd(tmp_path: Path, request: pytest.FixtureRequest) -> Iterator[Qd]:
    """A cluster that must be as before after the test."""
    with cluster_up(tmp_path, "--port-base", str(PORT_BASE), "--apply", str(WEB), *getattr(request, "param", ())) as qd:
        with (qd.root / "cloud.yaml").open("a") as settings:
            settings.write("# the user's comment\n")
        before = state(qd)
        yield qd
        assert state(qd) == before


@pytest.mark.parametrize("qd", [pytest.param((), id="embedded"), ETCD], indirect=True)
def test_pods_and_nodes_follow_the_load_and_the_history_gives_the_same_report(qd: Qd) -> None:
    report = json.loads(qd.ok(*RUN, "-o", "json", timeout_s=400).stdout)
    figures = report["acts"][0]["observed"]["autoscaling"]
    assert figures["pods_first"] == figures["pods_last"] < figures["pods_peak"]
    assert figures["nodes_first"] == figures["nodes_last"] < figures["nodes_peak"]
    assert figures["requests_failed"] == 0
    assert json.loads(qd.ok("chaos", "report", "-o", "json").stdout) == report
    (history,) = (qd.root / "chaos").glob("*/history.jsonl")
    assert json.loads(qd.ok("verify", str(history), "-o", "json").stdout) == report


def test_the_experiment_fails_without_the_autoscaler(qd: Qd) -> None:
    qd.environment["QD_CHAOS_AUTOSCALER"] = "off"
    done = qd.run(*RUN, "-o", "json", timeout_s=400)
    assert done.returncode == 1, done.stderr
    (trial,) = json.loads(done.stdout)["acts"]
    failed = [finding["rule"] for finding in trial["findings"] if finding["verdict"] == "FAIL"]
    assert any(rule.startswith("the latency recovered") for rule in failed), failed
    assert trial["observed"]["autoscaling"]["pods_peak"] == 3


def test_ctrl_c_during_the_growth_undoes_everything(qd: Qd) -> None:
    code, said = qd.interrupted(*RUN, when=lambda said: "leads term" in said)
    assert code == 130, said


def test_heal_undoes_a_run_that_was_killed_after_nodes_were_added(qd: Qd) -> None:
    with subprocess.Popen(
        [str(QD), *RUN], cwd=qd.folder, env=qd.environment, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL
    ) as run:
        try:
            wait_until(lambda: "node-4" in (qd.root / "cluster.json").read_text(), 120)
        finally:
            run.kill()
    assert "undid" in qd.ok("chaos", "heal").stdout
