"""Machines whose replicas have all lost their data found no empty cluster, and return to theirs with the same pods."""

from __future__ import annotations

import json
import re
import shlex
import shutil
import signal

import pytest

from tests.e2e.machines import PATIENCE_S, machines_on
from tests.e2e.support import wait_until

pytestmark = [pytest.mark.long, pytest.mark.slow, pytest.mark.hosts, pytest.mark.timeout(600)]

POD = """
apiVersion: v1
kind: Pod
metadata: {name: on-NODE}
spec:
  nodeName: NODE
  terminationGracePeriodSeconds: 1
  containers: [{name: main, image: host, command: [sleep, "1000"]}]
"""
NAMES = ("m1", "m2")


def runs(machines):
    """Return the start of each pod's running container, by the pod's UID."""
    answer = machines.ask("m1", *machines.command("m1"), "get", "pods", "-o", "json").stdout
    statuses = {pod["metadata"]["uid"]: pod["status"] for pod in json.loads(answer or "{}").get("items", [])}
    return {
        uid: one["containerID"]
        for uid, status in statuses.items()
        for one in status.get("containerStatuses", [])
        if one["ready"]
    }


def is_healthy(machines):
    return machines.ask("m1", *machines.command("m1"), "status", "--check").returncode == 0


@pytest.mark.provokes("no empty cluster was founded")
def test_the_advice_after_the_loss_of_all_replicas_keeps_every_pod(tmp_path):
    with machines_on(tmp_path, NAMES, network=481) as machines:
        machines.form_cluster(NAMES)
        machines.qd("m1", "apply", "-f", "examples/privileged/default.yaml")
        for name in NAMES:
            (tmp_path / "pod.yaml").write_text(POD.replace("NODE", name))
            machines.qd("m1", "apply", "-f", "pod.yaml")
        wait_until(lambda: len(runs(machines)) == 2, PATIENCE_S)
        before = runs(machines)
        wait_until(lambda: machines.hosts.address("m2") in (tmp_path / "m1/machine.json").read_text(), PATIENCE_S)

        machines.stop("m1", signal.SIGTERM)
        shutil.rmtree(tmp_path / "m1/replica")
        machines.type("m1", "server")
        advice = re.findall(r"`qd (server --restore [^`]+)`", machines.wait_ended("m1")[1])[0]
        machines.type("m1", *shlex.split(advice))
        assert "still has the cluster's data" in machines.wait_ended("m1")[1]

        machines.stop("m2", signal.SIGTERM)
        shutil.rmtree(tmp_path / "m2/replica")
        machines.type("m1", *shlex.split(advice))
        machines.type("m2", *machines.join_commands("m1")[0])
        machines.wait_said("m2", "runs: ")
        wait_until(lambda: is_healthy(machines), PATIENCE_S)
        assert runs(machines) == before


def test_a_folder_without_its_settings_founds_a_cluster_only_on_purpose(tmp_path):
    with machines_on(tmp_path, NAMES[:1], network=481) as machines:
        machines.found("m1")
        machines.stop("m1", signal.SIGTERM)
        (tmp_path / "m1/machine.json").unlink()
        machines.type("m1", "server")
        assert "no empty cluster was founded" in machines.wait_ended("m1")[1]
        machines.found("m1", "--new-cluster")
        wait_until(lambda: is_healthy(machines), PATIENCE_S)
        assert list(tmp_path.glob("m1/before-new-cluster-*/replica/wal"))
