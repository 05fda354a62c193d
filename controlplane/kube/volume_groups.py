"""Finds the volumes that must be saved, moved and restored together, such as the tables and the log of a database."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Collection, Hashable, Iterable, Mapping

from controlplane.kube.backups import RESTORED, VolumeBackup, handle_of, node_of, order_of
from controlplane.kube.objects import pod_is_finished
from controlplane.kube.volumes import claims_of
from controlplane.pb.k8s.core_v1_pb2 import PersistentVolume, Pod

__all__ = ["claim_keys", "groups", "home_of", "volume_groups"]


def claim_keys(pod: Pod) -> list[str]:
    return [f"{pod.metadata.namespace}/{name}" for name in claims_of(pod)]


def home_of(volume: PersistentVolume) -> tuple[str, str]:
    """The node and the handle of the directory with the volume's files. During an order, that is the old directory."""
    order = order_of(volume)
    return (order.old_node, order.old_handle) if order and order.step else (node_of(volume), handle_of(volume))


def groups(pods_of: Mapping[str, Collection[Hashable]]) -> list[list[str]]:
    """Group the volumes that share a pod or another tie, also through other volumes.

    Args:
        pods_of: the ties of each volume.
    """
    tied = defaultdict(list)
    for volume, ties in pods_of.items():
        for tie in ties:
            tied[tie].append(volume)
    found, seen = [], set()
    for first in pods_of:
        group, waiting = [], [first]
        while waiting:
            if (volume := waiting.pop()) not in seen:
                seen.add(volume)
                group.append(volume)
                waiting += [other for tie in pods_of[volume] for other in tied.pop(tie, ())]
        if group:
            found.append(sorted(group))
    return found


def volume_groups(
    volumes: Iterable[PersistentVolume],
    pods_of: Callable[[PersistentVolume], Iterable[Pod]],
    backup_of: Callable[[PersistentVolume], VolumeBackup | None],
) -> list[list[PersistentVolume]]:
    """Group the volumes of each pod. A volume without a pod stays with the volumes of its last backup, so that a
    database keeps its group while it is scaled to zero, or while its pod is being replaced."""
    by_name = {volume.metadata.name: volume for volume in volumes}
    ties: dict[str, list[Hashable]] = {}
    snapshots = {}
    for name, volume in by_name.items():
        ties[name] = [pod.metadata.uid for pod in pods_of(volume) if not pod_is_finished(pod)]
        if (backup := backup_of(volume)) is not None:
            # A copy in another claim has the snapshot of its original, but does not belong to it.
            origin = None if backup.volume == name else order_of(volume) or order_of(volume, RESTORED)
            snapshots[name] = (backup.snapshot, origin.id if origin else "")
    without_pod = {snapshot for name, snapshot in snapshots.items() if not ties[name]}
    for name, snapshot in snapshots.items():
        if snapshot in without_pod:
            ties[name].append(snapshot)
    for name, volume in by_name.items():
        ties[name] += [name, *(order.group if (order := order_of(volume)) else ())]
    return [part for group in groups(ties) for part in _by_node([by_name[name] for name in group])]


def _by_node(group: list[PersistentVolume]) -> Iterable[list[PersistentVolume]]:
    """Split a group whose volumes are on several nodes, unless an order is just moving them."""
    if len(group) == 1 or any(map(order_of, group)):
        return [group]
    parts = defaultdict(list)
    for volume in group:
        parts[node_of(volume)].append(volume)
    return parts.values()
