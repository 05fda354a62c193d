"""Measures the processor use of an idle cluster: that of `make cluster` with its nodes and example pods, and the stock
control plane without any nodes."""

from __future__ import annotations

import asyncio
import os
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Final

from controlplane.cli.examples import examples_folder
from controlplane.local.cluster import FOLDER, LocalCluster
from tools.bench.context import BenchContext
from tools.bench.peers import OURS
from tools.bench.stock import control_plane, control_planes
from tools.bench.usage import usage_of

__all__ = ["idle"]

#: Time for the work that follows the start of a cluster.
_SETTLE_S: Final = 10.0
_OBSERVED_S: Final = 15.0


async def idle(context: BenchContext) -> None:
    """Measure all processes of each cluster, while no client uses it."""
    for kind in context.turns(control_planes(context)):
        context.step(f"idle cluster: {kind}")
        if kind == OURS:
            async with _as_make_cluster(context) as cluster:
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
        context.figures.note(kind == OURS, name, value, unit, higher_is_better=False)


@asynccontextmanager
async def _as_make_cluster(context: BenchContext) -> AsyncIterator[LocalCluster]:
    """Run the command of `make cluster` in the benchmark's folder, and delete the cluster at the end."""
    root = context.folder / "idle" / FOLDER
    command = await asyncio.create_subprocess_exec(
        sys.executable, "-c", "from controlplane.cli.main import main; main()",
        "local", "up", "--port-base", str(context.port_base), "--apply", str(examples_folder() / "web.yaml"),
        env={**os.environ, "QD_FOLDER": str(root), "QD_ENDPOINTS": ""},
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
