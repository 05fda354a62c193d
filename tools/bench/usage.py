"""Measures the processor time and the memory of each process of a cluster, and the size of folders."""

from __future__ import annotations

import time
from collections import defaultdict
from collections.abc import Collection, Mapping
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

import psutil

from controlplane.qd.local_cluster.cluster import LocalCluster

__all__ = ["ClusterUsage", "UsageRecord", "disk_bytes", "usage_of"]


@dataclass(frozen=True, slots=True)
class ClusterUsage:
    """The processor time so far of each process by name, and its resident memory, at one moment."""

    at_s: float
    cpu_s: Mapping[str, float]
    resident_bytes: Mapping[str, int]

    @property
    def memory_bytes(self) -> int:
        """The resident memory of all processes."""
        return sum(self.resident_bytes.values())

    def spent_since(self, before: ClusterUsage) -> dict[str, float]:
        """Return the processor time of each process since an earlier moment."""
        return {name: spent - before.cpu_s.get(name, 0.0) for name, spent in self.cpu_s.items()}

    def cores_since(self, before: ClusterUsage) -> dict[str, float]:
        """Return the share of a core that each process has used since an earlier moment."""
        return {name: spent / (self.at_s - before.at_s) for name, spent in self.spent_since(before).items()}


class UsageRecord:
    """The total processor time and the peak memory of each process, also across its restarts."""

    def __init__(self) -> None:
        self.cpu_s: defaultdict[str, float] = defaultdict(float)
        self.peak_bytes: defaultdict[str, int] = defaultdict(int)
        self._last_s: Mapping[str, float] = {}

    def add(self, usage: ClusterUsage) -> None:
        """Record the next measurement. A process whose time has decreased was restarted."""
        for name, spent_s in usage.cpu_s.items():
            last_s = self._last_s.get(name, 0.0)
            self.cpu_s[name] += spent_s - last_s if spent_s >= last_s else spent_s
        for name, resident in usage.resident_bytes.items():
            self.peak_bytes[name] = max(self.peak_bytes[name], resident)
        self._last_s = {**self._last_s, **usage.cpu_s}


def disk_bytes(folder: Path) -> int:
    """Return the size of all files below a folder, whose owner may be deleting some of them."""
    total = 0
    for path in folder.rglob("*"):
        with suppress(FileNotFoundError):
            total += path.stat().st_size if path.is_file() else 0
    return total


def usage_of(cluster: LocalCluster, *, without: Collection[str] = ()) -> ClusterUsage:
    """Measure the running processes. The manager of a replica counts separately. The children of any other process,
    such as the pods of an agent, count as part of that process."""
    cpu_s: dict[str, float] = {}
    memory: dict[str, int] = {}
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
                memory[key] = memory.get(key, 0) + process.memory_info().rss
    return ClusterUsage(time.monotonic(), cpu_s, memory)
