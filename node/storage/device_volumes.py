"""Provides ``local`` PersistentVolumes whose path is a block device. This needs root.

Each pod has its own mount of the device. The kernel opens the file system only once, and closes it with the last mount,
so the agent does not count the users.

With ``volumeMode: Block``, a pod gets its own device file, because a container could change the owner of the host's.
That file is in memory, because its number may mean another disk after a reboot.
"""

from __future__ import annotations

import asyncio
import logging
import os
import shlex
import stat
import weakref
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from controlplane.base.event_loop.cancellation import despite_cancellation
from controlplane.base.files.directories import is_mounted
from controlplane.base.files.presence import glob
from node.layout import Layout
from node.rules.environment import ContainerConfigError
from node.runtime.helper.linux import NOEXEC, NOSUID, mount
from node.storage.mount_points import DISKS, INERT, RAW_DEVICES, run_tool
from node.storage.slow_calls import in_own_thread

__all__ = ["DEVICE_FILE", "FileSystem", "map_device", "mount_device", "release_devices"]

log = logging.getLogger("quarterdeck.volumes")

#: The name of the device file in a mount point of ``RAW_DEVICES``.
DEVICE_FILE: Final = "device"
_FORMATS: Final = ("ext2", "ext3", "ext4", "xfs", "btrfs")
#: The exit code of blkid if it finds neither a signature nor a partition table, and also after some read errors.
_NOTHING_FOUND: Final = 2
_TOOL_S: Final = 120.0
_BLANK_BYTES: Final = 1 << 20
#: A lock for each device number. Pods that start at the same time must not both format a device.
_locks: weakref.WeakValueDictionary[int, asyncio.Lock] = weakref.WeakValueDictionary()


@dataclass(frozen=True, slots=True)
class FileSystem:
    """The ``fsType`` of a volume, which may be empty, and the options to mount it with."""

    type: str = ""
    options: tuple[str, ...] = ()

    @property
    def is_read_only(self) -> bool:
        return "ro" in ",".join(self.options).split(",")


async def mount_device(
    layout: Layout, uid: str, name: str, device: Path, wanted: FileSystem, *, may_format: bool
) -> Path:
    """Mount the volume ``name`` of a pod, unless it is mounted. Return the mount point.

    Raises:
        ContainerConfigError: the volume cannot be mounted now.
        OSError: a disk operation failed.
    """
    device = await in_own_thread(device.resolve)  # a link must not change between the probe and the formatting
    async with _locks.setdefault(_status(device).st_rdev, asyncio.Lock()):
        target = DISKS.make(layout, uid, name)
        if is_mounted(target):
            return target
        if await _run_in_time("blkid", "-p", str(device)) == (_NOTHING_FOUND, ""):
            # Half a file system would be neither blank nor usable.
            await despite_cancellation(_format(layout, device, wanted.type or "ext4", is_allowed=may_format))
        options = ",".join((*INERT, *wanted.options))
        _, errors = await _run_in_time(
            "mount", "-t", wanted.type or "auto", "-o", options, "--", str(device), str(target)
        )
        if not is_mounted(target):
            raise ContainerConfigError(f"cannot mount {device}: {errors or 'nothing was mounted'}")
    return target


async def _run_in_time(*argv: str) -> tuple[int, str]:
    """Run a tool that needs only a moment. If it hangs, the next attempt gets the device's lock."""
    try:
        return await asyncio.wait_for(run_tool(*argv), _TOOL_S)
    except TimeoutError:
        raise ContainerConfigError(f"`{shlex.join(argv)}` has not ended within {_TOOL_S:g} s") from None


async def _format(layout: Layout, device: Path, fs_type: str, *, is_allowed: bool) -> None:
    """Create a file system on a device.

    Invariant: the administrator has allowed formatting, the volume is writable, blkid has found no signature and no
    partition table without an error, neither the kernel nor a pod uses the device, and both of its ends have only
    zeros. mkfs is never forced.
    """
    command = (f"mkfs.{fs_type}", str(device))
    if not is_allowed:
        why = "the agent formats only writable volumes, and only with --format-blank-devices"
    elif fs_type not in _FORMATS:
        why = f"the agent creates only {', '.join(_FORMATS)}"
    else:
        why = await in_own_thread(lambda: _why_not_blank(layout, device))
    if why:
        advice = f"If it has no data, run `{shlex.join(command)}` on the node"
        raise ContainerConfigError(f"{device} has no file system, and {why}. {advice}")
    log.warning("event=formatting_device device=%s type=%s", device, fs_type)
    code, errors = await run_tool(*command)
    if code != 0:
        raise ContainerConfigError(f"`{shlex.join(command)}` failed: {errors}")


def _why_not_blank(layout: Layout, device: Path) -> str:
    """Return the reason why a device without a signature may have data. Empty if there is none."""
    try:
        of_pods = glob(layout.persistent / RAW_DEVICES.folder, f"*/*/{DEVICE_FILE}")
        if device.stat().st_rdev in (one.stat().st_rdev for one in of_pods):
            return "a pod uses it with volumeMode Block"
        with open(os.open(device, os.O_RDONLY | os.O_EXCL), "rb") as file:  # fails if the kernel uses the device
            start = file.read(_BLANK_BYTES)
            file.seek(-_BLANK_BYTES, os.SEEK_END)
            return "" if start == file.read() == bytes(_BLANK_BYTES) else "it is not blank"
    except OSError as error:
        return f"it cannot be checked: {error.strerror}"


def map_device(layout: Layout, uid: str, name: str, device: Path, gid: int | None) -> Path:
    """Create the device file for the volume ``name`` of a pod, and return its directory. The file has the owner and
    mode of the host's, and the group ``gid`` may also use it. Raises the same errors as :func:`mount_device`."""
    status = _status(device)
    target = RAW_DEVICES.make(layout, uid, name)
    if not is_mounted(target):
        mount("tmpfs", str(target), "tmpfs", NOSUID | NOEXEC, "size=4k,mode=711")
    if not (file := target / DEVICE_FILE).exists():
        os.mknod(file, stat.S_IFBLK, status.st_rdev)
    os.chown(file, status.st_uid, status.st_gid if gid is None else gid)
    file.chmod(stat.S_IMODE(status.st_mode) | (0 if gid is None else 0o060))
    return target


def _status(device: Path) -> os.stat_result:
    if os.geteuid() != 0:
        raise ContainerConfigError("only an agent that runs as root can use block devices")
    if not device.is_absolute() or not device.is_block_device():
        raise ContainerConfigError(f"{device} is not a block device on this node")
    return device.stat()


async def release_devices(layout: Layout, uid: str) -> None:
    """Unmount the devices of a pod. None of its containers may be running. Raises OSError."""
    RAW_DEVICES.release(layout, uid)
    if DISKS.of_pod(layout, uid).exists():
        await in_own_thread(lambda: DISKS.release(layout, uid))  # the last unmount waits for all cached writes
