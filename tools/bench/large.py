"""Measures large clusters of KWOK nodes, on our control plane and on the stock one: how fast pods become ready, and how
many nodes each can keep."""

from __future__ import annotations

import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass
from typing import Final

from tools.bench import kwok
from tools.bench.apiserver import ApiFront
from tools.bench.context import BenchContext
from tools.bench.figures import percentile
from tools.bench.first_lists import note_lists
from tools.bench.observer import ClusterObserver, observed
from tools.bench.peers import OURS, PEER
from tools.bench.stock import control_plane, control_planes
from tools.bench.usage import ClusterUsage, usage_of

__all__ = ["NodeStep", "nodes", "pods"]

#: A number of nodes counts only if every GET is faster than this.
_GET_S: Final = 0.1
#: A run has failed if no pod becomes ready in this time.
_STALL_S: Final = 120.0
#: Time for the controllers to finish their work on new nodes.
_SETTLE_S: Final = 3.0
#: The nodes of a step must be ready after this time.
_JOIN_S: Final = 60.0
#: A run counts if this share of its pods became ready.
_NEARLY_ALL: Final = 0.99
#: The last hundredth of the pods gets this time for each further pod.
_STRAGGLERS_S: Final = 15.0
#: A step is observed for this time. It includes a heartbeat of every node.
_OBSERVED_S: Final = 15.0
#: Time for the rest of a step, and for stopping the cluster.
_AFTER_JOIN_S: Final = _SETTLE_S + _OBSERVED_S + 5.0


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
        return self.missing > 0 or self.oldest_heartbeat_s > kwok.LATE_S or self.get_p99_s >= _GET_S

    @property
    def kept(self) -> bool:
        """Whether all heartbeats and all GETs were in time."""
        return not self.overloaded and self.slowest_get_s < _GET_S


async def pods(context: BenchContext, *, on_etcd: bool = False) -> None:
    """Measure the time from the creation of Deployments until their pods are ready, and then lists of these pods. Each
    run has a new cluster.

    Raises:
        RuntimeError: the nodes or the pods do not become ready.
    """
    wanted, nodes = context.settings.pods, context.settings.pod_nodes
    what = f"{wanted:,} pods on {nodes:,} nodes"
    for kind in context.turns(_kinds(context)):
        context.step(f"{what}: {_name(kind)}")
        async with _simulated(context, kind, on_etcd=on_etcd) as (front, observer):
            if not await _join(observer, range(nodes), 2 * _JOIN_S):
                raise RuntimeError(f"{_name(kind)}: only {len(observer.ready_nodes):,} of {nodes:,} nodes are ready")
            await observer.hold(_SETTLE_S)
            before = usage_of(front.peer.cluster)
            await observer.start_pods(wanted)
            ready_s = await _last_ready_s(observer, wanted)
            after, ready = usage_of(front.peer.cluster, without=[kwok.PROCESS]), observer.ready_pods
            if ready < _NEARLY_ALL * wanted:
                raise RuntimeError(f"{_name(kind)}: only {ready:,} of {wanted:,} pods became ready")
            context.note(front.peer, f"{what}: pods ready", ready / (ready_s - before.at_s), "/s", more_is_better=True)
            per_pod_ms = 1000 * sum(after.spent_since(before).values()) / ready
            context.note(front.peer, "processor time of the control plane for each pod", per_pod_ms, "ms")
            context.note(front.peer, "memory of the control plane at the end", after.memory_bytes / 1e6, "MB")
            if not on_etcd:
                await note_lists(context, front)


async def _last_ready_s(observer: ClusterObserver, wanted: int) -> float:
    """Wait until all pods are ready, or no more become ready. Return the moment at which the last one did. A few may
    never do so, because KWOK repeats only some of its failed requests."""
    ready, last_s = 0, time.monotonic()

    def has_more() -> bool:
        return observer.ready_pods > ready

    while ready < wanted and await observer.until(
        has_more, _STRAGGLERS_S if ready >= _NEARLY_ALL * wanted else _STALL_S
    ):
        ready, last_s = observer.ready_pods, time.monotonic()
    return last_s


async def nodes(context: BenchContext) -> None:
    """Add nodes without pods in steps, until the control plane is overloaded. The result is the largest step at which
    all heartbeats and all GETs were in time."""
    kinds = _kinds(context)
    for turn, kind in enumerate(kinds):
        end_s = time.monotonic() + context.progress.limit_s() / (len(kinds) - turn)
        context.step(f"up to {context.settings.node_steps[-1]:,} KWOK nodes: {kind}")
        async with _simulated(context, kind) as (front, observer):
            observer.spawn(observer.time_gets())
            there, kept, finished = 0, 0, False
            try:
                for wanted in context.settings.node_steps:
                    join_s = min(_JOIN_S, end_s - time.monotonic() - _AFTER_JOIN_S)
                    if not await _join(observer, range(there, wanted), join_s) and join_s < _JOIN_S:
                        context.cautions[f"No time was left for {wanted:,} nodes on {_name(kind)}."] = None
                        break
                    step, usage = await _step(context, front, observer, wanted)
                    there, kept = wanted, wanted if step.kept else kept
                    context.say(f"{wanted:,} nodes: {usage if step.kept else f'{_trouble(step)}; {usage}'}")
                    finished = step.overloaded or wanted == context.settings.node_steps[-1]
                    if finished:
                        break
            finally:
                # A run that was cut short gives a lower bound. It would be unfair to compare with that of the peer.
                if finished or (there and kind == OURS):
                    context.note(
                        front.peer,
                        f"nodes with heartbeats in time and GETs below {_GET_S:g} s",
                        kept,
                        "nodes",
                        more_is_better=True,
                    )


async def _join(observer: ClusterObserver, new: range, timeout_s: float) -> bool:
    """Add nodes. Return whether all are ready in time."""
    adding = observer.spawn(kwok.add_nodes(observer.client, new))
    ready = await observer.until(lambda: len(observer.ready_nodes) == new.stop, timeout_s)
    adding.cancel()
    return ready


async def _step(context: BenchContext, front: ApiFront, observer: ClusterObserver, wanted: int) -> tuple[NodeStep, str]:
    """Observe the cluster. Also return a description of its memory and its busiest process."""
    await observer.hold(_SETTLE_S)
    observer.gets_s.clear()
    before = usage_of(front.peer.cluster)
    await observer.hold(_OBSERVED_S)
    gets_s = observer.all_gets_s()
    what = f"{wanted:,} KWOK nodes"
    usage = _note_usage(context, front, what, before)
    missing = wanted - len(observer.ready_nodes - observer.lost_nodes)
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
    return "stock" if kind == PEER else kind


def _kinds(context: BenchContext) -> list[str]:
    if context.kwok is None:
        context.skipped = "KWOK is missing; --kwok names it"
        return []
    return control_planes(context)


@asynccontextmanager
async def _simulated(
    context: BenchContext, kind: str, *, on_etcd: bool = False
) -> AsyncIterator[tuple[ApiFront, ClusterObserver]]:
    """Start a control plane with KWOK, and observe it. Both use one server. The yielded front has the others, which
    have not encoded any pod for a client yet."""
    async with control_plane(context, kind, on_etcd=on_etcd) as front:
        kwok.start_kwok(kwok.find_kwok(context.kwok), front, url := await front.follower_url())
        async with observed(front.only(url), *front.peer.cluster.processes.names()) as observer:
            yield front.without(url), observer
