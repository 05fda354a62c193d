"""Runs the jobs on the whole repository of volumes: the trial and the prune.

The backup gateway runs them. During an upgrade, a manager of release 0.9.0 still gives them to an agent.
"""

from __future__ import annotations

import heapq
import math
import tempfile
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import Final

from controlplane.base.formats.wording import counted
from controlplane.base.limits import MIB
from controlplane.base.rand import Rand
from controlplane.client.restic.command import Restic, ResticError, begin_step
from controlplane.kube.backups import size_text
from controlplane.pb.quarterdeck.v1.backup_pb2 import ReadBackups, SavedVolume, VolumeJob, VolumeJobStatus

__all__ = ["run_job"]

#: The trial reads a volume up to this size completely. Of a larger one, it reads at most this much of a few files.
_SAMPLE_BYTES: Final = 256 * MIB
_SAMPLE_FILES: Final = 4
#: The trial also reads this much of the whole repository, chosen at random.
_CHECKED: Final = "1G"


async def run_job(restic: Restic, job: VolumeJob, status: VolumeJobStatus, rand: Rand) -> None:
    """Run a job of the kind ``read`` or ``forget``, and report in ``status``. Raises ResticError or OSError."""

    def tell(text: str) -> None:
        status.progress = text

    if job.HasField("read"):
        tell(await _read_samples(restic, job.read, rand, tell, status.unreadable.__setitem__))
        return
    await restic.run("unlock")  # removes only the locks of processes that have died
    with tempfile.TemporaryDirectory(prefix="qd-prune-") as cache:  # without one, each directory costs a request
        await replace(restic, cache=Path(cache)).run("prune", progress=tell)


async def _read_samples(
    restic: Restic,
    job: ReadBackups,
    rand: Rand,
    tell: Callable[[str], None],
    unreadable: Callable[[str, str], object],
) -> str:
    """Check the structure of the repository, and read samples. Return what was read. ``restic`` must have no cache,
    which would hide damage. ``unreadable`` receives the handle of each volume that cannot be read, and the reason."""
    read_bytes = count = 0
    for volume in job.volumes:
        try:
            read_bytes += await _read_sample(restic, volume, rand, begin_step(f"reading {volume.claim}", tell))
            count += 1
        except ResticError as error:
            unreadable(volume.handle, f"the backup of {volume.claim} cannot be read: {error}")
    # Backups may run meanwhile: restic lists the snapshots before the indexes, and accepts packs without an index.
    progress = begin_step("checking the repository", tell)
    await restic.run("check", "--no-lock", f"--read-data-subset={_CHECKED}", progress=progress)
    return f"read {size_text(read_bytes)} of {counted(count, 'volume')}, and checked the repository"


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
        raise ResticError(f"snapshot {volume.snapshot[:8]} has no files of {volume.claim}")
    return sum([await restic.read(volume.snapshot, path, _SAMPLE_BYTES // len(chosen), progress) for _, path in chosen])
