"""Measures the processor use of an idle cluster: that of `make cluster` with its nodes and example pods, and the stock
control plane without any nodes. Other cases measure many idle kubelets, and the writes of idle machines."""

from __future__ import annotations

import asyncio
import os
import signal
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Final

from controlplane.cli.examples import examples_folder
from controlplane.local import native, programs
from controlplane.local.cluster import FOLDER, LocalCluster
from controlplane.local.hosts import missing
from tools.bench import kwok
from tools.bench.agents import PROCESS
from tools.bench.context import BenchContext
from tools.bench.disk_writes import bytes_a_day
from tools.bench.kubelets import start_kubelets
from tools.bench.observer import observed
from tools.bench.peers import OURS, PEER, RELEASE
from tools.bench.stock import control_plane, control_planes
from tools.bench.usage import usage_of

__all__ = ["idle", "idle_disk_writes", "idle_kubelets"]

#: Time for the work that follows the start of a cluster.
_SETTLE_S: Final = 10.0
_OBSERVED_S: Final = 15.0
#: The same after kubelets have joined. Each kubelet renews its Lease twice in the observed time.
_KUBELETS_SETTLE_S, _KUBELETS_OBSERVED_S = 5.0, 20.0
_JOIN_S: Final = 120.0
_REPOSITORY: Final = Path(__file__).parents[2]
_FIRST_NETWORK: Final = 32


async def idle(context: BenchContext) -> None:
    """Measure all processes of each cluster, while no client uses it."""
    for kind in context.turns(control_planes(context)):
        context.step(f"idle cluster: {kind}")
        if kind != PEER:
            async with _as_make_cluster(context, kind) as cluster:
                await _observe(context, kind, cluster)
        else:
            async with control_plane(context, kind) as front:
                await _observe(context, kind, front.peer.cluster)


async def _observe(context: BenchContext, kind: str, cluster: LocalCluster) -> None:
    await asyncio.sleep(_SETTLE_S)
    before = usage_of(cluster)
    await asyncio.sleep(_OBSERVED_S)
    cluster.check_alive(cluster.processes.names())
    after = usage_of(cluster)
    cores = after.cores_since(before)
    figures = [
        ("processor use", 100 * sum(cores.values()), "% of a core"),
        ("memory", after.memory_bytes / 1e6, "MB"),
    ]
    for name, value, unit in figures:
        context.note_side(kind, name, value, unit)


async def idle_kubelets(context: BenchContext) -> None:
    """Measure the processor use of replicas and managers, while simulated kubelets only renew their Leases.

    Raises:
        RuntimeError: nodes are not ready, or their renewals are late. A side that does less work would look better.
    """
    nodes = context.settings.kubelets
    what = f"{nodes:,} idle kubelets"
    for kind in context.turns(context.settings.own_sides):
        context.step(f"{what}: {kind}")
        async with control_plane(context, kind) as front, observed(front, PROCESS, *front.peer.endpoints) as observer:
            start_kubelets(front.peer, nodes)
            await observer.until(lambda: len(observer.ready_nodes) == nodes, _JOIN_S)
            await observer.hold(_KUBELETS_SETTLE_S)
            before = usage_of(front.peer.cluster)
            await observer.hold(_KUBELETS_OBSERVED_S)
            cores = usage_of(front.peer.cluster, without=[PROCESS]).cores_since(before)
            if (ready := len(observer.ready_nodes - observer.lost_nodes)) < nodes:
                raise RuntimeError(f"{kind}: only {ready:,} of {nodes:,} nodes were ready all the time")
            if (age_s := await kwok.oldest_heartbeat_s(observer.client)) > kwok.LATE_S:
                raise RuntimeError(f"{kind}: a node has not renewed its Lease for {age_s:.0f} s")
            replicas = sum(cores.pop(name) for name in front.peer.endpoints)
        context.note_side(kind, f"{what}: processor use of the replicas", 100 * replicas, "% of a core")
        context.note_side(kind, f"{what}: processor use of the managers", 100 * sum(cores.values()), "% of a core")


async def idle_disk_writes(context: BenchContext) -> None:
    """Measure the bytes that an idle machine writes to its device. They hardly depend on the load of the processors, so
    all sides run at the same time, and only once. This needs root."""
    if (why := missing()) is not None:
        raise RuntimeError(f"machines cannot be simulated here: {why}")
    sources = {OURS: native.COPY if programs.compiled() else _REPOSITORY}
    if context.release is not None:
        sources[RELEASE] = context.release.sources
    context.step(f"writes of idle machines: {' and '.join(sources)}")
    async with asyncio.TaskGroup() as tasks:
        for network, (kind, source) in enumerate(sources.items(), _FIRST_NETWORK):
            tasks.create_task(_note_disk_writes(context, kind, source, network))


async def _note_disk_writes(context: BenchContext, kind: str, source: Path, network: int) -> None:
    """Measure in another process, which can be interrupted at once, and then removes its machines."""
    (folder := context.folder / f"disks-{kind}").mkdir()
    arguments = map(str, (folder, source, network, context.settings.disk_observed_s))
    child = await asyncio.create_subprocess_exec(
        sys.executable, "-m", __name__, *arguments, cwd=_REPOSITORY, stdout=asyncio.subprocess.PIPE,
        start_new_session=True,
    )  # fmt: skip
    try:
        said, _ = await child.communicate()
    finally:
        if child.returncode is None:
            child.send_signal(signal.SIGINT)
            await child.wait()
    if child.returncode:
        raise RuntimeError(f"{kind}: the measurement ended with exit code {child.returncode}; its error is above")
    context.note_side(kind, "writes of an idle machine to its device", float(said.split()[-1]) / 1e9, "GB a day")


@asynccontextmanager
async def _as_make_cluster(context: BenchContext, kind: str) -> AsyncIterator[LocalCluster]:
    """Run the command of `make cluster` in the benchmark's folder, and delete the cluster at the end."""
    root = context.folder / "idle" / FOLDER
    environment = {**os.environ, "QD_FOLDER": str(root), "QD_ENDPOINTS": ""}
    release = None if kind == OURS else context.release
    if release is not None:
        environment |= {"PYTHONPATH": "", "QD_NATIVE": "on" if release.is_compiled else "off"}
    command = await asyncio.create_subprocess_exec(
        release.python if release else sys.executable, "-c", "from controlplane.cli.main import main; main()",
        "local", "up", "--port-base", str(context.port_base), "--apply", str(examples_folder() / "web.yaml"),
        env=environment, cwd=release.root if release else None,
        stdin=asyncio.subprocess.DEVNULL, stdout=asyncio.subprocess.DEVNULL, stderr=asyncio.subprocess.PIPE,
    )  # fmt: skip
    try:
        _, said = await command.communicate()
        if command.returncode:
            raise RuntimeError(f"qd local up ended with exit code {command.returncode}: {said.decode()[-500:]}")
        yield LocalCluster.open(root)
    finally:
        if command.returncode is None:
            command.terminate()
            await command.wait()
        if LocalCluster.exists(root):
            cluster = LocalCluster.open(root)
            await asyncio.to_thread(cluster.down)
            cluster.destroy()


if __name__ == "__main__":
    print(bytes_a_day(Path(sys.argv[1]), Path(sys.argv[2]), network=int(sys.argv[3]), observed_s=float(sys.argv[4])))
