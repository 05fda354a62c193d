"""The local cloud provider, and that its results survive a change of leader."""

from __future__ import annotations

import urllib.request

import pytest

from controlplane.qd.local_cluster.cluster import LocalCluster
from tests.e2e.kubectl_support import Kubectl
from tests.e2e.support import PATIENCE_S, Qd, wait_until

pytestmark = [pytest.mark.slow, pytest.mark.timeout(400), pytest.mark.needs("kubectl", "kubernetes-client")]

PORT_BASE = 22100
#: Two pods that each need a node of their own, with a load balancer address from the cloud.
WEB = """
apiVersion: apps/v1
kind: Deployment
metadata: {name: web}
spec:
  replicas: 2
  selector: {matchLabels: {app: web}}
  template:
    metadata: {labels: {app: web}}
    spec:
      terminationGracePeriodSeconds: 1
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - {topologyKey: kubernetes.io/hostname, labelSelector: {matchLabels: {app: web}}}
      containers:
        - name: web
          image: host
          command: [sh, -c, "exec python3 -Im http.server 8080 --bind $POD_IP"]
          readinessProbe: {tcpSocket: {port: 8080}, periodSeconds: 1}
---
apiVersion: v1
kind: Service
metadata: {name: first}
spec: {type: LoadBalancer, selector: {app: web}, ports: [{port: 8080}]}
"""


def address(kubectl: Kubectl, service: str) -> str:
    """Wait for the address that the cloud gives the Service, and return it."""
    path = "{.status.loadBalancer.ingress[0].ip}"
    kubectl("wait", f"--for=jsonpath={path}", f"service/{service}", "--timeout=100s")
    return kubectl("get", "service", service, "-o", f"jsonpath={path}")


def answers(ip: str, *, within_s: float = 5.0) -> bool:
    try:
        with urllib.request.urlopen(f"http://{ip}:8080/", timeout=within_s) as answer:
            return bool(answer.status == 200)
    except TimeoutError, OSError:
        return False


@pytest.mark.long
def test_zones_load_balancers_and_nodes_that_come_and_go_outlive_a_leader(qd: Qd) -> None:
    qd.ok("local", "up", "--replicas", "1", "--nodes", "1", "--port-base", str(PORT_BASE))
    cloud, manifest = qd.root / "cloud.yaml", qd.folder / "web.yaml"
    cloud.write_text(cloud.read_text() + "nodes: {min: 1, max: 2}\nzones: [a, b]\n")
    manifest.write_text(WEB)
    kubectl = Kubectl(qd)
    kubectl("apply", "-f", str(manifest))
    first = address(kubectl, "first")
    wait_until(lambda: answers(first), 60)

    # A pod that fits on no node gets an additional node.
    kubectl("rollout", "status", "deployment/web", "--timeout=100s")
    zone = r"{.metadata.labels.topology\.kubernetes\.io/zone}"
    kubectl("wait", f"--for=jsonpath={zone}=b", "node/node-2", "--timeout=100s")

    # r1 is the only replica, so the next leader knows only the stored objects.
    qd.ok("local", "kill", "r1")
    assert all(answers(first, within_s=PATIENCE_S) for _ in range(20))
    qd.ok("local", "start", "r1")
    wait_until(lambda: kubectl.run("get", "--raw", "/readyz").returncode == 0, 60)
    kubectl("expose", "deployment", "web", "--name=second", "--type=LoadBalancer", "--port=8080")
    assert address(kubectl, "second") != first
    assert address(kubectl, "first") == first

    # A silent node keeps its Node object until the node is removed from the cluster's plan. Its pod stays pending and
    # gets no additional node.
    cloud.write_text(cloud.read_text().replace("max: 2", "max: 1"))
    qd.ok("local", "kill", "node-2", "--with-pods")
    kubectl("wait", "--for=condition=Ready=Unknown", "node/node-2", "--timeout=100s")
    LocalCluster.open(qd.root).remove_node("node-2")
    kubectl("wait", "--for=delete", "node/node-2", "--timeout=100s")
    assert kubectl("get", "nodes", "-o", "name") == "node/node-1"
    wait_until(lambda: answers(first), 60)
