"""The cases that measure idle clusters: three machines, many kubelets, and the writes of machines to their disks."""

from __future__ import annotations

import asyncio
import signal
import sys
from pathlib import Path
from typing import Final

from controlplane.local import native
from controlplane.local.environment import compiled
from controlplane.qd.local_cluster import containerd
from controlplane.qd.local_cluster.faults.hosts import missing
from tools.bench import kwok
from tools.bench.agents import PROCESS
from tools.bench.context import BenchContext
from tools.bench.disk_writes import bytes_a_day
from tools.bench.go_programs import CONTROL_PLANE, NODE_PROGRAMS
from tools.bench.kubelets import start_kubelets
from tools.bench.observer import observed
from tools.bench.peers import OURS, PEER, RELEASE
from tools.bench.stock import control_plane
from tools.bench.usage import usage_of

__all__ = ["idle", "idle_disk_writes", "idle_kubelets"]

#: Each kubelet renews its Lease twice in the observed time.
_KUBELETS_SETTLE_S, _KUBELETS_OBSERVED_S = 5.0, 20.0
_JOIN_S: Final = 120.0
_REPOSITORY: Final = Path(__file__).parents[2]
_FIRST_NETWORK: Final = 32


async def idle(context: BenchContext) -> None:
    """Measure all processes of three machines with the same pods, while no client uses them. This needs root."""
    if (why := containerd.missing()) is not None:
        context.skipped = why
        return
    folders = _sources(context)
    if PEER in context.settings.sides:
        stock, names = Path(context.kube_apiserver or "").parent, (*CONTROL_PLANE, *NODE_PROGRAMS)
        if absent := [name for name in names if not (stock / name).is_file()]:
            context.skipped = f"the stock machines need {', '.join(absent)} in the folder of --kube-apiserver"
        else:
            folders[PEER] = stock
    for turn, kind in enumerate(context.turns(list(folders))):
        context.step(f"idle machines: {kind}")
        (folder := context.folder / f"idle-{turn}").mkdir()
        arguments = (folder, kind, folders[kind], _FIRST_NETWORK, context.settings.idle_observed_s)
        cores, memory_bytes = await _measure_in_child(kind, "tools.bench.idle_machines", *arguments)
        context.note_side(kind, "processor use", 100 * cores, "% of a core")
        context.note_side(kind, "proportional memory", memory_bytes / 1e6, "MB")


def _sources(context: BenchContext) -> dict[str, Path]:
    """Return the folder with the packages of each of our own sides."""
    earlier = {} if context.release is None else {RELEASE: context.release.sources}
    return {OURS: native.COPY if compiled() else _REPOSITORY, **earlier}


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
            start_kubelets(front, nodes)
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
    sources = _sources(context)
    context.step(f"writes of idle machines: {' and '.join(sources)}")
    async with asyncio.TaskGroup() as tasks:
        for network, (kind, source) in enumerate(sources.items(), _FIRST_NETWORK):
            tasks.create_task(_note_disk_writes(context, kind, source, network))


async def _note_disk_writes(context: BenchContext, kind: str, source: Path, network: int) -> None:
    (folder := context.folder / f"disks-{kind}").mkdir()
    (written,) = await _measure_in_child(kind, __name__, folder, source, network, context.settings.disk_observed_s)
    context.note_side(kind, "writes of an idle machine to its device", written / 1e9, "GB a day")


async def _measure_in_child(kind: str, module: str, *arguments: object) -> list[float]:
    """Return the figures of another process, which can be interrupted at once, and then removes its machines."""
    child = await asyncio.create_subprocess_exec(
        sys.executable, "-m", module, *map(str, arguments), cwd=_REPOSITORY, stdout=asyncio.subprocess.PIPE,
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
    return [float(word) for word in said.splitlines()[-1].split()]


if __name__ == "__main__":
    print(bytes_a_day(Path(sys.argv[1]), Path(sys.argv[2]), network=int(sys.argv[3]), observed_s=float(sys.argv[4])))
