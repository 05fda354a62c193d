"""The list of all cases, and the cases that put load on the etcd API of our store and of etcd in turn."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Mapping, Sequence
from functools import partial
from typing import Final

from controlplane.base.formats.wording import counted
from controlplane.qd.local_cluster import etcdctl
from tools.bench import checkperf, large, load
from tools.bench.address import address
from tools.bench.api import api
from tools.bench.apiserver import of_replicas, working
from tools.bench.context import BenchContext
from tools.bench.database_pause import database_pause
from tools.bench.envtest import envtest
from tools.bench.faults import cut_links, gaps
from tools.bench.figures import percentile
from tools.bench.growth import growth
from tools.bench.idle import idle, idle_disk_writes, idle_kubelets
from tools.bench.non_voting import non_voting, replicas_on_etcd
from tools.bench.overload.case import overload
from tools.bench.peers import OURS, PEER, BenchCluster, started
from tools.bench.restarts import restarts
from tools.bench.scale import large_cluster
from tools.bench.sizes import sizes
from tools.bench.volumes import volumes

__all__ = ["CASES", "WITHOUT_ETCD", "WITH_KUBERNETES", "WITH_KWOK", "WITH_RELEASE"]

_KEYS: Final = 10_000
_VALUE_BYTES: Final = 256
_WATCHERS: Final = 1_000
_WATCHED_RATE: Final = 20
#: Time for the work that follows the start of a cluster, such as the start of standby managers.
_SETTLE_S: Final = 6.0

_Stores = Sequence[BenchCluster]
_Case = Callable[[BenchContext], Awaitable[None]]


async def writes(context: BenchContext, stores: _Stores) -> None:
    """Measure writes of 256-byte values in closed loops of 1 and 500 clients."""
    for clients in (1, 500):
        what = f"writes, {counted(clients, 'client')}"
        for peer in context.turns(stores):
            context.step(f"{what}: {peer.kind}")
            await _closed(context, peer, what, clients, load.put_of(_KEYS, _VALUE_BYTES, seed=clients))


async def steady_writes(context: BenchContext, stores: _Stores) -> None:
    """Measure writes at fixed rates that both systems can serve. This gives the latency that a client sees when the
    system is not overloaded."""
    for clients, rate in ((1, 200), (64, 1_000), (500, 1_000)):
        what = f"open loop, {rate:,} writes/s by {counted(clients, 'client')}"
        for peer in context.turns(stores):
            context.step(f"{what}: {peer.kind}")
            before = peer.cpu_s()
            call = load.put_of(_KEYS, _VALUE_BYTES, seed=rate)
            sample = await load.open_loop(peer.clients, clients, rate, context.settings.seconds, call, seed=rate)
            context.note_sample(peer, what, sample, peer.cpu_s() - before)


async def reads(context: BenchContext, stores: _Stores) -> None:
    """Measure 64 clients that read random keys with values of 256 bytes."""
    what = "linearizable reads, 64 clients"
    for peer in stores:
        await load.fill(peer.clients, _KEYS, _VALUE_BYTES, prefix=b"bench/")
    for peer in context.turns(stores):
        context.step(f"{what}: {peer.kind}")
        await _closed(context, peer, what, 64, load.range_of(_KEYS, serializable=False, seed=1))


async def mixed(context: BenchContext, stores: _Stores) -> None:
    """Measure 64 clients with 80 % linearizable reads and 20 % writes."""
    what = "80 % reads and 20 % writes, 64 clients"
    for peer in context.turns(stores):
        context.step(f"{what}: {peer.kind}")
        await _closed(context, peer, what, 64, load.mixed(0.8, _KEYS, _VALUE_BYTES, seed=2))


async def _closed(context: BenchContext, peer: BenchCluster, what: str, clients: int, call: load.Call) -> None:
    endpoints, before = await peer.leader_first(), peer.cpu_s()
    sample = await load.closed_loop(endpoints, clients, context.settings.seconds, call)
    context.note_sample(peer, what, sample, peer.cpu_s() - before)


async def check_perf(context: BenchContext) -> None:
    """Run `etcdctl check perf --load=l`, etcd's own load generator with 500 clients, for one minute. Each run has a new
    cluster with TLS on all links. Ours also writes backups, as with `make cluster`."""
    for kind in context.turns(context.settings.sides):
        context.step(f"etcdctl check perf --load=l: {kind}")
        async with context.store(kind, tls=True) as peer:
            if kind != PEER:
                await working(of_replicas(peer))
            await asyncio.sleep(_SETTLE_S)
            found = await checkperf.check_perf([], "l", *etcdctl.flags(*peer.clients, tls=peer.cluster.pki.admin))
        context.note(peer, "writes", found.writes_per_s, "/s", more_is_better=True)
        context.note(peer, "slowest write", found.slowest_s * 1000, "ms")


async def fan_out(context: BenchContext, stores: _Stores) -> None:
    """Measure one writer at 20 writes per second with 1,000 watchers of its key."""
    what = "1 writer at 20/s, 1,000 watchers"
    for peer in context.turns(stores):
        context.step(f"{what}: {peer.kind}")
        number = max(10, int(context.settings.seconds * _WATCHED_RATE))
        sample = await load.watchers(peer.clients, _WATCHERS, number, _WATCHED_RATE)
        context.note(peer, f"{what}: events", sample.per_second, "/s", more_is_better=True)
        for share, label in ((0.5, "p50"), (0.99, "p99")):
            context.note(peer, f"{what}: {label} delay", percentile(sample.latencies_s, share) * 1000, "ms")
        context.check_generator(peer, what, sample)


async def keep_alives(context: BenchContext, stores: _Stores) -> None:
    """Measure 200 leases that are each renewed as soon as the last renewal was answered."""
    what = "lease keep-alives, 200 leases"
    for peer in context.turns(stores):
        context.step(f"{what}: {peer.kind}")
        sample = await load.keep_alives(peer.clients, 200, context.settings.seconds)
        context.note(peer, f"{what}: throughput", sample.per_second, "/s", more_is_better=True)
        context.note(peer, f"{what}: p99", percentile(sample.latencies_s, 0.99) * 1000, "ms")
        context.check_generator(peer, what, sample)


async def stalls(context: BenchContext) -> None:
    """Measure the longest stall of our event loop, which delays all requests and heartbeats. Meanwhile, 64 clients
    write, two clients repeatedly list 10,000 keys of 1 KB, and a snapshot is written every 2,000 entries. etcd has no
    comparable event loop."""
    context.step("longest stall of the loop under writes, long lists and snapshots: quarterdeck")
    args = ("--snapshot-entries", "2000")
    async with started(OURS, context.folder / "stalls", context.port_base, replica_args=args) as ours:
        await load.fill(ours.clients, 10_000, 1_000)
        before = await ours.loop_lag()
        seconds = context.settings.seconds
        written, listed = await asyncio.gather(
            load.closed_loop(ours.clients, 64, seconds, load.put_of(_KEYS, _VALUE_BYTES, seed=3)),
            load.closed_loop(ours.clients, 2, seconds, load.list_of(b"fill/")),
        )
        after = await ours.loop_lag()
        for sample in (written, listed):
            if sample.errors:
                raise RuntimeError(f"{len(sample.errors)} calls failed, such as {sample.errors[0]!r}")
    what = "writes, long lists and snapshots at once"
    context.note(ours, f"{what}: writes", written.per_second, "/s", more_is_better=True)
    context.note(ours, f"{what}: lists of 10,000 keys", listed.per_second, "/s", more_is_better=True)
    for name, lag in after.items():
        context.note(ours, f"{what}: longest stall of a replica's loop", lag.longest_since(before[name]) * 1000, "ms")


def _on_stores(measure: Callable[[BenchContext, _Stores], Awaitable[None]]) -> _Case:
    async def case(context: BenchContext) -> None:
        async with context.stores() as stores:
            await measure(context, stores)

    return case


CASES: Final[Mapping[str, _Case]] = {
    "gaps": _on_stores(gaps),
    "restarts": restarts,
    "address": address,
    "writes": _on_stores(writes),
    "steady": _on_stores(steady_writes),
    "reads": _on_stores(reads),
    "mixed": _on_stores(mixed),
    "check-perf": check_perf,
    "watch": _on_stores(fan_out),
    "leases": _on_stores(keep_alives),
    "api": api,
    "stalls": stalls,
    "cut-links": cut_links,
    "non-voting": non_voting,
    "idle": idle,
    "envtest": envtest,
    "volumes": volumes,
    "database-pause": database_pause,
    "pods": large.pods,
    "etcd-pods": partial(large.pods, on_etcd=True),
    "etcd-replicas": replicas_on_etcd,
    "scale": large_cluster,
    "overload": overload,
    "nodes": large.nodes,
    "kubelets": idle_kubelets,
    "disk-writes": idle_disk_writes,
    "growth": growth,
    "sizes": sizes,
}
WITHOUT_ETCD: Final = frozenset(
    {"address", "non-voting", "volumes", "database-pause", "stalls", "growth", "kubelets", "disk-writes", "scale"}
)
WITH_KUBERNETES: Final = frozenset({"api", "pods", "etcd-pods", "idle", "envtest", "nodes", "overload"})
WITH_KWOK: Final = frozenset({"pods", "etcd-pods", "nodes"})
#: The cases that can compare with an earlier release.
WITH_RELEASE: Final = frozenset(CASES) - {
    "address", "cut-links", "database-pause", "envtest", "etcd-pods", "etcd-replicas", "growth", "non-voting", "stalls",
    "scale", "volumes",
}  # fmt: skip
