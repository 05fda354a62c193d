"""Runs the jobs on the whole repository: the trial and the prune. Both first repair the index."""

from __future__ import annotations

import json
import logging
import tempfile
from collections.abc import Callable, Collection, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Final

from controlplane.base.errors import StorageError
from controlplane.base.formats.wording import counted
from controlplane.base.limits import MIB
from controlplane.base.rand import Rand
from controlplane.client.restic.command import Restic, ResticError
from controlplane.kube.backups import size_text
from controlplane.pb.quarterdeck.v1.backup_pb2 import SavedVolume, VolumeJobStatus
from controlplane.recovery.gateway import restic_format
from controlplane.recovery.gateway.access import RepositoryAccess
from controlplane.recovery.gateway.lock import ExclusiveLock
from controlplane.recovery.gateway.repair import RepositoryRepair
from controlplane.recovery.gateway.repository import VolumeRepository

log = logging.getLogger("quarterdeck.backup")

#: The trial reads about this much of each volume, and of the whole repository. It chooses the packs at random.
_VOLUME_SAMPLE_BYTES: Final = 256 * MIB
_REPOSITORY_SAMPLE_BYTES: Final = 1_024 * MIB
_CHECKING: Final = "checking the repository"


@dataclass(frozen=True, slots=True)
class RepositoryUpkeep:
    """One job, which reports in ``status``. The coroutines raise StorageError, ResticError or OSError."""

    repository: VolumeRepository
    access: RepositoryAccess
    restic: Restic
    rand: Rand
    status: VolumeJobStatus

    @property
    def _repair(self) -> RepositoryRepair:
        return RepositoryRepair(self.repository)

    async def try_backups(self, volumes: Collection[SavedVolume]) -> None:
        """Find all snapshots that lack data, and read samples."""
        # Backups may run meanwhile: restic lists the snapshots before the indexes, and accepts packs without an index.
        check = partial(self._run_restic, self.restic, "check", "--no-lock")
        index = await self._read(self.repository.load_index)
        await self._withdraw_bad_packs(list(self._sample(dict(index.sizes), _REPOSITORY_SAMPLE_BYTES)))
        damaged = await check()
        read_bytes = {}
        for volume in volumes:
            try:
                with self.access.reporting_reads(f"reading {volume.claim}"):
                    read_bytes[volume.handle] = await self.access.in_thread(self._read_sample, volume)
            except (ResticError, StorageError) as error:
                self.status.unreadable[volume.handle] = f"the backup of {volume.claim} cannot be read: {error}"
        await self._withdraw_bad_packs()
        if self.repository.suspects:  # a backup may also have withdrawn a pack since the check
            damaged = await check()
        self.status.damaged_snapshots.extend(damaged)
        for volume in volumes:
            if any(snapshot.startswith(volume.snapshot) for snapshot in damaged):
                why = f"{self.restic.location} has lost a part of its data"
                self.status.unreadable[volume.handle] = f"the backup of {volume.claim} cannot be read: {why}"
        sizes = [size for handle, size in read_bytes.items() if handle not in self.status.unreadable]
        read = f"{size_text(sum(sizes))} of {counted(len(sizes), 'volume')}"
        self.status.progress = f"read {read}, and checked the repository"

    async def prune(self) -> None:
        """Free the space that no snapshot needs."""
        await self.restic.run("unlock")  # removes only the locks of processes that have died
        index = await self._read(self.repository.load_index)
        # restic keeps any one copy of a blob, without reading it.
        await self._withdraw_bad_packs(await self._read(index.packs_with_duplicates))
        with tempfile.TemporaryDirectory(prefix="qd-prune-") as cache:  # without one, each directory costs a request
            damaged = await self._run_restic(replace(self.restic, cache=Path(cache)), "prune")
        if damaged:
            async with self.access.locked(self.restic, ExclusiveLock) as lock:
                await self._read(partial(self._repair.free_unused, lock))
        else:
            await self._read(self._repair.forget_spared)

    async def _read[T](self, work: Callable[[], T]) -> T:
        with self.access.reporting_reads(_CHECKING):
            return await self.access.in_thread(work)

    async def _withdraw_bad_packs(self, sample: Collection[str] = ()) -> bool:
        """Return whether there were any. A healthy repository needs no lock, so its trial also works on a full disk."""
        if bad := await self._read(partial(self._repair.find_bad_packs, sample)):
            async with self.access.locked(self.restic) as lock:
                await self._read(partial(self._repair.withdraw, bad, lock))
        return bool(bad)

    async def _run_restic(self, restic: Restic, verb: str, *options: str) -> list[str]:
        """Run a command that fails while a snapshot lacks data. Return those snapshots."""

        def tell(text: str) -> None:
            self.status.progress = f"restic {verb}: {text}"

        try:
            await restic.run(verb, *options, progress=tell)
        except ResticError as error:
            log.warning("event=backup_repository_in_doubt reason=%r", str(error))
            if damaged := await self._find_damaged():
                return damaged
            await restic.run(verb, *options, progress=tell)  # the search may have repaired the cause
        return []

    async def _find_damaged(self) -> list[str]:
        while True:
            try:
                survey = await self._read(self._repair.survey)
            except ResticError, StorageError:
                if not await self._withdraw_bad_packs():
                    raise
                continue
            if not survey.lost:
                return []
            async with self.access.locked(self.restic) as lock:
                if not await self._read(partial(self._repair.take_back, survey.lost, lock)):
                    return survey.damaged

    def _read_sample(self, volume: SavedVolume) -> int:
        """Return the number of bytes read. A pack that cannot be read becomes a suspect of the repository. Blocks."""
        index = self.repository.load_index()
        if not (nodes := self.repository.read_directories(index, volume.snapshot, [volume.handle])):
            raise ResticError(f"snapshot {volume.snapshot[:8]} has no files of {volume.claim}")
        names, incomplete = self._repair.walk(index, restic_format.references_of(json.dumps({"nodes": nodes}).encode()))
        packs = index.by_pack(names - incomplete)
        sizes = {pack: sum(blob.content_bytes or blob.length for blob in blobs) for pack, blobs in packs.items()}
        chosen = list(self._sample(sizes, _VOLUME_SAMPLE_BYTES))
        for pack in chosen:
            with suppress(ResticError, StorageError):  # the caller examines all suspects
                self.repository.read_blobs(pack, packs[pack])
        return volume.size_bytes if len(chosen) == len(packs) else sum(sizes[pack] for pack in chosen)

    def _sample(self, sizes: Mapping[str, int], bytes_max: int) -> Iterator[str]:
        for pack in sorted(sizes, key=lambda _: self.rand.random()):
            if bytes_max <= 0:
                return
            bytes_max -= sizes[pack]
            yield pack
