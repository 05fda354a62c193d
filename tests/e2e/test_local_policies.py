"""A local cluster enforces NetworkPolicies, although it has no rules in the kernel."""

from __future__ import annotations

import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from chaos.workload.application import container, manifest, replicated
from controlplane.kube.network_policies import INGRESS_PEER
from controlplane.qd.local_cluster.containerd_image import IMAGE, find_busybox, write_archive
from tests.e2e.kubectl_support import Kubectl
from tests.e2e.support import PATIENCE_S, Qd, wait_until
from tests.unit.node.policy.support import app

pytestmark = [
    pytest.mark.slow,
    pytest.mark.timeout(600),
    pytest.mark.needs("busybox", "busybox-static"),
    pytest.mark.needs("kubectl", "kubernetes-client"),
]

SERVE = "echo private > /tmp/index.html; exec httpd -f -p 8080 -h /tmp"
PROBE = {"httpGet": {"port": 8080}, "periodSeconds": 1}


def pod(name: str, node: str, image: str = IMAGE) -> dict[str, Any]:
    server = container("sh", "-c", SERVE, image=image, readinessProbe=PROBE)
    made = manifest("Pod", name, {"nodeName": node, "terminationGracePeriodSeconds": 0, "containers": [server]}, "shop")
    made["metadata"]["labels"] = {"app": name}
    return made


def save_image(folder: Path) -> None:
    busybox = find_busybox()
    assert busybox is not None
    folder.mkdir(exist_ok=True)
    write_archive(folder / "busybox.tar", busybox)


@pytest.fixture
def kubectl(shared_cluster: Qd) -> Iterator[Kubectl]:
    save_image(shared_cluster.root / "images")
    kubectl = Kubectl(shared_cluster)
    kubectl("create", "namespace", "shop")
    yield kubectl
    kubectl("delete", "networkpolicies,pods", "--all", "-n", "shop")
    kubectl("delete", "namespace", "shop", "--wait=false")
    (shared_cluster.root / "images" / "busybox.tar").unlink()


def test_only_the_allowed_pod_gets_an_answer_and_a_pod_without_a_network_does_not_start(
    kubectl: Kubectl, shared_cluster: Qd, tmp_path: Path
) -> None:
    def read(name: str, path: str) -> str:
        return kubectl("get", "-n", "shop", name, "-o", f"jsonpath={{{path}}}")

    def answers(client: str, ip: str) -> bool:
        script = f"timeout 1 wget -qO- http://{ip}:8080/"
        return "private" in kubectl.run("exec", "-n", "shop", client, "--", "sh", "-c", script).stdout

    objects = [
        manifest("NetworkPolicy", "deny", {"podSelector": {}}, "shop"),
        manifest("NetworkPolicy", "db", {**app("db"), "ingress": [{"from": [app("web"), INGRESS_PEER]}]}, "shop"),
        manifest("Service", "db", {"selector": {"app": "db"}, "ports": [{"port": 8080}]}, "shop"),
        *(pod("db", "node-1"), pod("web", "node-2"), pod("job", "node-1"), pod("script", "node-2", "host")),
    ]
    (tmp_path / "shop.json").write_text(json.dumps({"apiVersion": "v1", "kind": "List", "items": objects}))
    kubectl("apply", "-f", str(tmp_path / "shop.json"))
    kubectl("wait", "-n", "shop", "--for=condition=Ready", f"--timeout={PATIENCE_S:g}s", "pod/db", "pod/web", "pod/job")
    for ip in (read("pod/db", ".status.podIP"), read("service/db", ".spec.clusterIP")):
        wait_until(lambda: answers("web", ip), PATIENCE_S)  # noqa: B023
        assert not answers("job", ip)
    wait_until(
        lambda: "a NetworkPolicy selects this pod" in read("pod/script", ".status.containerStatuses"), PATIENCE_S
    )
    wait_until(lambda: "cannot be enforced for pod shop/script" in shared_cluster.run("status").stdout, PATIENCE_S)


@pytest.mark.long
@pytest.mark.hosts
@pytest.mark.parametrize("where", [["--no-machines", "--dependencies"], []])
def test_qd_chaos_app_plays_a_chart_that_denies_all(qd: Qd, tmp_path: Path, where: list[str]) -> None:
    calls = container("sh", "-c", f"while sleep 0.2; do wget -qO- http://db:8080/; done & {SERVE}", image=IMAGE)
    servers = {"db": container("sh", "-c", SERVE, image=IMAGE), "web": calls}
    objects = [
        manifest("NetworkPolicy", "deny", {"podSelector": {}, "policyTypes": ["Ingress", "Egress"]}, "shop"),
        manifest("NetworkPolicy", "db", {**app("db"), "ingress": [{"from": [app("web")]}]}, "shop"),
        manifest("NetworkPolicy", "web", {**app("web"), "egress": [{"to": [app("db")]}]}, "shop"),
    ]
    for name, server in servers.items():
        spec = {"terminationGracePeriodSeconds": 1, "containers": [server | {"readinessProbe": PROBE}]}
        objects.append(manifest("Deployment", name, replicated(name, 2, spec), "shop"))
        objects.append(manifest("Service", name, {"selector": {"app": name}, "ports": [{"port": 8080}]}, "shop"))
    backend = {"service": {"name": "web", "port": {"number": 8080}}}
    paths = [{"path": "/", "pathType": "Prefix", "backend": backend}]
    objects.append(manifest("Ingress", "web", {"rules": [{"host": "shop.example", "http": {"paths": paths}}]}, "shop"))
    (tmp_path / "shop.json").write_text(json.dumps({"apiVersion": "v1", "kind": "List", "items": objects}))
    save_image(tmp_path / "images")
    only = "--only=dependency" if where else "--only=kill:web"
    options = f"--images={tmp_path / 'images'}", "--url=http://shop.example/", only, *where
    done = qd.run("chaos", "app", str(tmp_path / "shop.json"), *options, timeout_s=500)
    assert "verdict: PASS" in done.stdout, done.stdout + done.stderr
