"""Thousands of simulated kubelets in one process, for `make scale` and `make bench`.

They behave like the nodes of KWOK: each registers its Node and renews a Lease, and one watch for all of them reports
every scheduled pod as ready at once.
"""

from __future__ import annotations

import asyncio
import logging
import random
import sys
from collections.abc import Mapping
from datetime import UTC, datetime
from functools import partial
from ipaddress import IPv4Address
from itertools import count
from pathlib import Path
from typing import Any, Final

import uvloop

from chaos.flood.handshakes import with_fast_curve
from chaos.flood.kube import KubeClient, RequestFailedError, kube_client
from controlplane.local import programs
from controlplane.local.cluster import LocalCluster
from tools.bench.agents import PROCESS
from tools.bench.apiserver import ApiFront
from tools.bench.kwok import LEASE_S, LEASES, node_manifest

__all__ = ["ready_status", "start_kubelets"]

log = logging.getLogger(__name__)

_RENEW_S: Final = LEASE_S / 4
#: Numbers of nodes that register, and of pods that are reported, at the same time.
_JOINING: Final = 8
_REPORTING: Final = 32
_STARTING_PODS: Final = "/api/v1/pods?fieldSelector=spec.nodeName!%3D,status.phase%3DPending"
_FIRST_ADDRESS: Final = IPv4Address("10.0.0.1")


def start_kubelets(front: ApiFront, nodes: int) -> None:
    """Start the process that simulates this number of nodes."""
    cluster = front.peer.cluster
    argv = [sys.executable, "-m", __name__, str(cluster.root.resolve()), str(nodes), *front.urls]
    cluster.processes.start(PROCESS, argv, env=programs.environment(), cwd=Path(__file__).parents[2])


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


async def _register(client: KubeClient, name: str) -> None:
    node = node_manifest(name)
    ready = {"type": "Ready", "status": "True", "reason": "KubeletReady"}
    node["status"]["conditions"] = [{**ready, "lastHeartbeatTime": _now(), "lastTransitionTime": _now()}]
    await client.request("POST", "/api/v1/nodes", node)
    spec = {"holderIdentity": name, "leaseDurationSeconds": LEASE_S, "renewTime": _now(".%f")}
    lease = {"apiVersion": "coordination.k8s.io/v1", "kind": "Lease", "metadata": {"name": name}, "spec": spec}
    await client.request("POST", LEASES, lease)


async def _patch(client: KubeClient, path: str, patch: Mapping[str, Any]) -> None:
    """Send a patch. A failure is only logged, because the verdict shows its effect."""
    try:
        await client.request("PATCH", path, patch)
    except RequestFailedError as error:
        log.warning("%s", error)


async def _renew(client: KubeClient, name: str) -> None:
    await asyncio.sleep(random.random() * _RENEW_S)  # noqa: S311 - real nodes do not start together
    while True:
        await _patch(client, f"{LEASES}/{name}", {"spec": {"renewTime": _now(".%f")}})
        await asyncio.sleep(_RENEW_S)


async def _simulate(client: KubeClient, reporter: KubeClient, nodes: int) -> None:
    names, addresses = (f"simulated-{number}" for number in range(nodes)), count()
    # This holds at most the pods of the run. A limit would stop the watch, and the replica would end it.
    starting: asyncio.Queue[Any] = asyncio.Queue()

    async def join() -> None:
        for name in names:
            await _register(client, name)
            tasks.create_task(_renew(client, name))

    async def report() -> None:
        while pod := await starting.get():
            path = "/api/v1/namespaces/{namespace}/pods/{name}/status".format_map(pod["metadata"])
            await _patch(reporter, path, ready_status(pod, str(_FIRST_ADDRESS + next(addresses)), _now()))

    async with asyncio.TaskGroup() as tasks:
        for work in (*[join] * _JOINING, *[report] * _REPORTING):
            tasks.create_task(work())
        async for event, pod in reporter.watch(_STARTING_PODS):
            if event == "ADDED" and pod["spec"]["nodeName"].startswith("simulated-"):
                starting.put_nowait(pod)


async def _main(cluster: LocalCluster, nodes: int, urls: list[str]) -> None:
    credentials = cluster.credentials()
    assert credentials is not None
    # Kubelets and KWOK use HTTP/2, so they need no further connections while a server is slow.
    connect = partial(kube_client, urls, with_fast_curve(credentials.client), connects_gradually=True)
    # With common connections, a pod's status would wait behind the late renewals of all nodes.
    async with connect() as client, connect() as reporter:
        await _simulate(client, reporter, nodes)


if __name__ == "__main__":
    uvloop.run(_main(LocalCluster.open(Path(sys.argv[1])), int(sys.argv[2]), sys.argv[3:]))
