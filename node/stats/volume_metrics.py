"""Formats the number of volumes and the usage of claims, for the agent's ``/metrics``."""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterator, Mapping, Sequence
from typing import Final

from prometheus_client.core import GaugeMetricFamily

from controlplane.pb.k8s.core_v1_pb2 import Pod
from node.exposition import Series, families_text, labels_text
from node.stats.disks import DiskUsage, Place, shared_volumes_of
from node.storage.volumes import plugin_of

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
_OF_PLUGIN: Final = ("plugin_name", "state")
_VOLUMES = GaugeMetricFamily(
    "volume_manager_total_volumes", "Volumes of all pods, and of those whose volumes are set up.", labels=_OF_PLUGIN
)


def volume_metrics(pods: Sequence[Pod], set_up: Collection[str], disks: Mapping[Place, DiskUsage]) -> bytes:
    """Format the metrics of the pods' volumes. A claim of several pods appears once.

    ``set_up`` has the UIDs of the pods whose volumes are set up.
    """
    counts = Counter[tuple[str, str]]()
    for pod in pods:
        for plugin in map(plugin_of, pod.spec.volumes):
            counts[plugin, "desired_state_of_world"] += 1
            counts[plugin, "actual_state_of_world"] += pod.metadata.uid in set_up
    claims = {
        labels_text(_LABELS, pod.metadata.namespace, claim): usage
        for pod in pods
        for name, claim in shared_volumes_of(pod)
        if claim and (usage := disks.get((pod.metadata.uid, "volume", name)))
    }
    series = [one for labels, usage in claims.items() for one in _of_claim(labels, usage)]
    series += [(_VOLUMES, labels_text(_OF_PLUGIN, *key), count) for key, count in counts.items()]
    return families_text(series)


def _of_claim(labels: str, usage: DiskUsage) -> Iterator[Series]:
    yield _CAPACITY, labels, usage.capacity_bytes
    yield _AVAILABLE, labels, usage.available_bytes
    yield _USED, labels, usage.used_bytes
    yield _INODES, labels, usage.inodes
    yield _INODES_FREE, labels, usage.inodes_free
    yield _INODES_USED, labels, usage.inodes_used
