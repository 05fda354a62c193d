"""The commands with which an owner examines and tidies a real cluster. Long tests check each of them in depth."""

from __future__ import annotations

import json
import subprocess
import tarfile
import urllib.request
from collections.abc import Iterator

import pytest

from tests.e2e.support import PATIENCE_S, QD, Qd, wait_until

MANIFEST = """
apiVersion: apps/v1
kind: Deployment
metadata: {name: crowded}
spec:
  replicas: 2
  selector: {matchLabels: {app: crowded}}
  template:
    metadata: {labels: {app: crowded}}
    spec:
      terminationGracePeriodSeconds: 1
      containers: [{name: main, image: host, command: [sleep, "600"]}]
---
apiVersion: v1
kind: Service
metadata: {name: crowded}
spec: {selector: {app: crowded}, ports: [{port: 80}]}
"""


@pytest.fixture(scope="module")
def qd(shared_cluster: Qd) -> Iterator[Qd]:
    """The shared cluster, with both pods of a Deployment on node-1."""
    (shared_cluster.folder / "crowded.yaml").write_text(MANIFEST)
    shared_cluster.ok("cordon", "node-2")
    try:
        shared_cluster.ok("apply", "-f", "crowded.yaml")
        shared_cluster.ok("rollout", "status", "deployment/crowded")
    finally:
        shared_cluster.ok("uncordon", "node-2")
    yield shared_cluster
    shared_cluster.ok("delete", "-f", "crowded.yaml")


def nodes_of_pods(qd: Qd) -> list[str]:
    pods = json.loads(qd.ok("get", "pods", "-l", "app=crowded", "-o", "json").stdout)["items"]
    return sorted(pod["spec"]["nodeName"] for pod in pods)


def test_the_forecast_warns_of_pods_on_one_node_until_they_are_rebalanced(qd: Qd) -> None:
    assert nodes_of_pods(qd) == ["node-1", "node-1"]
    assert "default/crowded" in qd.ok("forecast", "node-1", "--verbose").stdout
    qd.ok("rebalance", "crowded")
    wait_until(lambda: nodes_of_pods(qd) == ["node-1", "node-2"], PATIENCE_S)
    assert "default/crowded" not in qd.ok("forecast", "node-1", "--verbose").stdout


def test_the_doctors_bundle_has_the_events_of_the_cluster(qd: Qd) -> None:
    qd.run("doctor", "--bundle", "report.tar.gz")  # its exit code depends on this machine
    with tarfile.open(qd.folder / "report.tar.gz") as bundle:
        assert b"crowded" in bundle.extractfile("quarterdeck-bundle/events.txt").read()


@pytest.mark.timeout(120)
def test_the_console_streams_the_pods_of_the_cluster(qd: Qd) -> None:
    with subprocess.Popen([QD, "console"], cwd=qd.folder, env=qd.environment, stdout=subprocess.PIPE) as console:
        try:
            address, _, secret = console.stdout.readline().decode().strip().partition("#")
            request = urllib.request.Request(f"{address}live", headers={"Authorization": f"Bearer {secret}"})
            with urllib.request.urlopen(request, timeout=PATIENCE_S) as lines:
                assert any(b"crowded-" in line for line in lines)
        finally:
            console.terminate()
    assert console.returncode == 0
