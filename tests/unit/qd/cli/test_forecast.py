"""``qd forecast``, and the forecast of ``qd drain``."""

from __future__ import annotations

import json
import time
from collections import Counter
from typing import Any

import pytest

from controlplane.base.errors import Code
from controlplane.client import ApiError
from controlplane.client.inprocess import InProcessClient
from controlplane.kube.kinds import info_of
from controlplane.pb.k8s.core_v1_pb2 import Node
from controlplane.qd.cli import forecast
from controlplane.qd.forecast.majority import VotingReplicas
from controlplane.qd.forecast.predict import predict
from controlplane.scheduler import simulation
from tests.unit.qd.cli.rebalance_support import crowd
from tests.unit.qd.cli.rig import Rig
from tests.unit.qd.forecast.support import NOW_MS, Sketch

SERVICE = """
apiVersion: v1
kind: Service
metadata: {name: web, namespace: default}
spec: {selector: {app: web}, ports: [{port: 80}]}
"""


@pytest.fixture(autouse=True)
def _cluster(rig: Rig, monkeypatch: pytest.MonkeyPatch) -> None:
    async def healthy(_settings: object) -> VotingReplicas:
        return VotingReplicas(["r1", "r2", "r3"])

    monkeypatch.setattr(forecast, "_control_plane", healthy)
    crowd(rig)
    rig.put(SERVICE)


def refuse(monkeypatch: pytest.MonkeyPatch, refused: str) -> Counter[str]:
    """Refuse the lists of one kind, and count all lists."""
    lists, real = Counter[str](), InProcessClient.list

    async def listed(client: InProcessClient, kind: Any, **options: Any) -> Any:
        lists[info_of(kind).kind] += 1
        if info_of(kind).kind == refused:
            raise ApiError(Code.PERMISSION_DENIED, "forbidden")
        return await real(client, kind, **options)

    monkeypatch.setattr(InProcessClient, "list", listed)
    return lists


def test_only_check_turns_findings_into_an_exit_code(rig: Rig) -> None:
    assert "No findings: n1, r1, r2, r3" in rig.ok("forecast")
    (place,) = json.loads(rig.ok("forecast", "n0", "-o", "json"))["places"]
    assert [(one["kind"], one["severity"]) for one in place["drain"]] == [("no-endpoint", "temporary")]
    calls = (["--check"], ["--check", "--lasting"], ["--check", "n1"], ["n9"])
    assert [rig.run("forecast", *words).exit_code for words in calls] == [1, 0, 0, 2]


def test_an_unreadable_kind_gives_no_all_clear(rig: Rig, monkeypatch: pytest.MonkeyPatch) -> None:
    lists = refuse(monkeypatch, "Service")
    result = rig.run("forecast", "n1")
    assert (result.exit_code, set(lists.values())) == (1, {1})
    assert result.stdout == (
        "No findings in what could be read: n1\n"
        "incomplete: cannot read services, so Services without endpoints are missing: forbidden\n"
    )


def test_a_dry_run_of_a_drain_prints_the_forecast_and_changes_nothing(rig: Rig) -> None:
    before = rig.get(Node, "n0", "")
    result = rig.run("drain", "n0", "--dry-run")
    assert result.stderr == "forecast: Service default/web has no endpoint until a replacement is Ready\n"
    assert (result.exit_code, result.stdout.count("would evict"), rig.get(Node, "n0", "")) == (0, 2, before)


def test_a_failed_forecast_does_not_stop_the_drain(rig: Rig, monkeypatch: pytest.MonkeyPatch) -> None:
    refuse(monkeypatch, "Node")
    result = rig.run("drain", "n1")
    assert (result.exit_code, result.stdout) == (0, "node/n1 cordoned\nnode/n1 drained\n")
    assert result.stderr.startswith("no forecast: ")


def test_the_overview_of_a_large_cluster_is_short() -> None:
    s = Sketch(20)
    for number in range(200):
        s.app(f"app-{number}", [number % 20])
    shown = list(forecast.lines(predict(s.objects, VotingReplicas(), NOW_MS), is_overview=True))
    assert (len(shown), shown[9]) == (122, "  and 2 more: qd forecast n0")


def test_lasting_does_not_call_a_node_with_temporary_findings_clear(rig: Rig) -> None:
    assert "No lasting findings: n0, n1" in rig.ok("forecast", "--lasting")


@pytest.mark.usefixtures("slow_scheduler")
def test_a_drain_does_not_wait_for_a_long_computation(rig: Rig, monkeypatch: pytest.MonkeyPatch) -> None:
    """The time limit covered only the reads."""
    monkeypatch.setattr(forecast, "_BEFORE_DRAIN_S", 0.3)
    result = rig.run("drain", "n0", "--dry-run")
    command = "qd --endpoints 127.0.0.1:1 forecast n0"
    assert (result.exit_code, result.stderr) == (0, f"no forecast: it takes more than 0.3 s; run {command}\n")


@pytest.fixture
def slow_scheduler(monkeypatch: pytest.MonkeyPatch) -> None:
    real = simulation.plan

    def plan(*args: Any) -> Any:
        time.sleep(0.4)
        return real(*args)

    monkeypatch.setattr(simulation, "plan", plan)
