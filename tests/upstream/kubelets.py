"""Kubernetes' kubelet in the place of our agent. A test that fails with it too does not fail because of the agent."""

from __future__ import annotations

import json
from typing import Final

import yaml

from chaos.cluster.kubelet_machine import TEST_SETTINGS
from chaos.cluster.machine_cluster import MachineCluster
from tools.debian import add_files

__all__ = ["KUBELET", "join_kubelet"]

KUBELET: Final = "kubelet"
_CA: Final = "etc/kubernetes/pki/ca.crt"


def join_kubelet(cluster: MachineCluster, name: str, founder: str, **more: object) -> None:
    """Write the files with which ``boot.sh`` starts a kubelet, and start the machine with our pod network."""
    machines = cluster.machines
    network, kubeadm = map(
        str.split, machines.qd(founder, "token", "create", "--kubelet", "--pod-network").splitlines()
    )
    published = json.loads(
        machines.qd(founder, "get", "configmap", "kubelet-config", "-n", "kube-system", "-o", "json")
    )
    bootstrap = {
        "clusters": [
            {"name": "e2e", "cluster": {"server": f"https://{kubeadm[2]}", "certificate-authority": f"/{_CA}"}}
        ],
        "users": [{"name": "e2e", "user": {"token": kubeadm[kubeadm.index("--token") + 1]}}],
        "contexts": [{"name": "e2e", "context": {"cluster": "e2e", "user": "e2e"}}],
        "current-context": "e2e",
    }
    settings = yaml.safe_load(published["data"]["kubelet"]) | TEST_SETTINGS | {"staticPodPath": ""} | more
    files = {
        _CA: cluster.pki.admin.ca.read_text(),
        "etc/kubernetes/bootstrap.conf": json.dumps(bootstrap),
        "etc/kubernetes/kubelet.json": json.dumps(settings),
    }
    add_files(machines.folder / f"{name}-system/files", files, {})
    machines.type(name, *(word for word in network[1:] if word != "--install"))
    machines.wait_said(name, " runs: ")
