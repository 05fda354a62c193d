"""Keeps the VolumeBackups equal to the backups in the place, and deletes expired backups.

The place is the truth. A backup exists if the store or the cluster's catalog in the place has its record, and restic's
repository has its snapshot. So a record that the store has lost comes back, and a record without a snapshot goes.

Invariant: a snapshot is deleted only if this cluster has recorded or made it, its retention has let all its volumes
expire, and the catalog of no other cluster lists it.
"""

from __future__ import annotations

import asyncio
import contextlib
import importlib
from collections.abc import Awaitable, Callable, Collection, Iterable, Sequence
from dataclasses import replace
from typing import TYPE_CHECKING, Final

from controlplane.base.errors import ConfigError, CorruptStateError, StorageError
from controlplane.base.timing.witnessed_time import ClockWatch, is_future
from controlplane.client.backup_objects import VOLUME_BACKUPS, backup_object, list_records
from controlplane.client.interface import AlreadyExistsError, ApiError, FencedError, NotFoundError
from controlplane.controllers.backups.backups_decide import expired
from controlplane.controllers.backups.inventory import VolumeInventory
from controlplane.controllers.backups.pack_watch import PackWatch
from controlplane.controllers.base import Environment
from controlplane.kube.backups import (
    NEXT_RESTORE,
    RESTORE,
    UNDO_MS,
    BackupSettings,
    VolumeBackup,
    claim_of,
    complete_backups,
    current_backup,
    last_backup,
    order_of,
)
from controlplane.kube.volume_groups import home_of
from controlplane.kube.volume_history import VolumeCatalog, VolumeHistory, history_of
from controlplane.kube.volume_lineage import source_volume
from controlplane.kube.volumes import class_of
from controlplane.pb.k8s.core_v1_pb2 import PersistentVolume
from controlplane.pb.quarterdeck.v1.backup_pb2 import SaveResult, SaveVolumes, VolumeJob

if TYPE_CHECKING:
    from controlplane.recovery.volume_catalog import CatalogFiles

__all__ = ["BackupCatalog", "OpenPlace", "open_place"]

OpenPlace = Callable[[BackupSettings], Awaitable["CatalogFiles"]]

#: A listing may lack a snapshot that another machine has written this recently, as on NFS.
_LISTED_AFTER_S: Final = 120.0
_DELETIONS_MAX: Final = 1_000
#: restic 0.14 reports only this many digits of the id of a new snapshot.
_DIGITS: Final = 8


async def open_place(settings: BackupSettings) -> CatalogFiles:
    # Managers of clusters without backups never need this module, and importing it would block the event loop.
    module = await asyncio.to_thread(importlib.import_module, "controlplane.recovery.volume_catalog")
    files: CatalogFiles = module.CatalogFiles(settings)
    return files


class BackupCatalog:
    """The backups of volumes. The coroutines raise ApiError.

    Attributes:
        backups: the complete backups, by name.
        histories: the histories in the place, by volume. None: the place has not been read yet.
        failure: why the last :meth:`sync` has failed, or an empty string.
        changes, synced: the number of changes, and that number at the start of the last sync that has ended.
        is_own: whether this cluster writes to the place. A restored copy only reads the catalog of its original.
        has_deleted: set when snapshots are deleted.
        others: the other clusters that have a catalog in the place.
        abandoned: the snapshots that failed backups have left.
        watch: gives the ages by which backups and replaced files expire.
        packs: notices the loss of data files.

    Args:
        wake: asks for a call of :meth:`sync`.
    """

    def __init__(
        self,
        env: Environment,
        inventory: VolumeInventory,
        settings: BackupSettings,
        files: CatalogFiles,
        cluster_id: str,
        wake: Callable[[], None],
    ) -> None:
        self._env = env
        self._inventory = inventory
        self._settings = settings
        self._files = files
        self._wake = wake
        self._cluster = settings.cluster_id or cluster_id
        self._records: dict[str, VolumeBackup] = {}
        self._by_volume: dict[str, list[VolumeBackup]] = {}
        #: When this term has recorded each snapshot that no listing has shown yet.
        self._unlisted_s: dict[str, float] = {}
        self.backups: dict[str, VolumeBackup] = {}
        self.histories: dict[str, VolumeHistory] | None = None
        self.failure = ""
        self.changes = self.synced = 0
        self.is_own = self._cluster == cluster_id
        self.has_deleted = False
        self.others: list[str] = []
        self.abandoned: set[str] = set()
        self.watch = ClockWatch(env.clock)
        self.packs = PackWatch(files, settings.place_id, env.clock)

    def close(self) -> None:
        self._files.close()

    def changed(self) -> None:
        """Note that the place lacks a change of the backups or of a history."""
        self.changes += 1
        self._wake()

    def current(self, volume: PersistentVolume) -> VolumeBackup | None:
        """See ``current_backup``. The backups of other volumes are searched only if the volume has no suitable one."""
        own = self._by_volume.get(volume.metadata.name, ())
        return current_backup(volume, own) or current_backup(volume, self.backups.values())

    def last(self, volume: PersistentVolume) -> VolumeBackup | None:
        """Return the newest backup of the volume's own files, even if it is damaged."""
        return last_backup(volume, home_of(volume)[1], self._by_volume.get(volume.metadata.name, ()))

    def is_published(self, volume: PersistentVolume) -> bool:
        """Whether the place has the volume's history, so that no rewind of the objects can lose it."""
        if self.histories is None:
            return False
        return not self.is_own or self.histories.get(volume.metadata.name) == history_of(volume)

    def save_job(self, job_id: str, volumes: Sequence[PersistentVolume], handles: Sequence[str]) -> VolumeJob:
        parents = [one for volume in volumes for one in self._by_volume.get(volume.metadata.name, ())]
        parent = max((one for one in parents if one.handle in handles), key=lambda one: one.rank, default=None)
        tags = [f"claim={claim_of(volume)}" for volume in volumes]
        return VolumeJob(
            id=job_id, save=SaveVolumes(handles=handles, tags=tags, parent=parent.snapshot if parent else "")
        )

    # -- the store ---------------------------------------------------------------------------------------------------

    async def load(self) -> None:
        self._records = {one.name: one for one in await list_records(self._env.client, self._settings.place_id)}
        self._index()
        self.changed()

    def _index(self) -> None:
        self.backups, self._by_volume = {one.name: one for one in complete_backups(self._records.values())}, {}
        for backup in self.backups.values():
            self._by_volume.setdefault(backup.volume, []).append(backup)

    async def record(
        self,
        volumes: Sequence[PersistentVolume],
        node: str,
        result: SaveResult,
        *,
        is_replaced: bool = False,
        follows: str | None = None,
    ) -> list[VolumeBackup]:
        """Store the result of a job that has saved these volumes.

        Args:
            is_replaced: a restore replaces these files.
            follows: for files that were replaced earlier, the name of their last backup. They rank directly after it.
        """
        if follows is None:
            order_ms = max([result.time_ms, *(one.rank[0] + 1 for one in self._records.values())])
        else:
            order_ms = self._records[follows].rank[0] if follows in self._records else result.time_ms
        made = [
            VolumeBackup(
                volume=volume.metadata.name, claim=claim_of(volume), node=node, handle=saved.handle,
                place_id=self._settings.place_id, snapshot=saved.snapshot, time_ms=result.time_ms,
                size_bytes=saved.size_bytes, files=saved.files, sparse=saved.sparse, method=result.method,
                pause_ms=result.pause_ms, added_bytes=result.added_bytes, draft=result.draft,
                capacity=volume.spec.capacity["storage"].string, storage_class=class_of(volume),
                reclaim_policy=volume.spec.persistentVolumeReclaimPolicy, parts=len(volumes),
                replaced_ms=self._env.clock.wall_ms() if is_replaced else 0,
                source_volume=source_volume(volume, saved.handle, self.backups), order_ms=order_ms,
            )
            for volume, saved in zip(volumes, result.volumes, strict=True)
        ]  # fmt: skip
        self._unlisted_s[made[0].snapshot[:_DIGITS]] = self._env.clock.monotonic()
        await self._store(made)
        self.changed()
        return made

    async def mark_tried(self, names: Iterable[str]) -> None:
        now_ms = self._env.clock.wall_ms()
        await self._store([replace(self.backups[name], tried_ms=now_ms) for name in names if name in self.backups])
        self.changed()

    async def mark_damaged(self, snapshots: Collection[str]) -> None:
        """Record that exactly these snapshots lack data. The others may have healed."""
        damaged = {snapshot[:_DIGITS] for snapshot in snapshots}
        wrong = [one for one in self._records.values() if one.damaged != (one.snapshot[:_DIGITS] in damaged)]
        await self._store([replace(one, damaged=not one.damaged) for one in wrong])
        self.changed()

    async def mark_misdated(self, volumes: Iterable[PersistentVolume]) -> None:
        """Record which current backups have a time in the future. They would look fresh when that time comes."""
        now_ms = self._env.clock.wall_ms()
        current = filter(None, map(self.current, volumes))
        if found := [one for one in current if is_future(one.time_ms, now_ms) and not one.misdated]:
            await self._store([replace(one, misdated=True) for one in found])
            self.changed()

    async def _store(self, backups: Sequence[VolumeBackup], removed: Collection[str] = ()) -> None:
        client = self._env.client
        try:
            for backup in backups:
                try:
                    await client.create(backup_object(backup))
                except AlreadyExistsError:
                    await client.patch(VOLUME_BACKUPS, backup.name, {"spec": backup.to_json()})
                self._records[backup.name] = backup
            for name in removed:
                with contextlib.suppress(NotFoundError):
                    await client.delete(VOLUME_BACKUPS, name)
                self._records.pop(name, None)
        finally:
            if backups or removed:
                self._index()

    # -- the place ---------------------------------------------------------------------------------------------------

    async def sync(self, *, clean_up: bool, spared: Collection[str]) -> None:
        """Bring the store and the place into agreement. Only one call may run at a time. Raises only FencedError.

        Args:
            clean_up: also delete expired backups, except those of the volumes in ``spared``.
        """
        changes = self.changes
        try:
            await self._sync(clean_up=clean_up, spared=spared)
            self.failure = ""
        except FencedError:
            raise
        except (StorageError, ConfigError, CorruptStateError, ApiError) as error:
            self.failure = str(error)
        self.synced = changes

    async def _sync(self, *, clean_up: bool, spared: Collection[str]) -> None:
        files, predecessor = self._files, self._settings.predecessor
        clusters = await files.clusters()
        self.others = [one for one in clusters if one != self._cluster]
        stored = await files.read(self._cluster) if self._cluster in clusters else None
        known = stored or VolumeCatalog((await files.read(predecessor)).backups if predecessor in clusters else {})
        self.histories = dict(known.histories)
        listed_s = self._env.clock.monotonic()
        snapshots = {one[:_DIGITS]: one for one in await files.snapshots()}
        self._unlisted_s = {
            key: at_s for key, at_s in self._unlisted_s.items()
            if key not in snapshots and listed_s - at_s < _LISTED_AFTER_S
        }  # fmt: skip
        absent = await self._merge(known, snapshots.keys() | self._unlisted_s.keys())
        if not self.is_own:
            return
        if clean_up:  # before the write, which fails in a full place
            await self._delete_expired(snapshots, spared)
        wanted = VolumeCatalog(absent | self._records, self._newest_histories())
        if wanted != (stored or VolumeCatalog()):
            await files.write(self._cluster, wanted)
        self.histories = dict(wanted.histories)

    async def _merge(self, known: VolumeCatalog, snapshots: Collection[str]) -> dict[str, VolumeBackup]:
        """Give the store the records of all existing snapshots, and no others. Return the records of missing snapshots.
        The catalog keeps them for a while, because a user may put the files back."""
        merged = dict(self._records)
        for name, theirs in known.backups.items():
            ours = merged.setdefault(name, theirs)
            if ours.tried_ms < theirs.tried_ms:
                merged[name] = replace(ours, tried_ms=theirs.tried_ms)
        absent = {name: one for name, one in merged.items() if one.snapshot[:_DIGITS] not in snapshots}
        new = [one for name, one in merged.items() if name not in absent and self._records.get(name) is not one]
        await self._store(new, [name for name in absent if name in self._records])
        return dict(sorted(absent.items(), key=lambda pair: pair[1].rank)[-_DELETIONS_MAX:])

    def _newest_histories(self) -> dict[str, VolumeHistory]:
        """Merge the histories. Those of a group change together, when its order has ended for all its volumes."""
        volumes = self._inventory.volumes()
        busy = {name for order in map(order_of, volumes.values()) if order and order.step for name in order.group}
        merged = {key: one for key, one in (self.histories or {}).items() if key in volumes or key in self._by_volume}
        for name, volume in volumes.items():
            if name not in busy and history_of(volume).changed_ms > merged.get(name, VolumeHistory()).changed_ms:
                merged[name] = history_of(volume)
        return merged

    def _needed(self, spared: Collection[str]) -> set[str]:
        """The backups that volumes, orders and undos rely on."""
        volumes = self._inventory.volumes()
        time = self.watch.read()
        needed = {one.name for volume in spared for one in self._by_volume.get(volume, ())}
        for volume in volumes.values():
            needed |= {one.name for one in (self.last(volume), self.current(volume)) if one is not None}
            for order in filter(None, (order_of(volume, RESTORE), order_of(volume, NEXT_RESTORE))):
                needed |= {order.backup, *order.group.values()}
        for name, history in (
            *(self.histories or {}).items(),
            *((key, history_of(one)) for key, one in volumes.items()),
        ):
            if history.replaced and (name in volumes or time.age_ms(history.changed_ms) < UNDO_MS):
                needed |= {history.backup, *(one.backup for one in history.replaced)}
        return needed

    async def _delete_expired(self, snapshots: dict[str, str], spared: Collection[str]) -> None:
        kept = {one.snapshot for other in self.others for one in (await self._files.read(other)).backups.values()}
        volumes = self._inventory.volumes()
        time = self.watch.read()
        orphans = (max(own, key=lambda one: one.rank) for key, own in self._by_volume.items() if key not in volumes)
        await self._store([replace(one, orphaned_ms=time.now_ms) for one in orphans if not one.orphaned_ms])
        old = expired(self.backups.values(), self._settings, volumes, self._needed(spared), time.now_ms, time.gaps)
        incomplete = (one for name, one in self._records.items() if name not in self.backups)
        old += [one for one in incomplete if time.age_ms(one.time_ms) > UNDO_MS]
        gone = set(sorted({one.snapshot for one in old})[:_DELETIONS_MAX])
        kept |= {one.snapshot for one in self._records.values()} - gone
        useless = {*gone, *self.abandoned, *(one.draft for one in self._records.values())}
        keys = {one[:_DIGITS] for one in useless} - {one[:_DIGITS] for one in kept}
        # The records go first, so that no new order chooses them. If the deletion fails, the next sync restores them.
        await self._store([], [one.name for one in old if one.snapshot in gone])
        self.abandoned |= gone
        if ids := [snapshots[key] for key in sorted(keys) if key in snapshots]:
            self.has_deleted = True
            await self._files.remove_snapshots(ids)
        self.abandoned -= useless
