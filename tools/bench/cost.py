"""``python -m tools.bench.cost``: measure the processor time for each acknowledged write.

The program starts a new cluster with three members, and clients write to it. The result is the processor time of the
members' processes in that time (user and system time of all threads). Other programs on the machine change the number
of writes per second, but they hardly change this result: they affect it only through caches and the size of batches.
Repeat the measurement, and use the median.

The load is our own closed loop, or `etcdctl check perf`. Its Go clients cost a server more time, because they have
three connections each, a different deadline in every call, and a ping after every answer.
"""

from __future__ import annotations

import argparse
import asyncio
import dataclasses
import json
import os
import statistics
import sys
import tempfile
from collections.abc import Sequence
from pathlib import Path

import psutil

from controlplane.pb.etcd import rpc_pb2
from tools.bench.checkperf import check_perf
from tools.bench.load import closed_loop, put_of
from tools.bench.peers import OURS, PEER, BenchCluster, started
from tools.harness.cluster import STATUS
from tools.harness.h2client import connect

__all__ = ["Cost", "main", "measure"]

_KEYS = 10_000
_VALUE_BYTES = 1_024
_WARM_UP_S = 3.0


@dataclasses.dataclass(frozen=True, slots=True)
class Cost:
    """The result of one cost measurement.

    Attributes:
        by_member_us: processor time for each acknowledged write, for each member, the leader first.
        spread_ms: 99th percentile of the latencies with our own load, and their standard deviation with `check perf`.
        machine_load: load average of the machine at the start.
    """

    kind: str
    load: str
    writes: int
    writes_per_s: float
    spread_ms: float
    slowest_ms: float
    cpu_us: float
    by_member_us: tuple[float, ...]
    machine_load: float


@dataclasses.dataclass(frozen=True, slots=True)
class _Figures:
    writes_per_s: float
    spread_ms: float
    slowest_ms: float


async def measure(kind: str, port_base: int, load: str, seconds: float, *, tls: bool = False) -> Cost:
    """Start a cluster, warm it up, apply the load, and stop the cluster. ``load`` is a number of clients, or a workload
    of `check perf`, which takes 60 s."""
    with tempfile.TemporaryDirectory(prefix="cost-") as folder:
        async with started(kind, Path(folder), port_base, tls=tls) as peer:
            return await _loaded(peer, load, seconds)


async def _loaded(peer: BenchCluster, load: str, seconds: float) -> Cost:
    await _closed(peer, 100, _WARM_UP_S)
    machine_load = os.getloadavg()[0]
    leader = await peer.leader()
    names = [leader, *(name for name in peer.endpoints if name != leader)]
    first = await _revision(peer)
    before = [_cpu_s(peer, name) for name in names]
    figures = await (_closed(peer, int(load), seconds) if load.isdigit() else _check_perf(peer, load))
    spent = [_cpu_s(peer, name) - at for name, at in zip(names, before, strict=True)]
    writes = await _revision(peer) - first
    return Cost(
        kind=peer.kind,
        load=load,
        writes=writes,
        **dataclasses.asdict(figures),
        cpu_us=round(1e6 * sum(spent) / writes, 1),
        by_member_us=tuple(round(1e6 * s / writes, 1) for s in spent),
        machine_load=round(machine_load, 1),
    )


async def _closed(peer: BenchCluster, clients: int, seconds: float) -> _Figures:
    call = put_of(_KEYS, _VALUE_BYTES, seed=1)
    sample = await closed_loop(peer.clients, clients, seconds, call, peer.client_tls())
    if sample.errors:
        raise RuntimeError(f"{peer.kind}: {len(sample.errors)} calls failed, the first with: {sample.errors[0]}")
    p99 = statistics.quantiles(sample.latencies_s, n=100)[98]
    return _Figures(round(sample.per_second, 1), round(1000 * p99, 1), round(1000 * max(sample.latencies_s), 1))


async def _check_perf(peer: BenchCluster, load: str) -> _Figures:
    arguments: list[str] = []
    if peer.cluster.spec.tls:
        files = peer.cluster.pki.admin
        arguments = ["--cacert", str(files.ca), "--cert", str(files.cert), "--key", str(files.key)]
    found = await check_perf(peer.clients, load, *arguments)
    return _Figures(found.writes_per_s, round(1000 * found.deviation_s, 1), round(1000 * found.slowest_s, 1))


async def _revision(peer: BenchCluster) -> int:
    client = await connect(peer.endpoints[await peer.leader()], peer.client_tls())
    try:
        return rpc_pb2.StatusResponse.FromString(await client.unary(STATUS, b"")).header.revision
    finally:
        client.close()


def _cpu_s(peer: BenchCluster, name: str) -> float:
    pid = peer.pid(name)
    if pid is None:
        raise RuntimeError(f"{name} is not running")
    times = psutil.Process(pid).cpu_times()
    return float(times.user + times.system)


def main(argv: Sequence[str] | None = None) -> int:
    """Print a line of JSON for each measurement, and then the medians. The exit code is 0."""
    parser = argparse.ArgumentParser(prog="python -m tools.bench.cost", description=__doc__)
    parser.add_argument(
        "--load", default="500", help="number of clients of our own load, or s, m, l, xl for etcdctl check perf"
    )
    parser.add_argument("--seconds", type=float, default=15.0, help="duration of our own load")
    parser.add_argument(
        "--repeat", type=int, default=1, help="number of measurements of each kind; the systems take turns"
    )
    parser.add_argument("--etcd", action="store_true", help="also measure a three-member etcd")
    parser.add_argument("--tls", action="store_true", help="use TLS on all links of our cluster")
    parser.add_argument("--port-base", type=int, default=23_000, help="first port to use")
    options = parser.parse_args(argv)
    kinds = (OURS, PEER) if options.etcd else (OURS,)
    found: dict[str, list[Cost]] = {kind: [] for kind in kinds}
    for _ in range(options.repeat):
        for kind in kinds:
            tls = options.tls and kind == OURS
            cost = asyncio.run(measure(kind, options.port_base, options.load, options.seconds, tls=tls))
            found[kind].append(cost)
            _say(dataclasses.asdict(cost))
    for kind, costs in found.items():
        names = ("writes_per_s", "spread_ms", "slowest_ms", "cpu_us")
        _say({"median_of": kind} | {name: statistics.median(getattr(cost, name) for cost in costs) for name in names})
    return 0


def _say(line: dict[str, object]) -> None:
    sys.stdout.write(json.dumps(line) + "\n")
    sys.stdout.flush()


if __name__ == "__main__":
    sys.exit(main())
