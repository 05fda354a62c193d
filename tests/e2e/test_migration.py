"""The steps of docs/operating/migration.md, with etcd and the programs of Kubernetes."""

from __future__ import annotations

import json
import os
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from controlplane.qd.local_cluster.etcdctl import run_on_snapshot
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
)
from tests.e2e.support import Qd
from tests.ports import free_port

pytestmark = [
    pytest.mark.long,
    pytest.mark.timeout(1800),
    pytest.mark.needs("kubectl", "kubernetes-client"),
    pytest.mark.needs("kube-apiserver", "kubernetes-server"),
    pytest.mark.needs("etcd", "etcd-server"),
    pytest.mark.needs("etcdctl", "etcd-client"),
]

KINDS = "deployments,replicasets,statefulsets,daemonsets,controllerrevisions,jobs,pods,services,secrets"
SECRET = {"apiVersion": "v1", "kind": "Secret", "metadata": {"name": "key"}, "stringData": {"a": "b"}}


def uids(kubectl: Kubectl) -> dict[str, str]:
    found = {f"{one['kind']}/{one['metadata']['name']}": one["metadata"]["uid"] for one in items(kubectl, KINDS)}
    found.pop("Service/kubernetes", None)  # each API server maintains it in its own way
    return found


def etcdctl(*argv: object) -> None:
    subprocess.run(["etcdctl", *map(str, argv)], env={**os.environ, "ETCDCTL_API": "3"}, check=True)


@contextmanager
def etcd(folder: Path) -> Iterator[str]:
    """Run an etcd on the data in ``folder/etcd``, and yield its URL."""
    url, peer = f"http://127.0.0.1:{free_port()}", f"http://127.0.0.1:{free_port()}"
    urls = (f"--listen-client-urls={url}", f"--advertise-client-urls={url}", f"--listen-peer-urls={peer}")
    with program(folder / "etcd.log", "etcd", "--data-dir=etcd", *urls):
        yield url


@contextmanager
def kube_apiserver(qd: Qd, *flags: str) -> Iterator[Kubectl]:
    """Run a kube-apiserver that has the cluster's Service range, and trusts its administrator."""
    pki, port, folder = qd.root / "pki", free_port(), qd.folder
    services = json.loads((qd.root / "cluster.json").read_text())["service_cidr"]
    kubectl = Kubectl(qd)
    kubectl.environment["KUBECONFIG"] = str(folder / "stock.kubeconfig")
    kubectl("config", "set-cluster", "k", f"--server=https://127.0.0.1:{port}", "--insecure-skip-tls-verify")
    kubectl("config", "set-credentials", "k", f"--client-certificate={pki}/admin.crt", f"--client-key={pki}/admin.key")
    kubectl("config", "set-context", "k", "--cluster=k", "--user=k")
    kubectl("config", "use-context", "k")
    subprocess.run(["openssl", "genrsa", "-out", folder / "sa.key", "2048"], check=True, capture_output=True)
    with program(
        folder / "apiserver.log", "kube-apiserver", *flags, f"--client-ca-file={pki}/ca.crt", "--cert-dir=certs",
        "--authorization-mode=RBAC", "--bind-address=127.0.0.1", "--advertise-address=127.0.0.1",
        f"--secure-port={port}", "--service-account-issuer=https://kubernetes.default.svc",
        "--service-account-key-file=sa.key", "--service-account-signing-key-file=sa.key",
        f"--service-cluster-ip-range={services}", "--endpoint-reconciler-type=none",
    ):  # fmt: skip
        eventually(lambda: kubectl.run("get", "--raw", "/readyz").returncode == 0)
        yield kubectl


@contextmanager
def kube_controller_manager(folder: Path) -> Iterator[None]:
    flags = ("--kubeconfig=stock.kubeconfig", *CONTROLLER_FLAGS)
    with program(folder / "controllers.log", "kube-controller-manager", *flags):
        yield


def test_kubernetes_takes_over_our_store_and_then_moves_it_to_etcd(tmp_path: Path) -> None:
    with local_cluster(tmp_path, nodes=1) as (qd, ours, endpoint):
        pki = qd.root / "pki"
        apply(ours, *WORKLOADS, SECRET)
        eventually(lambda: len(running_pods(ours)) == 4)
        objects, pods = uids(ours), running_pods(ours)
        files = (f"--etcd-cafile={pki}/ca.crt", f"--etcd-certfile={pki}/admin.crt", f"--etcd-keyfile={pki}/admin.key")
        with kube_apiserver(qd, f"--etcd-servers=https://{endpoint}", *files) as stock:
            assert uids(stock) == objects
            with kube_controller_manager(tmp_path):
                eventually(lambda: not holder(stock, "kube-controller-manager").startswith("quarterdeck/"))
                stock("scale", "deployment/web", "statefulset/db", "--replicas=2")
                eventually(lambda: len(running_pods(stock)) >= 6)
                assert len(running_pods(stock)) == 6
                assert running_pods(stock) > pods
                objects = uids(stock)
        tls = (f"--cacert={pki}/ca.crt", f"--cert={pki}/admin.crt", f"--key={pki}/admin.key")
        etcdctl(f"--endpoints=https://{endpoint}", *tls, "snapshot", "save", tmp_path / "state.db")
        qd.ok("local", "down")
        run_on_snapshot("restore", tmp_path / "state.db", f"--data-dir={tmp_path}/etcd")
        with etcd(tmp_path) as url, kube_apiserver(qd, f"--etcd-servers={url}") as stock:
            assert uids(stock) == objects


def test_a_cluster_of_kubernetes_is_restored_from_its_etcd_snapshot(tmp_path: Path) -> None:
    with local_cluster(tmp_path, nodes=1) as (qd, ours, _):
        with etcd(tmp_path) as url, kube_apiserver(qd, f"--etcd-servers={url}") as stock:
            with kube_controller_manager(tmp_path):
                apply(stock, *WORKLOADS, SECRET)
                eventually(lambda: len(items(stock, "pods")) == 3)  # without a node, the DaemonSet has no pod
            objects = uids(stock)
            etcdctl(f"--endpoints={url}", "snapshot", "save", tmp_path / "state.db")
        restored = qd.ok("snapshot", "restore", "state.db", "--force", "--yes")
        assert "cannot be read" not in restored.stderr
        eventually(lambda: len(running_pods(ours)) == 4)
        for name in ("deployment/web", "statefulset/db", "daemonset/daemon"):
            ours("rollout", "status", name)
        now = uids(ours)
        assert now.items() > objects.items()
        assert [name.partition("-")[0] for name in now.keys() - objects.keys()] == ["Pod/daemon"]
        assert ours("get", "secret", "key", "-o", "jsonpath={.data.a}") == "Yg=="
        eventually(lambda: ours("get", "endpoints", "web", "-o", "jsonpath={.subsets[0].addresses[0].ip}"))
        for kind in ours("api-resources", "--verbs=list", "-o", "name").split():
            if "metrics" not in kind:
                ours("get", kind, "--all-namespaces")
        assert ours.run("get", "clusterrolebinding", "users-may-do-everything").returncode != 0
