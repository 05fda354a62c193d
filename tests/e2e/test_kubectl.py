"""The real kubectl on a local cluster, with the first steps of a user who knows Kubernetes."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from tests.e2e.kubectl_support import Kubectl
from tests.e2e.support import PATIENCE_S, WEB, Qd, wait_until

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300), pytest.mark.needs("kubectl", "kubernetes-client")]

PORT_BASE = 16900


@pytest.fixture(scope="module")
def qd(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Qd]:
    made = Qd(tmp_path_factory.mktemp("kubectl"))
    up = made.ok("local", "up", "--replicas", "3", "--nodes", "2", "--port-base", str(PORT_BASE))
    assert f"export KUBECONFIG={made.root}/kubeconfig" in up.stdout
    yield made
    made.clean_up()
    assert made.processes() == []


@pytest.fixture(scope="module")
def kubectl(qd: Qd) -> Kubectl:
    return Kubectl(qd)


def test_a_deployment_is_applied_changed_and_deleted(kubectl: Kubectl) -> None:
    apply = ("apply", "-f", str(WEB))
    assert kubectl(*apply).splitlines() == ["deployment.apps/web created", "service/web created"]
    assert "successfully rolled out" in kubectl("rollout", "status", "deployment/web")
    assert kubectl(*apply).splitlines() == ["deployment.apps/web unchanged", "service/web unchanged"]
    rows = kubectl("get", "pods", "-l", "app=web").splitlines()
    assert rows[0].split() == ["NAME", "READY", "STATUS", "RESTARTS", "AGE"]
    assert [row.split()[1:3] for row in rows[1:]] == [["1/1", "Running"]] * 6

    assert kubectl("scale", "deployment/web", "--replicas=2") == "deployment.apps/web scaled"
    assert kubectl("get", "deployment", "web", "-o", "jsonpath={.spec.replicas}") == "2"
    assert kubectl("set", "env", "deployment/web", "COLOUR=blue") == "deployment.apps/web env updated"
    assert "successfully rolled out" in kubectl("rollout", "status", "deployment/web")
    env = "jsonpath={.spec.template.spec.containers[0].env[0].value}"
    assert kubectl("get", "deployment", "web", "-o", env) == "blue"
    assert kubectl("rollout", "undo", "deployment/web") == "deployment.apps/web rolled back"
    assert kubectl("get", "deployment", "web", "-o", env) == ""
    assert "successfully rolled out" in kubectl("rollout", "status", "deployment/web")
    # The replaced pods are still terminating, and may be gone before kubectl requests their logs.
    pods = ("get", "pods", "-l", "app=web", "-o", "name")
    wait_until(lambda: len(kubectl(*pods).splitlines()) == 2, PATIENCE_S)
    assert "serves on" in kubectl("logs", "deployment/web", "--tail=1")
    assert "Controlled By:  ReplicaSet/web-" in kubectl("describe", "pods", "-l", "app=web")
    deleted = kubectl("delete", "-f", str(WEB)).replace(" from default namespace", "")  # since kubectl 1.34
    assert deleted.splitlines() == ['deployment.apps "web" deleted', 'service "web" deleted']


def test_objects_are_made_labelled_and_refused_as_in_kubernetes(kubectl: Kubectl) -> None:
    assert kubectl("create", "configmap", "settings", "--from-literal=a=b") == "configmap/settings created"
    assert kubectl("label", "configmap", "settings", "team=blue") == "configmap/settings labeled"
    assert kubectl("get", "cm", "-l", "team=blue", "-o", "name") == "configmap/settings"
    again = kubectl.run("create", "configmap", "settings")
    assert (again.returncode, 'configmaps "settings" already exists' in again.stderr) == (1, True)
    assert kubectl("delete", "configmap", "settings").startswith('configmap "settings" deleted')
    missing = kubectl.run("get", "configmap", "settings")
    assert missing.stderr.strip() == 'Error from server (NotFound): configmaps "settings" not found'


def test_a_node_is_drained_and_taken_back(kubectl: Kubectl) -> None:
    assert kubectl("cordon", "node-1") == "node/node-1 cordoned"
    assert "SchedulingDisabled" in kubectl("get", "node", "node-1")
    # Older versions print "evicted" if there were pods.
    assert kubectl("drain", "node-1", "--ignore-daemonsets").endswith(("node/node-1 drained", "node/node-1 evicted"))
    assert kubectl("uncordon", "node-1") == "node/node-1 uncordoned"


def test_another_replica_answers_when_one_is_killed(qd: Qd, kubectl: Kubectl) -> None:
    qd.ok("local", "kill", "r1")
    assert kubectl.run("--context", "r1", "get", "nodes").returncode == 1
    for context in ("quarterdeck", "r2"):
        nodes = kubectl("--context", context, "get", "nodes", "-o", "name")
        assert nodes.splitlines() == ["node/node-1", "node/node-2"]
    qd.ok("local", "up")  # later tests need this replica
