"""Starts pods in a cluster, and observes it as a user does: ready nodes, ready pods and the latency of GETs."""

from __future__ import annotations

import asyncio
import math
import time
from collections import defaultdict
from collections.abc import AsyncIterator, Callable, Coroutine, Iterator, Mapping
from contextlib import asynccontextmanager
from itertools import cycle
from typing import Any, Final

from chaos.flood.kube import KubeClient, kube_client
from tools.bench.apiserver import ApiFront

__all__ = ["NAMESPACES", "PODS", "ClusterObserver", "ReadyPods", "deployments", "is_ready", "observed"]

PODS: Final = "/api/v1/namespaces/default/pods"
_DEPLOYMENTS: Final = "/apis/apps/v1/namespaces/{}/deployments"
_SERVICES: Final = "/api/v1/namespaces/{}/services"
_POLICIES: Final = "/apis/networking.k8s.io/v1/namespaces/{}/networkpolicies"
NAMESPACES: Final = tuple(f"team-{number}" for number in range(10))
_PORT: Final = 8080
#: A Deployment has this number of pods, unless that would need more than the maximum number of Deployments.
_REPLICAS: Final = 100
_DEPLOYMENTS_MAX: Final = 50
_PREFIX: Final = "app"
_GET_PAUSE_S: Final = 0.02
_CHECK_PAUSE_S: Final = 0.1


def is_ready(item: Mapping[str, Any]) -> bool:
    """Whether a node or a pod has the condition Ready."""
    return any((c["type"], c["status"]) == ("Ready", "True") for c in item.get("status", {}).get("conditions") or ())


def deployments(pods: int, prefix: str) -> Iterator[dict[str, Any]]:
    """Yield Deployments that have this number of pods together."""
    size = max(_REPLICAS, math.ceil(pods / _DEPLOYMENTS_MAX))
    container = {"name": "main", "image": "simulated", "resources": {"requests": {"cpu": "100m", "memory": "128Mi"}}}
    for first in range(0, pods, size):
        labels = {"app": f"{prefix}-{first // size}"}
        template = {"metadata": {"labels": labels}, "spec": {"containers": [container]}}
        spec = {"replicas": min(size, pods - first), "selector": {"matchLabels": labels}, "template": template}
        yield {"apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": labels["app"]}, "spec": spec}


class ReadyPods:
    """Counts the ready pods of :func:`deployments`. Surplus pods of one Deployment do not count, because they would
    hide missing pods of another one.

    Attributes:
        surplus: the pods that appeared while their Deployment had enough pods.
        lost: the pods that were ready, and later were not ready or were deleted, although their Deployment needed them.
    """

    def __init__(self, pods: int, prefix: str = _PREFIX) -> None:
        self.surplus: set[str] = set()
        self.lost: set[str] = set()
        self._wanted: dict[str, int] = {
            one["metadata"]["name"]: one["spec"]["replicas"] for one in deployments(pods, prefix)
        }
        self._living: defaultdict[str, set[str]] = defaultdict(set)
        self._ready: defaultdict[str, set[str]] = defaultdict(set)

    def __len__(self) -> int:
        return sum(min(len(self._ready[name]), wanted) for name, wanted in self._wanted.items())

    @property
    def steps(self) -> int:
        """The number of wanted pods that exist, plus the number of those that are ready."""
        return len(self) + sum(min(len(self._living[name]), wanted) for name, wanted in self._wanted.items())

    def record(self, event: str, pod: Mapping[str, Any]) -> None:
        """Record a watch event of a pod."""
        meta = pod["metadata"]
        name, app = meta["name"], meta.get("labels", {}).get("app")
        if app not in self._wanted:
            return
        living, ready, wanted = self._living[app], self._ready[app], self._wanted[app]
        gone = event == "DELETED" or bool(meta.get("deletionTimestamp"))
        if not gone and name not in living and len(living) >= wanted:
            self.surplus.add(name)
        if not gone and is_ready(pod):
            ready.add(name)
        elif name in ready:
            ready.remove(name)
            if len(living) <= wanted:
                self.lost.add(name)
        if gone:
            living.discard(name)
        else:
            living.add(name)


class ClusterObserver:
    """The figures of a cluster, which tasks in the background keep up to date.

    Attributes:
        lost_nodes: the nodes that were ready, and later were not ready or were deleted.
        gets_s: the latency of each GET so far, including its retries.
    """

    def __init__(self, client: KubeClient, check_alive: Callable[[], None]) -> None:
        self.client = client
        self.ready_nodes: set[str] = set()
        self.lost_nodes: set[str] = set()
        self.ready_pods = 0
        self.gets_s: list[float] = []
        self._get_began_s: float | None = None
        self._check_alive = check_alive
        self._tasks: list[asyncio.Task[None]] = []

    def all_gets_s(self) -> list[float]:
        """Return the latencies of all GETs, including the age of one that has no answer yet."""
        return [*self.gets_s, *([] if self._get_began_s is None else [time.perf_counter() - self._get_began_s])]

    def spawn(self, work: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        """Run ``work`` in the background until :meth:`close`. If it fails, :meth:`until` raises its error."""
        self._tasks.append(asyncio.create_task(work))
        return self._tasks[-1]

    async def close(self) -> None:
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)

    async def until(self, reached: Callable[[], bool], timeout_s: float = math.inf) -> bool:
        """Wait for a condition. Return False if the time is over first.

        Raises:
            ProcessError: a process of the cluster has ended.
            RequestFailedError: a request in the background has failed.
        """
        end = time.monotonic() + timeout_s
        while not reached():
            self._check_alive()
            for task in self._tasks:
                if task.done() and not task.cancelled():
                    task.result()
            if time.monotonic() >= end:
                return False
            await asyncio.sleep(_CHECK_PAUSE_S)
        return True

    async def while_progressing(self, reached: Callable[[], bool], progress: Callable[[], int], stall_s: float) -> bool:
        """Wait for a condition, however long it takes. Return False if ``progress`` has not reached a new maximum for
        ``stall_s``. Raises like :meth:`until`."""
        while not reached():
            best = progress()
            if not await self.until(lambda: reached() or progress() > best, stall_s):  # noqa: B023
                return False
        return True

    async def hold(self, seconds: float) -> None:
        """Keep observing for this time."""
        await self.until(lambda: False, seconds)

    async def start_pods(self, pods: int, prefix: str = _PREFIX) -> ReadyPods:
        """Create Deployments whose names have this prefix, and count their running pods from now on."""
        counted = ReadyPods(pods, prefix)
        self.spawn(self._count_pods(counted, f"{PODS}?fieldSelector=status.phase%3DRunning"))
        await self.client.create(_DEPLOYMENTS.format("default"), deployments(pods, prefix))
        return counted

    async def start_applications(self, pods: int) -> ReadyPods:
        """Create Deployments in :data:`NAMESPACES`, which must exist. Each gets a Service, and those of the first
        namespace get a NetworkPolicy. The count also finds surplus pods that never run."""
        counted = ReadyPods(pods)
        self.spawn(self._count_pods(counted, "/api/v1/pods"))
        placed = list(zip(cycle(NAMESPACES), deployments(pods, _PREFIX)))
        for namespace, deployment in placed:
            named, selector = {"metadata": deployment["metadata"]}, deployment["spec"]["selector"]
            service = {"selector": selector["matchLabels"], "ports": [{"port": _PORT}]}
            await self.client.request("POST", _SERVICES.format(namespace), {**named, "spec": service})
            if namespace == NAMESPACES[0]:
                policy = {
                    "podSelector": selector,
                    "ingress": [{"from": [{"podSelector": {}}], "ports": [{"port": _PORT}]}],
                }
                await self.client.request("POST", _POLICIES.format(namespace), {**named, "spec": policy})
        for namespace, deployment in placed:
            await self.client.request("POST", _DEPLOYMENTS.format(namespace), deployment)
        return counted

    def node_changed(self, event: str, node: Mapping[str, Any]) -> None:
        """Record a watch event of a Node."""
        name = node["metadata"]["name"]
        if event != "DELETED" and is_ready(node):
            self.ready_nodes.add(name)
        elif name in self.ready_nodes:
            self.ready_nodes.remove(name)
            self.lost_nodes.add(name)

    async def follow_nodes(self) -> None:
        async for event, node in self.client.watch("/api/v1/nodes"):
            self.node_changed(event, node)

    async def time_gets(self) -> None:
        while True:
            self._get_began_s = began = time.perf_counter()
            await self.client.request("GET", "/api/v1/namespaces/default")
            self.gets_s.append(time.perf_counter() - began)
            self._get_began_s = None
            await asyncio.sleep(_GET_PAUSE_S)

    async def _count_pods(self, ready: ReadyPods, path: str) -> None:
        """Watch the pods themselves, because the status of a Deployment is late while the controllers are busy."""
        async for event, pod in self.client.watch(path):
            ready.record(event, pod)
            self.ready_pods = len(ready)


@asynccontextmanager
async def observed(front: ApiFront, *processes: str) -> AsyncIterator[ClusterObserver]:
    """Observe the cluster behind ``front``. ``processes`` must keep running meanwhile."""
    async with kube_client(front.urls, front.tls) as client:
        observer = ClusterObserver(client, lambda: front.peer.cluster.check_alive(processes))
        try:
            observer.spawn(observer.follow_nodes())
            yield observer
        finally:
            await observer.close()
