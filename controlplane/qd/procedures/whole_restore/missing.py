"""Says what ``qd snapshot restore`` has not brought back. A snapshot has neither the files of volumes nor flags."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Final

from controlplane.base.formats.wording import some_of
from controlplane.client.backup_objects import backup_in
from controlplane.client.storage_objects import read
from controlplane.kube.backups import claim_of, complete_backups, current_backup, is_local, node_of
from controlplane.pb.k8s.core_v1_pb2 import PersistentVolume
from controlplane.recovery.resources import contents_of
from controlplane.recovery.restore import RestoreChoices
from controlplane.recovery.snapshot_file import contents

__all__ = ["NO_FLAGS", "describe_missing"]

NO_FLAGS: Final = (
    "the restore brings back no flags of the snapshot's replicas, such as those of the audit log and the quota; "
    "give them to this cluster's replicas"
)
_NAMED_MAX: Final = 20


def describe_missing(
    snapshot: Path, choices: RestoreChoices, has_files: Callable[[PersistentVolume], bool]
) -> list[str]:
    """Return the lines for the user. ``has_files`` says whether the cluster is known to have a local volume. Blocks."""
    lines = _describe_volumes(snapshot, choices.encryption_config, has_files)
    if choices.allow_unreadable:
        lines.append("objects that the encryption keys do not open stay unreadable; see `qd status`")
    if choices.allow_other_cluster:
        lines.append(NO_FLAGS)
    return lines


def _describe_volumes(
    snapshot: Path, encryption: Path | None, has_files: Callable[[PersistentVolume], bool]
) -> list[str]:
    keys = (one for one in contents(snapshot) if b"/persistentvolumes/" in one.key or b"/volumebackups/" in one.key)
    saved = contents_of(keys, encryption)
    volumes, backups = [], []
    for which, obj in saved.objects.items():
        kind = saved.info(which).kind
        if kind == "PersistentVolume" and (volume := read(obj, PersistentVolume)) and claim_of(volume):
            volumes.append(volume)
        elif kind == "VolumeBackup" and (backup := backup_in(obj)):
            backups.append(backup)
    if not volumes:
        return []
    backups = complete_backups(backups)
    lacking = [one for one in volumes if is_local(one) and not has_files(one)]
    lines = ["the restore brings back only objects, and no files of volumes"]
    if with_backup := [one for one in lacking if current_backup(one, backups)]:
        nodes = " ".join(sorted({node_of(one) for one in with_backup}))
        lines.append(
            f"! the files of {_claims(with_backup)} may be missing. If the nodes have lost them, run "
            f"`qd backup move {nodes}` once this cluster uses their backup location"
        )
    if without_backup := [one for one in lacking if not current_backup(one, backups)]:
        lines.append(f"! the files of {_claims(without_backup)} may be missing, and had no backup at that time")
    return lines


def _claims(volumes: list[PersistentVolume]) -> str:
    return some_of(sorted(map(claim_of, volumes)), _NAMED_MAX)
