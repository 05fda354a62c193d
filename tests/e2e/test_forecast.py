"""Compare the forecast with a real drain and a real death of a node, on a local cluster."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest

from tests.e2e.support import Qd, wait_until

pytestmark = [pytest.mark.slow, pytest.mark.timeout(200)]

PORT_BASE = 24_700
APP = """
apiVersion: apps/v1
kind: KIND
metadata: {name: NAME}
spec:
  replicas: REPLICAS
  selector: {matchLabels: {app: NAME}}
  template:
    metadata: {labels: {app: NAME}}
    spec:
      terminationGracePeriodSeconds: 1
      containers: [{name: main, image: host, command: [sleep, "600"]}]
      RULE
---
apiVersion: v1
kind: Service
metadata: {name: NAME}
spec: {selector: {app: NAME}, ports: [{port: 80}]}
---
"""
APART = (
    "affinity: {podAntiAffinity: {requiredDuringSchedulingIgnoredDuringExecution: "
    "[{topologyKey: kubernetes.io/hostname, labelSelector: {matchLabels: {app: NAME}}}]}}"
)
BUDGET = """
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: {name: db}
spec: {minAvailable: 1, selector: {matchLabels: {app: db}}}
"""


def app(name: str, kind: str, replicas: int, rule: str) -> str:
    return APP.replace("RULE", rule).replace("NAME", name).replace("KIND", kind).replace("REPLICAS", str(replicas))


MANIFESTS = (
    app("web", "Deployment", 3, "")
    + app("apart", "Deployment", 3, APART)
    + app("tied", "Deployment", 1, "nodeSelector: {kubernetes.io/hostname: node-1}")
    + app("db", "StatefulSet", 1, "nodeSelector: {kubernetes.io/hostname: node-2}")
    + BUDGET
)


def items(qd: Qd, kind: str) -> list[Any]:
    return list(json.loads(qd.ok("get", kind, "-o", "json").stdout)["items"])


def observed(qd: Qd) -> tuple[set[str], list[str]]:
    """The Services without a ready endpoint, and the applications of the pods that fit nowhere."""
    slices = [
        one for one in items(qd, "endpointslices") if any(e["conditions"]["ready"] for e in one.get("endpoints") or ())
    ]
    served = {one["metadata"]["labels"]["kubernetes.io/service-name"] for one in slices}
    pods = items(qd, "pods")
    refused = [
        one for one in pods if any(c.get("reason") == "Unschedulable" for c in one["status"].get("conditions", ()))
    ]
    return {"web", "apart", "tied", "db"} - served, sorted(one["metadata"]["labels"]["app"] for one in refused)


def predicted(qd: Qd, node: str, fault: str) -> tuple[set[str], list[str]]:
    """The same as :func:`observed`, by the forecast."""
    forecast = json.loads(qd.ok("forecast", node, "-o", "json").stdout)
    assert forecast["unread"] == []
    lasting = [one for one in forecast["places"][0][fault] if one["severity"] == "lasting"]
    names = [(one["kind"], name.removeprefix("default/")) for one in lasting for name in one["objects"]]
    pods = sorted(name.split("-")[0] for kind, name in names if kind == "no-room")
    return {name for kind, name in names if kind == "no-endpoint"}, pods


@pytest.mark.long
def test_a_drain_and_a_death_do_what_the_forecast_says(qd: Qd, tmp_path: Path) -> None:
    def is_whole() -> bool:
        pods = items(qd, "pods")
        ready = [c["status"] for one in pods for c in one["status"].get("conditions", ()) if c["type"] == "Ready"]
        return ready == ["True"] * 8

    (tmp_path / "apps.yaml").write_text(MANIFESTS)
    qd.ok("local", "up", "--replicas", "1", "--nodes", "3", "--port-base", str(PORT_BASE))
    qd.ok("apply", "-f", str(tmp_path / "apps.yaml"))
    wait_until(is_whole, 60)
    assert "the majority is lost" in qd.ok("forecast", "zone-1").stdout

    expected = predicted(qd, "node-1", "drain")
    assert expected == ({"tied"}, ["apart", "tied"])
    assert "forecast: Service default/tied has no endpoint" in qd.ok("drain", "node-1").stderr
    wait_until(lambda: observed(qd) == expected, 30)
    qd.ok("uncordon", "node-1")
    wait_until(is_whole, 60)

    expected = predicted(qd, "node-2", "failure")
    assert expected == ({"db"}, ["apart"])
    qd.ok("local", "kill", "node-2", "--with-pods")
    wait_until(lambda: observed(qd) == expected, 60)
