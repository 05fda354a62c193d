"""Runs KWOK, which simulates the kubelets of many nodes, for our replicas or for a kube-apiserver."""

from __future__ import annotations

import json
import shutil
from collections.abc import Iterable
from datetime import UTC, datetime
from pathlib import Path
from typing import Any, Final

from chaos.flood.kube import KubeClient
from chaos.flood.simulated_agent import CAPACITY
from controlplane.base.errors import ConfigError
from controlplane.qd.local_cluster import etcd
from tools.bench.apiserver import ApiFront

__all__ = [
    "LATE_S",
    "LEASES",
    "LEASE_S",
    "PROCESS",
    "STAGES",
    "add_nodes",
    "find_kwok",
    "node_manifest",
    "oldest_heartbeat_s",
    "start_kwok",
]

PROCESS: Final = "kwok"
#: A node renews its Lease every 10 s. A Lease that is older than this is late.
LATE_S: Final = 15.0
LEASE_S: Final = 40
LEASES: Final = "/apis/coordination.k8s.io/v1/namespaces/kube-node-lease/leases"
STAGES: Final = "stage-fast.yaml"
#: By default KWOK sends four requests of each kind at a time. Real nodes do not wait for each other.
_OPTIONS: Final = dict.fromkeys(("podPlayStageParallelism", "nodePlayStageParallelism", "nodeLeaseParallelism"), 32)


def find_kwok(asked: str | None) -> str:
    """Return the path of KWOK: the requested program, or the one on PATH.

    Raises:
        ConfigError: the program or its stages are missing.
    """
    found = shutil.which(asked or PROCESS)
    release = "releases of github.com/kubernetes-sigs/kwok contain it"
    if found is None:
        raise ConfigError(f"{asked} is not a program" if asked else f"{PROCESS} is not on PATH; {release}")
    if not Path(found).with_name(STAGES).is_file():
        raise ConfigError(f"{STAGES} is not in the folder of {found}; {release}")
    return str(Path(found).absolute())


def start_kwok(program: str, front: ApiFront, url: str) -> None:
    """Start KWOK as a process of the cluster. It manages all nodes, through the server at ``url``."""
    cluster = front.peer.cluster
    options = cluster.root.resolve() / "kwok.yaml"
    options.write_text(
        json.dumps({"apiVersion": "config.kwok.x-k8s.io/v1alpha1", "kind": "KwokConfiguration", "options": _OPTIONS})
    )
    argv = [
        program, f"--kubeconfig={front.kubeconfig(url)}", f"--config={options},{Path(program).with_name(STAGES)}",
        "--manage-all-nodes", f"--node-lease-duration-seconds={LEASE_S}", "--cidr=10.0.0.1/12", "--v=WARN",
    ]  # fmt: skip
    cluster.processes.start(PROCESS, argv, env=etcd.environment(), cwd=cluster.root)


async def add_nodes(client: KubeClient, numbers: Iterable[int]) -> None:
    """Create Nodes for KWOK."""
    await client.create("/api/v1/nodes", (node_manifest(f"simulated-{number}") for number in numbers))


async def oldest_heartbeat_s(client: KubeClient) -> float:
    """Return the age of the oldest Lease of a node."""
    now = datetime.now(UTC)
    leases = await client.get(LEASES)
    renewed = min(datetime.fromisoformat(lease["spec"]["renewTime"]) for lease in leases["items"])
    return max(0.0, (now - renewed).total_seconds())


def node_manifest(name: str) -> dict[str, Any]:
    """Return a Node that is marked as simulated."""
    meta = {"name": name, "labels": {"kubernetes.io/hostname": name}, "annotations": {"kwok.x-k8s.io/node": "fake"}}
    status = {"capacity": CAPACITY, "allocatable": CAPACITY}
    return {"apiVersion": "v1", "kind": "Node", "metadata": meta, "status": status}
