"""Keeps new processes out of a local cluster in which a release that is too old still runs (``base.releases``)."""

from __future__ import annotations

import asyncio

from controlplane.base.errors import ConfigError
from controlplane.base.releases import why_too_old
from controlplane.qd.local_cluster.cluster import LocalCluster
from controlplane.qd.local_cluster.spec import NodeSpec, ReplicaSpec
from controlplane.transport.builds import build_at

__all__ = ["refuse_old_processes"]


async def refuse_old_processes(cluster: LocalCluster) -> None:
    """Raise ConfigError if a running replica or agent is too old. One that does not answer is refused later, when it
    connects to a new process."""
    running = cluster.running()
    processes: list[ReplicaSpec | NodeSpec] = [*cluster.spec.replicas, *cluster.spec.nodes]
    for why in await asyncio.gather(*(_why_too_old(one) for one in processes if one.name in running)):
        if why:
            raise ConfigError(f"nothing was changed: {why}: qd local down && qd local up")


async def _why_too_old(process: ReplicaSpec | NodeSpec) -> str:
    return why_too_old(process.name, await build_at(process.metrics))
