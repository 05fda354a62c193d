"""kube-scheduler and kube-controller-manager work on a running cluster, beside our parts or in their place."""

from __future__ import annotations

import json
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.e2e.kubectl_support import Kubectl
from tests.e2e.stock_parts import (
    CONTROLLER_FLAGS,
    WORKLOADS,
    apply,
    eventually,
    holder,
    items,
    local_cluster,
    program,
    running_pods,
    workload,
)
from tests.e2e.support import Qd

pytestmark = [
    pytest.mark.long,
    pytest.mark.timeout(1500),
    pytest.mark.needs("kubectl", "kubernetes-client"),
    pytest.mark.needs("kube-controller-manager", "kubernetes-server"),
]

GRACE_S = 40


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[tuple[Qd, Kubectl]]:
    with local_cluster(tmp_path, nodes=1) as (qd, kubectl, _):
        yield qd, kubectl


def sources(kubectl: Kubectl, reason: str) -> dict[str, str]:
    """The component that reported an Event with this reason, by the name of the Event's object."""
    events = items(kubectl, "events", "--field-selector", f"reason={reason}")
    return {e["involvedObject"]["name"]: e.get("reportingComponent") or e["source"]["component"] for e in events}


def test_kube_controller_manager_replaces_our_controllers_and_back_without_restarting_a_pod(
    cluster: tuple[Qd, Kubectl], tmp_path: Path
) -> None:
    qd, kubectl = cluster
    apply(kubectl, *WORKLOADS)
    eventually(lambda: len(running_pods(kubectl)) == 4)
    pods = running_pods(kubectl)
    flags = ("--kubeconfig", qd.root / "kubeconfig", *CONTROLLER_FLAGS, f"--node-monitor-grace-period={GRACE_S}s")
    with program(tmp_path / "controllers.log", "kube-controller-manager", *flags):
        eventually(lambda: not holder(kubectl, "kube-controller-manager").startswith("quarterdeck/"))
        apply(
            kubectl,
            workload("Deployment", "theirs", replicas=1),
            workload("StatefulSet", "their-db", replicas=1, serviceName="db"),
            workload("DaemonSet", "their-daemon"),
        )
        eventually(lambda: len(running_pods(kubectl)) >= 7)
        eventually(lambda: sources(kubectl, "ScalingReplicaSet").get("theirs") == "deployment-controller")
        eventually(lambda: sources(kubectl, "RegisteredNode"))
        time.sleep(GRACE_S + 10)  # without a Lease, its node lifecycle controller would give the node up in this time
        assert not sources(kubectl, "NodeNotReady")
        assert len(running_pods(kubectl)) == 7
        assert pods < running_pods(kubectl)
        pods = running_pods(kubectl)
    eventually(lambda: holder(kubectl, "kube-controller-manager").startswith("quarterdeck/"))
    kubectl("scale", "deployment/theirs", "statefulset/their-db", "--replicas=2")
    eventually(lambda: len(running_pods(kubectl)) >= 9)
    for name in ("deployment/theirs", "statefulset/their-db", "daemonset/their-daemon"):
        kubectl("rollout", "status", name)
    assert len(running_pods(kubectl)) == 9
    assert pods < running_pods(kubectl)
    (endpoints,) = items(kubectl, "endpointslices", "-l", "kubernetes.io/service-name=web")
    assert [one["conditions"]["ready"] for one in endpoints["endpoints"]] == [True]


def test_other_schedulers_bind_their_pods_while_ours_runs(cluster: tuple[Qd, Kubectl], tmp_path: Path) -> None:
    qd, kubectl = cluster
    config = {
        "apiVersion": "kubescheduler.config.k8s.io/v1",
        "kind": "KubeSchedulerConfiguration",
        "clientConnection": {"kubeconfig": str(qd.root / "kubeconfig")},
        "leaderElection": {"resourceName": "stock"},
        "profiles": [{"schedulerName": "stock"}],
    }
    (tmp_path / "config.json").write_text(json.dumps(config))
    names = {"by-stock": "stock", "by-script": "script", "by-ours": "default-scheduler"}
    apply(kubectl, *(workload("Deployment", name, pod={"schedulerName": by}) for name, by in names.items()))

    def runs(name: str) -> bool:
        return any(pod.startswith(name) for pod, _, _ in running_pods(kubectl))

    eventually(lambda: runs("by-ours") and items(kubectl, "pods", "-l", "app=by-script"))
    assert not runs("by-stock")
    with program(tmp_path / "scheduler.log", "kube-scheduler", "--config=config.json", "--secure-port=0"):
        eventually(lambda: runs("by-stock"))
        eventually(lambda: "stock" in sources(kubectl, "Scheduled").values())
    (pod,), (node,) = items(kubectl, "pods", "-l", "app=by-script"), items(kubectl, "nodes")
    assert "nodeName" not in pod["spec"]
    name, target = pod["metadata"]["name"], {"kind": "Node", "name": node["metadata"]["name"]}
    binding = {"apiVersion": "v1", "kind": "Binding", "metadata": {"name": name}, "target": target}
    (tmp_path / "binding.json").write_text(json.dumps(binding))
    kubectl("create", "--raw", f"/api/v1/namespaces/default/pods/{name}/binding", "-f", str(tmp_path / "binding.json"))
    eventually(lambda: runs("by-script"))
