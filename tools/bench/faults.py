"""Measures the write gap during faults of the leader, on our store and on the peer."""

from __future__ import annotations

import asyncio
import signal
from collections.abc import Mapping, Sequence
from functools import partial
from typing import Final

from controlplane.qd.local_cluster.faults.hosts import Hosts, missing
from tools.bench.context import BenchContext
from tools.bench.gap import longest_gap
from tools.bench.peers import OURS, PEER, BenchCluster, started

__all__ = ["cut_links", "gaps"]

_SIGNALS: Final[Mapping[str, signal.Signals]] = {"kill -9": signal.SIGKILL, "SIGSTOP": signal.SIGSTOP}
#: Pause between two trials on the same cluster.
_REST_S: Final = 0.5
_NETWORKS: Final = (30, 31)


async def gaps(context: BenchContext, stores: Sequence[BenchCluster]) -> None:
    """Measure the longest time without an acknowledged write during a fault of the leader. There are three writers, one
    for each member."""
    for fault in _SIGNALS:
        for peer in context.turns(stores, context.settings.trials):
            context.step(f"write gap, {fault}: {peer.kind}")
            _note(context, peer, fault, await _gap(peer, fault))


async def _gap(peer: BenchCluster, fault: str) -> float:
    """Inject one fault into the leader and repair it. Return the longest write gap."""
    leader = await peer.leader()
    try:
        gap = await longest_gap(peer.clients, lambda: peer.signal(leader, _SIGNALS[fault]))
    finally:
        peer.signal(leader, signal.SIGCONT)
    if fault == "SIGSTOP":
        await peer.serving(via=leader)
    else:
        await peer.kill(leader)
        await peer.restart(leader)
    await asyncio.sleep(_REST_S)
    return gap


async def cut_links(context: BenchContext) -> None:
    """Measure the same gap while the leader's links to the other members are cut: packets are lost and neither side
    gets an error. This needs root, because each member runs in its own network namespace."""
    if (why := missing()) is not None:
        raise RuntimeError(f"links cannot be cut here: {why}")
    folder, trials = context.folder / "cut", context.settings.trials
    with (
        Hosts(["r1", "r2", "r3"], network=_NETWORKS[0]) as our_hosts,
        Hosts(["etcd-1", "etcd-2", "etcd-3"], network=_NETWORKS[1]) as theirs,
    ):
        async with (
            started(OURS, folder, context.port_base, our_hosts) as ours,
            started(PEER, folder, context.port_base, theirs) as peer,
        ):
            for cluster, hosts in context.turns(((ours, our_hosts), (peer, theirs)), trials):
                context.step(f"write gap, leader's links cut: {cluster.kind}")
                leader = await cluster.leader()
                gap = await longest_gap(cluster.clients, partial(hosts.isolate, leader))
                hosts.heal()
                await cluster.serving(via=leader)
                await asyncio.sleep(_REST_S)
                _note(context, cluster, "cut links", gap)


def _note(context: BenchContext, peer: BenchCluster, fault: str, gap_s: float) -> None:
    context.note(peer, f"longest write gap, {fault} of the leader", gap_s, "s")
