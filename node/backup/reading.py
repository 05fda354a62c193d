"""Restores a volume. The coroutines raise VolumeJobError, ResticError or OSError."""

from __future__ import annotations

import shutil
from collections.abc import Callable
from pathlib import Path
from typing import Final

from controlplane.base.clock import Clock, run_until_first
from controlplane.base.files.presence import exists
from controlplane.base.limits import MIB
from controlplane.client.restic.command import Restic, begin_step
from controlplane.kube.backups import size_text
from controlplane.pb.quarterdeck.v1.backup_pb2 import RestoreVolume
from node.backup import files
from node.backup.saving import VolumeJobError
from node.storage.persistent_volumes import PersistentVolumes

__all__ = ["restore"]

#: A restore leaves this much of the disk free, because a replica may use it too.
_RESERVE_BYTES: Final = 256 * MIB
_FLUSH_S: Final = 0.5


async def restore(
    restic: Restic, job: RestoreVolume, volumes: PersistentVolumes, clock: Clock, tell: Callable[[str], None]
) -> None:
    """Create the directory of a volume. No pod can start before it exists, and it gets its name only when all files are
    on the disk. So an existing directory is the result of an earlier attempt."""
    source, target = job.source, volumes.path(job.handle)
    if exists(target):
        return
    keeps_holes = source.sparse and await restic.keeps_holes()
    if not keeps_holes and (free_bytes := shutil.disk_usage(target.parent).free) < source.size_bytes + _RESERVE_BYTES:
        advice = "; its sparse files need less with restic 0.15 or newer, so install that" * source.sparse
        raise VolumeJobError(
            f"the backup has {size_text(source.size_bytes)}, but only {size_text(free_bytes)} are free{advice}"
        )
    with volumes.staging() as staging:
        restored = staging / volumes.path(source.handle).name

        progress = begin_step(f"restoring {size_text(source.size_bytes)}", tell)
        fetching = restic.restore(source.snapshot, source.handle, staging, progress, sparse=keeps_holes)
        await run_until_first(fetching, _keep_flushing(staging, clock))
        if restored.is_symlink() or not restored.is_dir():
            raise VolumeJobError(f"snapshot {source.snapshot[:8]} has no directory {source.handle}")
        if source.sparse and not keeps_holes:
            await files.dig_holes(restored, progress)
        await files.repair_names(restored)
        await files.flush(staging)
        await files.move(restored, target)
    await files.flush(target.parent)


async def _keep_flushing(directory: Path, clock: Clock) -> None:
    """Write to the disk while restic works, so that little remains for the end. Also stop before the disk is full."""
    while True:
        await clock.sleep(_FLUSH_S)
        await files.flush(directory)
        if shutil.disk_usage(directory).free < _RESERVE_BYTES // 2:
            raise VolumeJobError(f"the disk of {directory.parent} is full")
