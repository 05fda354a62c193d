"""Thousands of simulated kubelets in one process, for `make scale` and `make bench`.

They behave like the nodes of KWOK: each registers its Node and renews a Lease, and one watch for all of them reports
every scheduled pod as ready at once. For `make overload`, they also follow later changes, as real kubelets do: they end
deleted pods, correct the status of a node or pod that was marked as not ready, and wait only 10 s for a renewal.
"""

from __future__ import annotations

import asyncio
import logging
import random
import sys
from collections.abc import Mapping
from contextlib import suppress
from datetime import UTC, datetime
from functools import partial
from ipaddress import IPv4Address
from itertools import count
from pathlib import Path
from typing import Any, Final

import uvloop

from chaos.flood.handshakes import with_fast_curve
from chaos.flood.kube import KubeClient, RequestFailedError, kube_client
from controlplane.local.environment import environment
from controlplane.qd.local_cluster.cluster import LocalCluster
from tools.bench.agents import PROCESS
from tools.bench.apiserver import ApiFront
from tools.bench.kwok import LEASE_S, LEASES, node_manifest
from tools.bench.observer import is_ready

__all__ = ["ready_status", "start_kubelets"]

log = logging.getLogger(__name__)

_RENEW_S: Final = LEASE_S / 4
#: Numbers of nodes that register, and of pods that are reported, at the same time.
_JOINING: Final = 8
_REPORTING: Final = 32
_STARTING_PODS: Final = "/api/v1/pods?fieldSelector=spec.nodeName!%3D,status.phase%3DPending"
_BOUND_PODS: Final = "/api/v1/pods?fieldSelector=spec.nodeName!%3D"
_FIRST_ADDRESS: Final = IPv4Address("10.0.0.1")


def start_kubelets(front: ApiFront, nodes: int, *, follows_changes: bool = False) -> None:
    """Start the process that simulates this number of nodes."""
    cluster = front.peer.cluster
    argv = [sys.executable, "-m", __name__, str(cluster.root.resolve()), str(nodes), str(follows_changes), *front.urls]
    cluster.processes.start(PROCESS, argv, env=environment(), cwd=Path(__file__).parents[2])


def ready_status(pod: Mapping[str, Any], address: str, now: str) -> dict[str, Any]:
    """Return the patch that reports a pod as ready. It keeps the conditions that the pod has."""
    conditions = {condition["type"]: condition for condition in pod["status"].get("conditions", ())}
    for name in ("Initialized", "ContainersReady", "Ready"):
        conditions[name] = {"type": name, "status": "True", "lastTransitionTime": now}
    running = {"ready": True, "restartCount": 0, "imageID": "", "state": {"running": {"startedAt": now}}}
    containers = [{"name": one["name"], "image": one["image"], **running} for one in pod["spec"]["containers"]]
    status = {"phase": "Running", "startTime": now, "podIP": address, "podIPs": [{"ip": address}]}
    return {"status": {**status, "conditions": list(conditions.values()), "containerStatuses": containers}}


def _now(fraction: str = "") -> str:
    return datetime.now(UTC).strftime(f"%Y-%m-%dT%H:%M:%S{fraction}Z")


def _node_conditions() -> list[dict[str, str]]:
    ready = {"type": "Ready", "status": "True", "reason": "KubeletReady"}
    return [{**ready, "lastHeartbeatTime": _now(), "lastTransitionTime": _now()}]


async def _register(client: KubeClient, name: str) -> None:
    node = node_manifest(name)
    node["status"]["conditions"] = _node_conditions()
    await client.request("POST", "/api/v1/nodes", node)
    spec = {"holderIdentity": name, "leaseDurationSeconds": LEASE_S, "renewTime": _now(".%f")}
    lease = {"apiVersion": "coordination.k8s.io/v1", "kind": "Lease", "metadata": {"name": name}, "spec": spec}
    await client.request("POST", LEASES, lease)


async def _send(client: KubeClient, method: str, path: str, body: Mapping[str, Any]) -> None:
    """Send a request. A failure is only logged, because the verdict shows its effect."""
    try:
        await client.request(method, path, body)
    except RequestFailedError as error:
        log.warning("%s", error)


async def _renew(client: KubeClient, name: str, limit_s: float | None) -> None:
    """Keep a Lease fresh. An attempt that takes longer than ``limit_s`` is repeated at once, at another server."""
    await asyncio.sleep(random.random() * _RENEW_S)  # noqa: S311 - real nodes do not start together
    while True:
        with suppress(TimeoutError):
            async with asyncio.timeout(limit_s):
                await _send(client, "PATCH", f"{LEASES}/{name}", {"spec": {"renewTime": _now(".%f")}})
            await asyncio.sleep(_RENEW_S)


async def _correct_nodes(client: KubeClient) -> None:
    async for event, node in client.watch("/api/v1/nodes"):
        if event != "DELETED" and not is_ready(node):
            path = f"/api/v1/nodes/{node['metadata']['name']}/status"
            await _send(client, "PATCH", path, {"status": {"conditions": _node_conditions()}})


def _needs_kubelet(pod: Mapping[str, Any]) -> bool:
    meta = pod["metadata"]
    return bool(meta.get("deletionGracePeriodSeconds")) if meta.get("deletionTimestamp") else not is_ready(pod)


async def _simulate(client: KubeClient, reporter: KubeClient, nodes: int, follows_changes: bool) -> None:
    names, addresses = (f"simulated-{number}" for number in range(nodes)), count()
    # This holds at most the pods of the run. A limit would stop the watch, and the replica would end it.
    starting: asyncio.Queue[Any] = asyncio.Queue()

    async def join() -> None:
        for name in names:
            await _register(client, name)
            tasks.create_task(_renew(client, name, _RENEW_S if follows_changes else None))

    async def report() -> None:
        while pod := await starting.get():
            path = "/api/v1/namespaces/{namespace}/pods/{name}".format_map(pod["metadata"])
            if pod["metadata"].get("deletionTimestamp"):
                await _send(reporter, "DELETE", path, {"gracePeriodSeconds": 0})
            else:
                address = pod["status"].get("podIP") or str(_FIRST_ADDRESS + next(addresses))
                await _send(reporter, "PATCH", f"{path}/status", ready_status(pod, address, _now()))

    async with asyncio.TaskGroup() as tasks:
        for work in (*[join] * _JOINING, *[report] * _REPORTING):
            tasks.create_task(work())
        if follows_changes:
            tasks.create_task(_correct_nodes(client))
        async for event, pod in reporter.watch(_BOUND_PODS if follows_changes else _STARTING_PODS):
            has_work = event != "DELETED" and _needs_kubelet(pod) if follows_changes else event == "ADDED"
            if has_work and pod["spec"]["nodeName"].startswith("simulated-"):
                starting.put_nowait(pod)


async def _main(cluster: LocalCluster, nodes: int, follows_changes: bool, urls: list[str]) -> None:
    credentials = cluster.credentials()
    assert credentials is not None
    # Kubelets and KWOK use HTTP/2, so they need no further connections while a server is slow.
    connect = partial(
        kube_client, urls, with_fast_curve(credentials.client), connects_gradually=True, patient=follows_changes
    )
    # With common connections, a pod's status would wait behind the late renewals of all nodes.
    async with connect() as client, connect() as reporter:
        await _simulate(client, reporter, nodes, follows_changes)


if __name__ == "__main__":
    uvloop.run(_main(LocalCluster.open(Path(sys.argv[1])), int(sys.argv[2]), sys.argv[3] == "True", sys.argv[4:]))
