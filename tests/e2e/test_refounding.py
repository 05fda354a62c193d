"""After all replicas have lost their data, the pods go on serving until the owner restores the cluster."""

from __future__ import annotations

import json
import re
import shlex
import shutil
import urllib.request

import pytest

from controlplane.qd.local_cluster.cluster import LocalCluster
from tests.e2e.support import PATIENCE_S, Qd, cluster_up, wait_until

pytestmark = pytest.mark.timeout(400)
UP = ("--replicas", "1", "--nodes", "1", "--port-base", "19500", "--apply", "examples/web.yaml")


def pod_processes(qd: Qd) -> dict[str, int]:
    records = qd.root.glob("nodes/node-1/pods/*/.agent/containers/*.json")
    return {path.name: json.loads(path.read_text())["pid"] for path in records}


def lose_the_replica(qd: Qd) -> None:
    qd.ok("local", "kill", "r1")
    shutil.rmtree(qd.root / "replicas")


@pytest.mark.provokes("no empty cluster was founded")
def test_no_start_founds_an_empty_cluster_and_one_that_exists_nevertheless_ends_no_pod(tmp_path):
    with cluster_up(tmp_path, *UP) as qd:
        service = json.loads(qd.ok("get", "service", "web", "-o", "json").stdout)["spec"]["clusterIP"]
        pods = pod_processes(qd)
        assert pods
        qd.ok("snapshot", "save", "saved")
        lose_the_replica(qd)
        for command in (("local", "start", "r1"), ("local", "up")):
            assert "no empty cluster was founded" in qd.run(*command).stderr
        cluster = LocalCluster.open(qd.root)
        cluster.start("r1")  # as a service manager would
        wait_until(lambda: "no empty cluster was founded" in cluster.processes.log_tail("r1"), PATIENCE_S)

        (qd.root / "archive").rename(tmp_path / "archive")
        (qd.root / "pki/members/r1.crt.served").unlink()
        cluster.processes.wait_gone("r1")
        cluster.start("r1")
        wait_until(lambda: "volumes of another cluster" in qd.run("status").stdout, PATIENCE_S)
        assert qd.run("status", "--check").returncode == 1
        with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(f"http://{service}:8080") as answer:
            assert answer.status == 200

        qd.ok("snapshot", "restore", "saved", "--force", "--yes")
        wait_until(lambda: qd.run("status", "--check").returncode == 0, PATIENCE_S)
        assert pod_processes(qd) == pods


@pytest.mark.long
def test_the_advice_of_qd_status_restores_the_cluster_and_the_owner_can_begin_anew(tmp_path):
    with cluster_up(tmp_path, *UP) as qd:
        pods = pod_processes(qd)
        wait_until(lambda: qd.status()["archive_lag_seconds"] == 0, PATIENCE_S)
        lose_the_replica(qd)
        qd.ok(*shlex.split(re.findall(r"`qd (snapshot restore [^`]+)`", qd.run("status").stdout)[0]), "--yes")
        wait_until(lambda: qd.run("status", "--check").returncode == 0, PATIENCE_S)
        assert pod_processes(qd) == pods
        lose_the_replica(qd)
        qd.ok("local", "up", "--new-cluster")
        assert "web" not in qd.ok("get", "deployments").stdout
        assert not pod_processes(qd).keys() & pods.keys()
