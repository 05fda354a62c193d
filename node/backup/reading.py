"""Reads backups: restores a volume, and reads samples for the trial.

The coroutines raise VolumeJobError, ResticError or OSError.
"""

from __future__ import annotations

import heapq
import math
import shutil
from collections.abc import Callable
from pathlib import Path
from typing import Final

from controlplane.base.clock import Clock, run_until_first
from controlplane.base.limits import MIB
from controlplane.base.rand import Rand
from controlplane.base.restic import Restic, ResticError
from controlplane.kube.backups import size_text
from controlplane.pb.quarterdeck.v1.backup_pb2 import ReadBackups, RestoreVolume, SavedVolume
from node.backup import files
from node.backup.saving import VolumeJobError
from node.storage.persistent_volumes import PersistentVolumes

__all__ = ["read_samples", "restore"]

#: A restore leaves this much of the disk free, because a replica may use it too.
_RESERVE_BYTES: Final = 256 * MIB
_FLUSH_S: Final = 0.5
#: The trial reads a volume up to this size completely. Of a larger one, it reads at most this much of a few files.
_SAMPLE_BYTES: Final = 256 * MIB
_SAMPLE_FILES: Final = 4
#: The trial also reads this much of the whole repository, chosen at random.
_CHECKED: Final = "1G"


async def restore(
    restic: Restic, job: RestoreVolume, volumes: PersistentVolumes, clock: Clock, tell: Callable[[str], None]
) -> None:
    """Create the directory of a volume. No pod can start before it exists, and it gets its name only when all files are
    on the disk. So an existing directory is the result of an earlier attempt."""
    source, target = job.source, volumes.path(job.handle)
    if target.exists():
        return
    keeps_holes = source.sparse and await restic.keeps_holes()
    if not keeps_holes and (free_bytes := shutil.disk_usage(target.parent).free) < source.size_bytes + _RESERVE_BYTES:
        advice = "; its sparse files need less with restic 0.15 or newer, so install that" * source.sparse
        raise VolumeJobError(
            f"the backup has {size_text(source.size_bytes)}, but only {size_text(free_bytes)} are free{advice}"
        )
    with volumes.staging() as staging:
        restored = staging / volumes.path(source.handle).name

        progress = _begin(f"restoring {size_text(source.size_bytes)}", tell)
        fetching = restic.restore(source.snapshot, source.handle, staging, progress, sparse=keeps_holes)
        await run_until_first(fetching, _keep_flushing(staging, clock))
        if restored.is_symlink() or not restored.is_dir():
            raise VolumeJobError(f"snapshot {source.snapshot[:8]} has no directory {source.handle}")
        if source.sparse and not keeps_holes:
            await files.dig_holes(restored, progress)
        await files.repair_links(restored)
        await files.flush(staging)
        await files.move(restored, target)
    await files.flush(target.parent)


def _begin(step: str, tell: Callable[[str], None]) -> Callable[[str], None]:
    """Report a step, and return a function that reports its progress."""
    tell(step)
    return lambda text: tell(f"{step}: {text}")


async def _keep_flushing(directory: Path, clock: Clock) -> None:
    """Write to the disk while restic works, so that little remains for the end. Also stop before the disk is full."""
    while True:
        await clock.sleep(_FLUSH_S)
        await files.flush(directory)
        if shutil.disk_usage(directory).free < _RESERVE_BYTES // 2:
            raise VolumeJobError(f"the disk of {directory.parent} is full")


def _refuse(_handle: str, why: str) -> None:
    raise VolumeJobError(why)


async def read_samples(
    restic: Restic,
    job: ReadBackups,
    rand: Rand,
    tell: Callable[[str], None],
    unreadable: Callable[[str, str], object] = _refuse,
) -> str:
    """Check the structure of the repository, and read samples. Return what was read. ``restic`` must have no cache,
    which would hide damage. ``unreadable`` receives the handle of each volume that cannot be read, and the reason."""
    read_bytes = count = 0
    for volume in job.volumes:
        try:
            read_bytes += await _read_sample(restic, volume, rand, _begin(f"reading {volume.claim}", tell))
            count += 1
        except (ResticError, VolumeJobError) as error:
            unreadable(volume.handle, f"the backup of {volume.claim} cannot be read: {error}")
    # Backups may run meanwhile: restic lists the snapshots before the indexes, and accepts packs without an index.
    progress = _begin("checking the repository", tell)
    await restic.run("check", "--no-lock", f"--read-data-subset={_CHECKED}", progress=progress)
    return f"read {size_text(read_bytes)} of {count} volume{'s' * (count != 1)}, and checked the repository"


async def _read_sample(restic: Restic, volume: SavedVolume, rand: Rand, progress: Callable[[str], None]) -> int:
    if volume.size_bytes <= _SAMPLE_BYTES:
        return min(
            volume.size_bytes, await restic.read(volume.snapshot, f"/{volume.handle}", 2 * _SAMPLE_BYTES, progress)
        )
    # Weighted reservoir sampling: each byte has the same chance.
    chosen: list[tuple[float, str]] = []
    async for path, size_bytes in restic.files(volume.snapshot, volume.handle, progress):
        if size_bytes and "\ufffd" not in path:  # JSON cannot express a name that is not UTF-8
            entry = (math.log(1 - rand.random()) / size_bytes, path)
            (heapq.heappush if len(chosen) < _SAMPLE_FILES else heapq.heappushpop)(chosen, entry)
    if not chosen:
        raise VolumeJobError(f"snapshot {volume.snapshot[:8]} has no files of {volume.claim}")
    return sum([await restic.read(volume.snapshot, path, _SAMPLE_BYTES // len(chosen), progress) for _, path in chosen])
