"""One local cluster with kubectl and etcdctl, whose leader is killed. This is the end-to-end test of ``make test``."""

from __future__ import annotations

import os
import subprocess
from collections.abc import Iterator

import pytest

from controlplane.qd.local_cluster.cluster import LocalCluster
from controlplane.qd.local_cluster.etcdctl import environment as etcdctl_environment
from tests.conftest import find_program
from tests.e2e.kubectl_support import Kubectl
from tests.e2e.support import PATIENCE_S, WEB, Qd

pytestmark = [
    pytest.mark.quick,
    pytest.mark.timeout(300),
    pytest.mark.needs("kubectl", "kubernetes-client"),
    pytest.mark.needs("etcdctl", "etcd-client"),
]

PORT_BASE = 19_100


@pytest.fixture
def qd(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Qd]:
    made = Qd(tmp_path_factory.mktemp("steps"))
    yield made
    made.clean_up()
    assert made.processes() == []


def etcdctl(qd: Qd, *argv: str) -> str:
    patience = {"ETCDCTL_DIAL_TIMEOUT": f"{PATIENCE_S:g}s", "ETCDCTL_COMMAND_TIMEOUT": f"{PATIENCE_S:g}s"}
    environment = {**os.environ, **etcdctl_environment(LocalCluster.open(qd.root)), **patience}
    program = find_program("etcdctl")
    assert program is not None
    done = subprocess.run([program, *argv], env=environment, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    return done.stdout


def test_objects_and_keys_outlive_the_leader(qd: Qd) -> None:
    qd.ok("local", "up", "--replicas", "3", "--nodes", "2", "--port-base", str(PORT_BASE))
    kubectl = Kubectl(qd)
    kubectl("apply", "-f", str(WEB))
    kubectl("rollout", "status", "deployment/web")
    assert etcdctl(qd, "put", "greeting", "hello") == "OK\n"

    before = qd.status()
    qd.kill_leader()

    kubectl("scale", "deployment/web", "--replicas=7")
    kubectl("rollout", "status", "deployment/web")
    assert etcdctl(qd, "get", "greeting") == "greeting\nhello\n"
    assert etcdctl(qd, "put", "greeting", "still here") == "OK\n"
    assert qd.status()["term"] > before["term"]
    assert len(kubectl("get", "pods", "-l", "app=web", "--no-headers").splitlines()) == 7
