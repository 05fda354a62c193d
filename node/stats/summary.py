"""Formats ``/stats/summary``: a ``Summary`` of the kubelet's API ``stats/v1alpha1``."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any

from controlplane.kube.encoding.jsonpb import time_text
from node.stats.containers import ContainerStats, Interface, Measurement, PodStats
from node.stats.disks import NODE, DiskUsage, Place, shared_volumes_of
from node.stats.groups import Memory

__all__ = ["Summary"]

_Json = dict[str, Any]


@dataclass(frozen=True, slots=True)
class Summary:
    """The statistics of a node.

    Attributes:
        disks: the usage of directories; None: report only processor time and memory.
    """

    node: str
    measured: Measurement
    disks: Mapping[Place, DiskUsage] | None

    def as_json(self) -> _Json:
        """Return the JSON object. Unknown figures are left out."""
        machine, nanocores = self.measured.machine, self.measured.nanocores[""]
        node = {
            "nodeName": self.node,
            "startTime": time_text(machine.started_at_s),
            "cpu": self._timed(usageNanoCores=nanocores, usageCoreNanoSeconds=round(machine.cpu_s * 1e9)),
            "memory": self._memory([machine.memory], machine.memory_bytes),
        }
        if self.disks is not None:
            node |= _known(
                swap=self._swap([machine.memory]),
                network=self._network(machine.interfaces, machine.default_interface),
                fs=_fs(self.disks.get(NODE)),
            )
        return {"node": node, "pods": [self._pod(pod) for pod in self.measured.pods if pod.containers]}

    def _pod(self, stats: PodStats) -> _Json:
        meta, containers = stats.pod.metadata, stats.containers
        limits = [one.memory_bytes_max for one in containers]
        has_sum = all(limits) and "memory" not in stats.pod.spec.resources.limits
        pod = _known(
            podRef={"name": meta.name, "namespace": meta.namespace, "uid": meta.uid},
            startTime=time_text(stats.started_at_s),
            containers=[self._container(one) for one in containers],
            cpu=self._cpu(containers),
            memory=self._memory([one.memory for one in containers], sum(limits) if has_sum else 0),
        )
        if self.disks is None:
            return pod
        claims, volumes = dict(shared_volumes_of(stats.pod)), []
        ephemeral = [
            self.disks.get((meta.uid, kind, one.info.name)) for one in containers for kind in ("rootfs", "logs")
        ]
        for name in (volume.name for volume in stats.pod.spec.volumes):
            if (usage := self.disks.get((meta.uid, "volume", name))) is not None:
                claim = {"name": claims[name], "namespace": meta.namespace} if claims.get(name) else None
                volumes.append(_known(name=name, pvcRef=claim) | (_fs(usage) or {}))
                ephemeral += [] if name in claims or usage.is_own else [usage]
        return pod | _known(
            swap=self._swap([one.memory for one in containers]),
            network=self._network(stats.interfaces, "eth0"),
            volume=volumes or None,
            process_stats={"process_count": sum(one.processes for one in containers)},
            **{"ephemeral-storage": _fs(_together(self.disks.get(NODE), ephemeral))},
        )

    def _container(self, stats: ContainerStats) -> _Json:
        info = stats.info
        container = _known(
            name=info.name,
            startTime=time_text(info.started_at_ms // 1000),
            cpu=self._cpu([stats]),
            memory=self._memory([stats.memory], stats.memory_bytes_max),
        )
        if self.disks is None:
            return container
        rootfs, logs = (_fs(self.disks.get((info.pod_uid, kind, info.name))) for kind in ("rootfs", "logs"))
        return container | _known(swap=self._swap([stats.memory]), rootfs=rootfs, logs=logs)

    def _cpu(self, containers: Sequence[ContainerStats]) -> _Json:
        return self._timed(
            usageNanoCores=sum(self.measured.nanocores[one.info.id] for one in containers),
            usageCoreNanoSeconds=sum(one.cpu_ns for one in containers),
        )

    def _memory(self, parts: Sequence[Memory | None], bytes_max: int) -> _Json | None:
        known = [one for one in parts if one is not None]
        if len(known) < len(parts):
            return None
        working_set = sum(one.working_set for one in known)
        return self._timed(
            availableBytes=max(bytes_max - working_set, 0) if bytes_max else None,
            usageBytes=_sum(one.usage for one in known),
            workingSetBytes=working_set,
            rssBytes=_sum(one.rss for one in known),
            pageFaults=_sum(one.page_faults for one in known),
            majorPageFaults=_sum(one.major_page_faults for one in known),
        )

    def _swap(self, parts: Sequence[Memory | None]) -> _Json | None:
        used = _sum(one.swap if one else None for one in parts)
        return None if used is None else self._timed(swapUsageBytes=used)

    def _network(self, interfaces: Sequence[Interface], default: str) -> _Json | None:
        by_name = {
            one.name: {
                "name": one.name,
                "rxBytes": one.received[0],
                "rxErrors": one.received[2],
                "txBytes": one.sent[0],
                "txErrors": one.sent[2],
            }
            for one in interfaces
        }
        return self._timed(**by_name.get(default, {"name": ""}), interfaces=[*by_name.values()]) if by_name else None

    def _timed(self, **fields: object) -> _Json:
        return _known(time=time_text(self.measured.at_ms // 1000), **fields)


def _known(**fields: object) -> _Json:
    return {name: value for name, value in fields.items() if value is not None}


def _sum(values: Iterable[int | None]) -> int | None:
    """Return the sum. None if a value is unknown."""
    total = 0
    for value in values:
        if value is None:
            return None
        total += value
    return total


def _together(disk: DiskUsage | None, parts: Sequence[DiskUsage | None]) -> DiskUsage | None:
    size = _sum(one.used_bytes if one else None for one in parts)
    files = _sum(one.inodes_used if one else None for one in parts)
    return disk and replace(disk, used_bytes=size, inodes_used=files)


def _fs(usage: DiskUsage | None) -> _Json | None:
    if usage is None:
        return None
    return _known(
        time=time_text(usage.at_ms // 1000),
        availableBytes=usage.available_bytes,
        capacityBytes=usage.capacity_bytes,
        usedBytes=usage.used_bytes,
        inodesFree=usage.inodes_free,
        inodes=usage.inodes,
        inodesUsed=usage.inodes_used,
    )
