"""Measures large clusters of KWOK nodes, on our control plane and on the stock one: how fast pods become ready, and how
many nodes each can keep."""

from __future__ import annotations

import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass
from typing import Final

from chaos.bench import kwok
from chaos.bench.apiserver import ApiFront
from chaos.bench.context import BenchContext
from chaos.bench.figures import percentile
from chaos.bench.goals import GET_S, NODES_KEPT, pods_figure
from chaos.bench.observer import ClusterObserver, observed
from chaos.bench.peers import OURS
from chaos.bench.stock import control_plane, control_planes
from chaos.bench.usage import ClusterUsage, usage_of
from controlplane.base.errors import ConfigError

__all__ = ["NodeStep", "nodes", "pods"]

#: Time for the controllers to finish their work on new nodes.
_SETTLE_S: Final = 3.0
#: The nodes of a step must be ready after this time.
_JOIN_S: Final = 60.0
#: A step is observed for this time. It includes a heartbeat of every node.
_OBSERVED_S: Final = 15.0


@dataclass(frozen=True, slots=True)
class NodeStep:
    """The observations at one number of nodes. ``missing`` counts the nodes that were not ready all the time."""

    missing: int
    oldest_heartbeat_s: float
    get_p99_s: float
    slowest_get_s: float

    @property
    def overloaded(self) -> bool:
        """Whether a larger step is pointless. A single slow GET does not show that."""
        return self.missing > 0 or self.oldest_heartbeat_s > kwok.LATE_S or self.get_p99_s >= GET_S

    @property
    def kept(self) -> bool:
        """Whether all heartbeats and all GETs were in time."""
        return not self.overloaded and self.slowest_get_s < GET_S


async def pods(context: BenchContext) -> None:
    """Measure the time from the creation of Deployments until all their pods are ready, and GETs meanwhile."""
    settings = context.settings
    for kind in _kinds(context, "pods"):
        context.step(f"{settings.pods:,} pods on {settings.pod_nodes:,} KWOK nodes: {kind}")
        async with _simulated(context, kind) as (front, observer):
            await kwok.add_nodes(observer.client, range(settings.pod_nodes))
            await observer.until(lambda: len(observer.ready_nodes) == settings.pod_nodes)
            await observer.hold(_SETTLE_S)
            observer.gets_s.clear()
            before, began_s = usage_of(front.peer.cluster), time.monotonic()
            await observer.start_pods(settings.pods)
            await observer.until(lambda: observer.ready_pods >= settings.pods)
            rate = settings.pods / (time.monotonic() - began_s)
            what, peer = pods_figure(settings), front.peer
            context.note(peer, f"{what}: ready", rate, "/s", more_is_better=True)
            context.note(peer, f"{what}: slowest GET", max(observer.gets_s), "s")
            context.note(peer, f"{what}: p99 of GETs", percentile(observer.gets_s, 0.99), "s")
            context.note(peer, f"{what}: nodes lost", len(observer.lost_nodes), "nodes")
            context.remarks[f"{what}, {_name(kind)}"] = _note_usage(context, front, what, before)


async def nodes(context: BenchContext) -> None:
    """Add nodes without pods in steps, until the control plane is overloaded. The result is the largest step at which
    all heartbeats and all GETs were in time."""
    for kind in _kinds(context, "nodes"):
        context.step(f"up to {context.settings.node_steps[-1]:,} KWOK nodes: {kind}")
        async with _simulated(context, kind) as (front, observer):
            there, kept, remarks = 0, 0, {}
            try:
                for wanted in context.settings.node_steps:
                    step, usage = await _step(context, front, observer, range(there, wanted))
                    there, kept = wanted, wanted if step.kept else kept
                    remarks[wanted] = usage if step.kept else f"{_trouble(step)}; {usage}"
                    context.say(f"{wanted:,} nodes: {remarks[wanted]}")
                    if step.overloaded:
                        break
            finally:  # the finished steps count even if the time limit ends the case
                if remarks:
                    context.note(front.peer, NODES_KEPT, kept, "nodes", more_is_better=True)
                for number in [number for number in remarks if number >= kept][:2]:
                    context.remarks[f"{number:,} KWOK nodes, {_name(kind)}"] = remarks[number]


async def _step(context: BenchContext, front: ApiFront, observer: ClusterObserver, new: range) -> tuple[NodeStep, str]:
    """Add nodes and observe the cluster. Also return a description of its memory and its busiest process."""
    adding = observer.spawn(kwok.add_nodes(observer.client, new))
    await observer.until(lambda: len(observer.ready_nodes) == new.stop, _JOIN_S)
    adding.cancel()
    await observer.hold(_SETTLE_S)
    observer.gets_s.clear()
    before = usage_of(front.peer.cluster)
    await observer.hold(_OBSERVED_S)
    gets_s = list(observer.gets_s) or [_OBSERVED_S]
    what = f"{new.stop:,} KWOK nodes"
    usage = _note_usage(context, front, what, before)
    missing = new.stop - len(observer.ready_nodes - observer.lost_nodes)
    step = NodeStep(missing, await kwok.oldest_heartbeat_s(observer.client), percentile(gets_s, 0.99), max(gets_s))
    context.note(front.peer, f"{what}: oldest heartbeat", step.oldest_heartbeat_s, "s")
    context.note(front.peer, f"{what}: p99 of GETs", step.get_p99_s, "s")
    context.note(front.peer, f"{what}: slowest GET", step.slowest_get_s, "s")
    return step, usage


def _trouble(step: NodeStep) -> str:
    if step.missing:
        return f"{step.missing:,} nodes not ready"
    if step.oldest_heartbeat_s > kwok.LATE_S:
        return f"a heartbeat is {step.oldest_heartbeat_s:.0f} s old"
    return f"a GET took {step.slowest_get_s:.2f} s"


def _note_usage(context: BenchContext, front: ApiFront, what: str, before: ClusterUsage) -> str:
    """Record the memory and the processor use of the control plane, and describe them."""
    usage = usage_of(front.peer.cluster, without=[kwok.PROCESS])
    cores = usage.cores_since(before)
    busiest = max(cores, key=lambda name: cores[name])
    context.note(front.peer, f"{what}: memory", usage.memory_bytes / 1e6, "MB")
    context.note(front.peer, f"{what}: processor use", 100 * sum(cores.values()), "% of a core")
    return f"{usage.memory_bytes / 1e6:,.0f} MB, {sum(cores.values()):.0%} of a core ({busiest} {cores[busiest]:.0%})"


def _name(kind: str) -> str:
    return kind if kind == OURS else "stock"


def _kinds(context: BenchContext, case: str) -> list[str]:
    try:
        kwok.find_kwok(context.kwok)
    except ConfigError as error:
        context.skipped[case] = f"{error}, and --kwok names it"
        return []
    return control_planes(context, case)


@asynccontextmanager
async def _simulated(context: BenchContext, kind: str) -> AsyncIterator[tuple[ApiFront, ClusterObserver]]:
    """Start a control plane with KWOK, and observe it."""
    async with control_plane(context, kind) as front:
        kwok.start_kwok(kwok.find_kwok(context.kwok), front, await front.follower_url())
        async with observed(front, *front.peer.cluster.processes.names()) as observer:
            yield front, observer
