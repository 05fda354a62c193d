"""Measures how the capacity of Kubernetes' API grows with replicas that do not vote.

One machine has too few cores for five busy replicas. So a control group limits each replica to a fraction of a core,
which stands for a machine of its own.
"""

from __future__ import annotations

import asyncio
import os
import time
from collections.abc import AsyncIterator, Iterator
from contextlib import AsyncExitStack, ExitStack, asynccontextmanager, closing, contextmanager
from dataclasses import replace
from itertools import cycle, islice
from typing import Final

from chaos.cluster.cpu_groups import PREFIX, CpuGroup
from controlplane.client.members_client import MembersClient
from tools.bench import api
from tools.bench.apiserver import ApiFront, of_replicas, working
from tools.bench.context import PORTS_APART, BenchContext
from tools.bench.load import Sample
from tools.bench.peers import OURS, BenchCluster, started
from tools.bench.watch_readers import WatchReaders

__all__ = ["non_voting", "replicas_on_etcd"]

_PERCENT: Final = 20
_ADDED: Final = 2
#: Both clusters get the same clients. The numbers are multiples of three, five and six.
_READERS: Final = 300
_WATCHES: Final = 900
_WRITERS: Final = 3
#: The writers take these pods in turn, so that their patches do not conflict.
_NAMES: Final = tuple(f"pod-{number}" for number in range(20))
_PODS: Final = "/api/v1/namespaces/default/pods"
_POLL_S: Final = 0.02
#: The time limit for the events that are still on their way after the last change.
_CATCH_UP_S: Final = 60.0


async def non_voting(context: BenchContext) -> None:
    """Measure reads and watch events on three replicas, and on three replicas with two non-voting ones."""
    await _compare(context, _ADDED, on_etcd=False)


async def replicas_on_etcd(context: BenchContext) -> None:
    """Measure reads and watch events on six and on three replicas, each group with an etcd of its own."""
    await _compare(context, 3, on_etcd=True)


async def _compare(context: BenchContext, more: int, *, on_etcd: bool) -> None:
    if (why := CpuGroup.missing()) is not None:
        context.skipped = f"the replicas cannot be limited: {why}"
        return
    async with AsyncExitStack() as stack:
        loads = []
        for added, port_base in ((more, context.port_base), (0, context.port_base + PORTS_APART)):
            context.step(f"starting {3 + added} replicas")
            front = await stack.enter_async_context(_cluster(context, added, port_base, on_etcd))
            loads.append(load := _ReadLoad(front, context.settings.seconds, _WRITERS * (2 if on_etcd else 1)))
            stack.enter_context(closing(load.readers))
            await load.prepare()
        for load in context.turns(loads):
            replicas = len(load.front.endpoints)
            context.step(f"reads and watches: {replicas} replicas")
            with _limited(load.front.peer):
                rates = {
                    f"gets by {_READERS} clients": await load.read(),
                    f"events of {_WATCHES} watches": await load.watch(),
                }
            for what, rate in rates.items():
                context.figures.note(replicas > 3, what, rate, "/s", higher_is_better=True)


@asynccontextmanager
async def _cluster(context: BenchContext, added: int, port_base: int, on_etcd: bool) -> AsyncIterator[ApiFront]:
    """Start a cluster. Its endpoints are those that the Service ``kubernetes`` gives to pods."""
    flags = () if on_etcd else ("--non-voting",)  # the flag has no effect on the three replicas that vote
    async with started(
        OURS, context.folder / f"added-{added}", port_base, None, flags, tls=True, on_etcd=on_etcd
    ) as ours:
        front = of_replicas(ours)
        async with MembersClient(ours.clients, credentials=ours.cluster.credentials()) as members:
            for _ in range(added):
                replica = ours.cluster.add_replica()
                if not on_etcd:
                    await members.add(replica.peer, learner=True)
                ours.endpoints[replica.name] = replica.client
                await ours.restart(replica.name)
        await working(of_replicas(ours))
        while len(endpoints := await _service_endpoints(front)) < 3 + added:
            await asyncio.sleep(10 * _POLL_S)
        yield replace(front, endpoints=endpoints)


async def _service_endpoints(front: ApiFront) -> tuple[str, ...]:
    slices = (await front.read("/apis/discovery.k8s.io/v1/namespaces/default/endpointslices"))["items"]
    return tuple(f"{to['addresses'][0]}:{one['ports'][0]['port']}" for one in slices for to in one["endpoints"] or ())


@contextmanager
def _limited(ours: BenchCluster) -> Iterator[None]:
    with ExitStack() as stack:
        for name in ours.endpoints:
            pid = ours.pid(name)
            if pid is None:
                raise RuntimeError(f"{name} has ended: {ours.cluster.processes.log_tail(name)}")
            group = CpuGroup(f"{PREFIX}bench-{os.getpid()}-{name}")
            stack.callback(group.release)
            group.throttle([pid], _PERCENT)
        yield


class _ReadLoad:
    """The clients of one cluster. They read and watch a few pods."""

    def __init__(self, front: ApiFront, seconds: float, writers: int) -> None:
        self._writers = writers
        self.front = front
        self._seconds = seconds
        self._events = 0
        self._changes = api.patches("default", cycle(_NAMES))
        self._ended: list[str] = []
        self.readers = WatchReaders(self._count_events, self._ended.append)

    async def prepare(self) -> None:
        """Create the pods, and open their watches."""
        await self._send(len(_NAMES), api.creates("default", _NAMES))
        version = (await self.front.read(_PODS))["metadata"]["resourceVersion"]
        for endpoint in islice(cycle(self.front.endpoints), _WATCHES):
            await self.readers.open(endpoint, self.front.tls, f"{_PODS}?watch=1&resourceVersion={version}")

    def _count_events(self, events: int) -> None:
        self._events += events

    async def read(self) -> float:
        """Return the linearizable reads per second."""
        return (await self._send(_READERS, api.on_each("GET", "default", cycle(_NAMES)))).per_second

    async def watch(self) -> float:
        """Change the pods again and again. Return the events per second, until every watch has had every change."""
        self._events, began_s = 0, time.monotonic()
        changes = len((await self._send(self._writers, self._changes)).latencies_s)
        end_s = time.monotonic() + _CATCH_UP_S
        while self._events < changes * _WATCHES:
            if self._ended or time.monotonic() > end_s:
                raise RuntimeError(f"the watches got only {self._events:,} of {changes * _WATCHES:,} events")
            await asyncio.sleep(_POLL_S)
        return self._events / (time.monotonic() - began_s)

    async def _send(self, clients: int, requests: Iterator[api.Request]) -> Sample:
        sample = await api.closed_loop(self.front, clients, self._seconds, requests)
        if sample.errors:
            raise RuntimeError(f"{len(sample.errors)} requests failed, such as {sample.errors[0]}")
        return sample
