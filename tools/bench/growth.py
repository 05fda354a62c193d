"""Measures how our costs grow with the number of objects, watches, nodes, events and namespaces.

Each of them grows in a new cluster, from its usual number to three and ten times that. The figures are memory and
processor time of all replicas and managers, without what the empty cluster uses when idle. So they are meaningful on a
busy machine, too.
"""

from __future__ import annotations

import asyncio
import json
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Iterator, Mapping
from contextlib import AsyncExitStack, asynccontextmanager
from itertools import repeat
from typing import Final

from chaos.flood.kube import kube_client
from tools.bench import agents, api
from tools.bench.apiserver import ApiFront, of_replicas, working
from tools.bench.context import BenchContext
from tools.bench.observer import PODS, ClusterObserver
from tools.bench.peers import OURS, started
from tools.bench.usage import ClusterUsage, usage_of

__all__ = ["growth"]

_FACTORS: Final = (1, 3, 10)
_IDLE_S: Final = 3.0
_RESTING_CORES: Final = 0.015
_CLIENTS: Final = 10
_JOIN_MAX_S: Final = 120.0
_LOAD_MAX_S: Final = 300.0
#: Numbers of cheap and of expensive requests in a measurement.
_MANY: Final = 300
_FEW: Final = 10
_EVENTS: Final = "/api/v1/namespaces/default/events"
_JSON: Final = "Content-Type: application/json\r\n"


class _Meter:
    """Measures one cluster. ``size`` is the beginning of the names of the figures."""

    def __init__(self, context: BenchContext, front: ApiFront) -> None:
        self.front = front
        self.size = ""
        #: Watches that stay open until the cluster ends.
        self.open = AsyncExitStack()
        self.idle_cores = 0.0
        self._context = context

    def usage(self) -> ClusterUsage:
        cluster = self.front.peer.cluster
        return usage_of(cluster, without=set(cluster.processes.names()) - set(cluster.names))

    def note(self, what: str, value: float, unit: str) -> None:
        self._context.note(self.front.peer, f"{self.size}: {what}", value, unit)

    async def idle(self) -> float:
        """Return the share of a core that the cluster uses without requests."""
        before = self.usage()
        await asyncio.sleep(_IDLE_S)
        return sum(self.usage().cores_since(before).values())

    async def calm(self) -> None:
        """Wait until every replica has started its manager, and the managers rest. Then measure the idle cluster."""
        while True:
            before = self.usage()
            await asyncio.sleep(1)
            cores = self.usage().cores_since(before)
            managers = [share for name, share in cores.items() if name not in self.front.peer.endpoints]
            if len(managers) == len(self.front.endpoints) and sum(managers) <= _RESTING_CORES:
                break
        self.idle_cores = await self.idle()

    def spent_ms(self, before: ClusterUsage) -> float:
        """Return the processor time since an earlier moment, without that of an idle cluster."""
        now = self.usage()
        return 1000 * (sum(now.spent_since(before).values()) - self.idle_cores * (now.at_s - before.at_s))

    @asynccontextmanager
    async def cost(self, what: str, operations: int) -> AsyncIterator[None]:
        """Record the processor time for each of the operations inside this context."""
        before = self.usage()
        yield
        self.note(what, self.spent_ms(before) / operations, "ms")

    @asynccontextmanager
    async def adding(self, what: str, new: range) -> AsyncIterator[None]:
        """Record the processor time and the memory for each of the items that are added inside this context."""
        before = self.usage()
        async with self.cost(what, len(new)):
            yield
        self.note("memory for each", (self.usage().memory_bytes - before.memory_bytes) / 1000 / len(new), "KB")

    async def send(self, requests: Iterable[api.Request], clients: int = _CLIENTS) -> None:
        """Send requests. Raises RuntimeError if one fails."""
        sample = await api.closed_loop(self.front, clients, _LOAD_MAX_S, iter(requests))
        if sample.errors:
            raise RuntimeError(f"{self.size}: {sample.errors[0]}")

    async def requests(self, what: str, requests: Iterable[api.Request], clients: int = _CLIENTS) -> None:
        """Record the processor time for each of these requests."""
        prepared = list(requests)
        async with self.cost(what, len(prepared)):
            await self.send(prepared, clients)

    async def lists(self, what: str, path: str) -> None:
        """Record the processor time of a list, after every replica has filled its caches."""
        await self.send(repeat(("GET", path, b"", ""), 3), 3)
        await self.requests(what, repeat(("GET", path, b"", ""), _FEW), 1)


async def _objects(meter: _Meter, new: range) -> None:
    async with meter.adding("create", new):
        await meter.send(api.creates("default", _names(new)))
    await meter.requests("get", api.on_each("GET", "default", _names(number % new.stop for number in range(_MANY))))
    await meter.lists("list of all", PODS)
    await meter.lists("list by a label that none has", f"{PODS}?labelSelector=app%3Dnone")


async def _watches(meter: _Meter, new: range) -> None:
    front, name = meter.front, f"pod-{new.stop}"
    if not new.start:
        await meter.send([api.namespace("watched")])
    await meter.send(api.creates("default", [name]))
    async with meter.adding("open", new):
        paths = [f"{PODS}?watch=1&labelSelector=app%3D{name}" for name in _names(new)]
        await meter.open.enter_async_context(api.watching(front, paths))
    await meter.requests("patch that none of them selects", api.patches("default", repeat(name, _MANY // 3)), 1)
    before = meter.usage()
    sample = await api.watched(front, name, _IDLE_S, new.stop)
    meter.note("event for each of as many, with opening them", meter.spent_ms(before) / len(sample.latencies_s), "ms")


async def _nodes(meter: _Meter, new: range) -> None:
    front, empty_cores = meter.front, meter.idle_cores
    async with kube_client(front.urls, front.tls) as client:
        observer = ClusterObserver(client, lambda: front.peer.cluster.check_alive(list(front.peer.endpoints)))
        try:
            observer.spawn(observer.follow_nodes())
            await observer.until(lambda: len(observer.ready_nodes) == new.start)
            async with meter.adding("join, with the heartbeats meanwhile", new):
                agents.start_agents(front.peer, new, f"{agents.PROCESS}-{new.start}")
                if not await observer.until(lambda: len(observer.ready_nodes) == new.stop, _JOIN_MAX_S):
                    raise RuntimeError(f"{len(observer.ready_nodes):,} of {new.stop:,} agents joined in time")
            meter.idle_cores = await meter.idle()
            meter.note("a second of heartbeats of one", 1000 * (meter.idle_cores - empty_cores) / new.stop, "ms")
            async with meter.cost("start of a pod", _MANY):
                await observer.start_pods(_MANY, f"at-{new.stop}")
                await observer.until(lambda: observer.ready_pods >= _MANY)
        finally:
            meter.idle_cores = empty_cores
            await observer.close()


async def _events(meter: _Meter, new: range) -> None:
    def create(name: str) -> api.Request:
        about = {"kind": "Pod", "namespace": "default", "name": name}
        event = {"metadata": {"name": name}, "involvedObject": about, "reason": "Started", "message": "Started main"}
        return "POST", _EVENTS, json.dumps({"apiVersion": "v1", "kind": "Event", **event}).encode(), _JSON

    async with meter.adding("create", new):
        await meter.send(map(create, _names(new)))
    await meter.lists("list of those of one object", f"{_EVENTS}?fieldSelector=involvedObject.name%3Dn-0")


async def _namespaces(meter: _Meter, new: range) -> None:
    names = list(_names(new))
    async with kube_client(meter.front.urls, meter.front.tls) as client:
        async with meter.adding("create, with its account", new):
            await meter.send(map(api.namespace, names))
            await working(meter.front, names[-1])
        await meter.lists("list of all", "/api/v1/namespaces")
        await meter.lists("list of the accounts of one", "/api/v1/namespaces/default/serviceaccounts")
        doomed = names[:_FEW]
        async with meter.cost("delete", len(doomed)):
            await meter.send(("DELETE", f"/api/v1/namespaces/{name}", b"", "") for name in doomed)
            while (await client.get("/api/v1/namespaces", fieldSelector="status.phase=Terminating"))["items"]:
                await asyncio.sleep(0.5)


def _names(numbers: Iterable[int]) -> Iterator[str]:
    return (f"n-{number}" for number in numbers)


#: The name of what grows -> its usual number, and the function that adds to it and measures.
_DIMENSIONS: Final[Mapping[str, tuple[int, Callable[[_Meter, range], Awaitable[None]]]]] = {
    "objects": (1_000, _objects),
    "watches": (100, _watches),
    "events": (1_000, _events),
    "namespaces": (100, _namespaces),
    "nodes": (100, _nodes),
}


async def growth(context: BenchContext) -> None:
    """Measure the cost of operations at each size, and the memory that each added item needs."""
    for name, (usual, grow) in _DIMENSIONS.items():
        sizes = [max(1, round(usual * context.settings.growth)) * factor for factor in _FACTORS]
        context.step(f"growth up to {sizes[-1]:,} {name}: {OURS}")
        room = agents.room_for(sizes[-1]) if name == "nodes" else ()
        async with started(OURS, context.folder / "growth", context.port_base, None, room, tls=True) as ours:
            meter = _Meter(context, of_replicas(ours))
            await working(meter.front)
            await meter.calm()
            async with meter.open:
                for there, size in zip((0, *sizes), sizes, strict=False):
                    meter.size = f"growth, {size:,} {name}"
                    await grow(meter, range(there, size))
