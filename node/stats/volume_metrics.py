"""Formats the usage of claims, for the agent's ``/metrics``."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from typing import Final

from prometheus_client.core import GaugeMetricFamily

from controlplane.pb.k8s.core_v1_pb2 import Pod
from node.exposition import Series, families_text, labels_text
from node.stats.disks import DiskUsage, Place, shared_volumes_of

__all__ = ["volume_metrics"]

_LABELS: Final = ("namespace", "persistentvolumeclaim")
_CAPACITY = GaugeMetricFamily("kubelet_volume_stats_capacity_bytes", "Size of a claim's file system.", labels=_LABELS)
_AVAILABLE = GaugeMetricFamily(
    "kubelet_volume_stats_available_bytes", "Free space of a claim's file system.", labels=_LABELS
)
_USED = GaugeMetricFamily("kubelet_volume_stats_used_bytes", "Disk space of a claim's files.", labels=_LABELS)
_INODES = GaugeMetricFamily("kubelet_volume_stats_inodes", "Inodes of a claim's file system.", labels=_LABELS)
_INODES_FREE = GaugeMetricFamily(
    "kubelet_volume_stats_inodes_free", "Free inodes of a claim's file system.", labels=_LABELS
)
_INODES_USED = GaugeMetricFamily("kubelet_volume_stats_inodes_used", "Inodes of a claim's files.", labels=_LABELS)


def volume_metrics(pods: Iterable[Pod], disks: Mapping[Place, DiskUsage]) -> bytes:
    """Format the usage of the pods' claims in Prometheus' text format. A claim of several pods appears once."""
    claims = {
        labels_text(_LABELS, pod.metadata.namespace, claim): usage
        for pod in pods
        for name, claim in shared_volumes_of(pod)
        if claim and (usage := disks.get((pod.metadata.uid, "volume", name)))
    }
    return families_text(one for labels, usage in claims.items() for one in _of_claim(labels, usage))


def _of_claim(labels: str, usage: DiskUsage) -> Iterator[Series]:
    yield _CAPACITY, labels, usage.capacity_bytes
    yield _AVAILABLE, labels, usage.available_bytes
    yield _USED, labels, usage.used_bytes
    yield _INODES, labels, usage.inodes
    yield _INODES_FREE, labels, usage.inodes_free
    yield _INODES_USED, labels, usage.inodes_used
