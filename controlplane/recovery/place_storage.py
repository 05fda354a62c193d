"""Finds out whether the directory of ``qd backup enable`` would be lost with the machines, and reports it.

Every replica looks, because one machine may export its own disk to the others. It looks again and again, because the
directory below a share that is no longer mounted may have the marker too.
"""

from __future__ import annotations

import contextlib
import logging
import os
from collections.abc import Callable, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Final

from controlplane.base.clock import Clock, next_tick
from controlplane.base.errors import QuarterdeckError
from controlplane.base.host.mount_table import MountEntry, read_mounts
from controlplane.client.backup_objects import write_status
from controlplane.client.interface import ApiClient
from controlplane.kube.backups import BackupSettings, BackupStatus, PlaceStorage, StorageReport
from controlplane.recovery.place import BackupPlace
from controlplane.recovery.saver import Worker

__all__ = ["StorageWatch", "storage_at", "storage_in"]

log = logging.getLogger("quarterdeck.backup")

_LOOK_S: Final = 10.0
_IN_MEMORY: Final = ("tmpfs", "ramfs", "devtmpfs")
_ON_SERVERS: Final = (
    "9p",
    "afs",
    "beegfs",
    "ceph",
    "cifs",
    "fuse.ceph-fuse",
    "fuse.gcsfuse",
    "fuse.glusterfs",
    "fuse.s3fs",
    "fuse.sshfs",
    "gpfs",
    "lustre",
    "nfs",
    "nfs4",
    "smb3",
)
_LOOPBACK: Final = ("addr=127.", "addr=::1")
#: From the safest to the least safe.
_ORDER: Final = (PlaceStorage.REMOTE, PlaceStorage.ATTACHED, PlaceStorage.OWN)


def storage_at(place: Path, data_dir: Path) -> str:
    """Return the ``PlaceStorage`` of a directory. Blocks. Raises OSError."""
    return storage_in(read_mounts(), place.resolve(), data_dir.resolve(), Path("/sys"))


def storage_in(mounts: Sequence[MountEntry], place: Path, data_dir: Path, sysfs: Path) -> str:
    """Like :func:`storage_at`, for paths without links. The own disks are those of the system and of the data."""
    mount = _mount_of(mounts, place)
    if mount.file_system in _ON_SERVERS:
        is_served_here = any(option.startswith(_LOOPBACK) for option in mount.options)
        return PlaceStorage.OWN if is_served_here else PlaceStorage.REMOTE
    own = _disks(_mount_of(mounts, Path("/")), sysfs) | _disks(_mount_of(mounts, data_dir), sysfs)
    if mount.file_system in _IN_MEMORY or own & _disks(mount, sysfs):
        return PlaceStorage.OWN
    return PlaceStorage.ATTACHED


def _mount_of(mounts: Sequence[MountEntry], path: Path) -> MountEntry:
    """Return the mount that shows a path. A mount hides the earlier mounts at and below its mount point."""
    above = [one for one in mounts if path.is_relative_to(one.mount_point)]
    # A chroot has no entry for its root, and the system's root may be listed after the mounts below it.
    unlisted = MountEntry("", "/", "/", "", "", [])
    return max(reversed(above), key=lambda one: one.mount_point != "/", default=unlisted)


def _disks(mount: MountEntry, sysfs: Path) -> set[str]:
    """Name the disks below a file system. The device numbers of btrfs and ZFS belong to no block device."""
    if mount.file_system == "zfs":
        return {mount.source.partition("/")[0]}
    by_name = sysfs / "class/block" / os.path.basename(os.path.realpath(mount.source))
    if (by_number := sysfs / "dev/block" / mount.device).is_symlink():
        return _whole_disks(by_number)
    return _whole_disks(by_name) if by_name.is_symlink() else {mount.device}


def _whole_disks(link: Path) -> set[str]:
    """Follow a block device through partitions, LVM, RAID and encryption."""
    device = link.resolve()
    if (device / "partition").exists():
        device = device.parent
    return {disk for lower in device.glob("slaves/*") for disk in _whole_disks(lower)} or {device.name}


class StorageWatch:
    """Keeps the least safe finding of all replicas in the status. ``status`` returns the last known status.

    Args:
        own: this replica's report, without its ``storage``.
    """

    def __init__(
        self,
        settings: BackupSettings,
        own: StorageReport,
        data_dir: Path,
        client: ApiClient,
        status: Callable[[], BackupStatus],
    ) -> None:
        self._settings = settings
        self._own = own
        self._data_dir = data_dir
        self._client = client
        self._status = status

    async def run(self, clock: Clock) -> None:
        """Report until cancelled."""
        with contextlib.closing(Worker("place-storage")) as worker:
            while True:
                try:
                    if storage := await worker.run(self._look):
                        await self.report(storage)
                except (QuarterdeckError, OSError) as error:  # the archive reports a location that fails
                    log.debug("event=backup_storage_unknown error=%r", str(error))
                await next_tick(clock, _LOOK_S)

    def _look(self) -> str:
        """Return an empty string if the place is a bucket, or is not mounted."""
        settings = self._settings
        if settings.is_bucket or BackupPlace(settings).stored_id() != settings.place_id:
            return ""
        return storage_at(Path(settings.place), self._data_dir)

    async def report(self, storage: str) -> None:
        """Store a finding, unless another replica has reported one that is at least as bad. Raises ApiError."""
        own = replace(self._own, storage=storage)
        stored = self._status().storage
        is_foreign = stored.since_ms == own.since_ms and stored.replica != own.replica
        if own != stored and not (is_foreign and stored.storage in _ORDER[_ORDER.index(storage) :]):
            await write_status(self._client, "storage", own)
