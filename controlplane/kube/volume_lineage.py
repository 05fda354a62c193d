"""Decides whether the backups of a claim's earlier volumes compete with those of its latest volume.

A claim that is deleted and created again gets a new, empty volume, which is backed up within seconds. So the newest
backup under the claim's name may lack all the files that the user wants back.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Final

from controlplane.kube.backups import VolumeBackup
from controlplane.kube.volume_history import history_of
from controlplane.pb.k8s.core_v1_pb2 import PersistentVolume

__all__ = ["RESTORED_PREFIX", "earlier_volumes", "has_restored_files", "source_volume"]

#: The start of the name of a volume that a restore has created.
RESTORED_PREFIX: Final = "restored-"
#: A volume of this age has superseded the earlier ones. The backups of a retained volume never expire.
_ESTABLISHED_S: Final = 30 * 86_400


def source_volume(volume: PersistentVolume, handle: str, backups: Mapping[str, VolumeBackup]) -> str:
    """Return ``VolumeBackup.source_volume`` for a new backup of the directory ``handle``. ``backups`` is by name."""
    name, history = volume.metadata.name, history_of(volume)
    parents = {files.handle: files.backup for files in history.replaced} | {history.handle: history.backup}
    parent = backups.get(parents.get(handle, ""))
    if parent is None and handle in parents:  # that backup has expired, but the later ones have its source
        parent = next((one for one in backups.values() if one.handle == handle and one.source_volume), None)
    if parent is None:
        return ""
    return parent.source_volume if parent.volume == name else parent.volume


def has_restored_files(volume: str, backup: VolumeBackup) -> bool:
    """Whether a volume, in the state of this backup, has files that a user has restored from another volume."""
    return backup.volume != volume or bool(backup.source_volume) or volume.startswith(RESTORED_PREFIX)


def earlier_volumes(
    backup: VolumeBackup, volume: PersistentVolume | None, backups: Iterable[VolumeBackup]
) -> list[VolumeBackup]:
    """Return the last backup of each earlier volume that a user may mean instead of ``backup``, the newest first.

    Args:
        volume: the volume whose state ``backup`` is, or None if it was deleted.
    """
    if has_restored_files(backup.volume if volume is None else volume.metadata.name, backup):
        return []
    created_s = 0 if volume is None else volume.metadata.creationTimestamp.seconds
    if created_s and not backup.misdated and backup.time_ms // 1000 - created_s >= _ESTABLISHED_S:
        return []
    earlier = (one for one in backups if one.claim == backup.claim and one.rank <= backup.rank)
    last = {one.volume: one for one in sorted(earlier, key=lambda one: one.rank) if one.volume != backup.volume}
    return sorted(last.values(), key=lambda one: one.rank, reverse=True)
