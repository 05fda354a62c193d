"""Measures the processor time and the memory of each process of a cluster."""

from __future__ import annotations

import time
from collections.abc import Collection, Mapping
from contextlib import suppress
from dataclasses import dataclass

import psutil

from controlplane.local.cluster import LocalCluster

__all__ = ["ClusterUsage", "usage_of"]


@dataclass(frozen=True, slots=True)
class ClusterUsage:
    """The processor time so far of each process by name, and the resident memory of all, at one moment."""

    at_s: float
    cpu_s: Mapping[str, float]
    memory_bytes: int

    def spent_since(self, before: ClusterUsage) -> dict[str, float]:
        """Return the processor time of each process since an earlier moment."""
        return {name: spent - before.cpu_s.get(name, 0.0) for name, spent in self.cpu_s.items()}

    def cores_since(self, before: ClusterUsage) -> dict[str, float]:
        """Return the share of a core that each process has used since an earlier moment."""
        return {name: spent / (self.at_s - before.at_s) for name, spent in self.spent_since(before).items()}


def usage_of(cluster: LocalCluster, *, without: Collection[str] = ()) -> ClusterUsage:
    """Measure the running processes. The manager of a replica counts separately. The children of any other process,
    such as the pods of an agent, count as part of that process."""
    cpu_s: dict[str, float] = {}
    memory = 0
    replicas = {replica.name for replica in cluster.spec.replicas}
    for name in cluster.processes.names():
        if name in without or (pid := cluster.processes.pid(name)) is None:
            continue
        with suppress(psutil.NoSuchProcess):  # it has just ended
            parent = psutil.Process(pid)
            for process in (parent, *parent.children(recursive=True)):
                key = f"manager of {name}" if process is not parent and name in replicas else name
                times = process.cpu_times()
                cpu_s[key] = (
                    cpu_s.get(key, 0.0) + times.user + times.system + times.children_user + times.children_system
                )
                memory += process.memory_info().rss
    return ClusterUsage(time.monotonic(), cpu_s, memory)
