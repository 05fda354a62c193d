"""Mounts NFS volumes, with the machine's ``mount.nfs``. This needs root.

The mount points are outside the pod's directory, which has only a link to them. So measuring or deleting the files of a
pod never reaches the server. A mount point is only ever removed with ``rmdir``.
"""

from __future__ import annotations

import asyncio
import os
import weakref
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from controlplane.base.directories import is_mounted, unmount_below
from controlplane.base.tether import tethered
from node.layout import Layout
from node.rules.environment import ContainerConfigError

__all__ = ["NfsExport", "is_nfs_mount_point", "mount_nfs", "release_nfs"]

_FOLDER: Final = ".nfs"
_MOUNT_S: Final = 60.0
#: A user can name any server, which must not provide devices or set-user-ID programs. ``mountOptions`` override this.
_INERT: Final = ("nosuid", "nodev")
_SYSTEM_PATH: Final = "/usr/sbin:/sbin:/usr/bin:/bin"
#: The containers of a pod start at the same time, and each asks for the mount.
_locks: weakref.WeakValueDictionary[Path, asyncio.Lock] = weakref.WeakValueDictionary()


@dataclass(frozen=True, slots=True)
class NfsExport:
    """A directory of an NFS server, and the options to mount it with."""

    server: str
    path: str
    read_only: bool = False
    options: tuple[str, ...] = ()

    def __str__(self) -> str:
        is_bare_ipv6 = ":" in self.server and not self.server.startswith("[")
        return f"[{self.server}]:{self.path}" if is_bare_ipv6 else f"{self.server}:{self.path}"


def is_nfs_mount_point(layout: Layout, path: Path) -> bool:
    return path.is_relative_to(layout.persistent / _FOLDER)


async def mount_nfs(layout: Layout, uid: str, name: str, export: NfsExport) -> Path:
    """Mount the volume ``name`` of a pod, unless it is mounted. Return the mount point.

    Raises:
        ContainerConfigError: the volume cannot be mounted now.
        OSError: a disk operation failed.
    """
    if os.geteuid() != 0:
        raise ContainerConfigError("only an agent that runs as root can mount NFS volumes")
    target = layout.persistent / _FOLDER / layout.pod(uid).name / layout.volume(uid, name).name
    async with _locks.setdefault(target, asyncio.Lock()):
        if not is_mounted(target):
            for directory in (target.parent.parent, target.parent, target):
                directory.mkdir(exist_ok=True)
                directory.chmod(0o711)
            await _mount(export, target)
    return target


async def _mount(export: NfsExport, target: Path) -> None:
    options = ",".join((*_INERT, *export.options, *(["ro"] if export.read_only else [])))
    argv = ["mount", "-t", "nfs", "-o", options, "--", str(export), str(target)]
    env = {"PATH": f"{os.environ.get('PATH', _SYSTEM_PATH)}:{_SYSTEM_PATH}", "LC_ALL": "C"}
    try:
        async with asyncio.timeout(_MOUNT_S), tethered(argv, env=env) as program:
            await program.wait()
    except TimeoutError:
        raise ContainerConfigError(f"cannot mount {export}: the server has not answered in {_MOUNT_S:.0f} s") from None
    if not is_mounted(target):  # with the option bg, mount succeeds without a mount
        why = " ".join(program.errors)[:500] or "nothing was mounted"
        raise ContainerConfigError(f"cannot mount {export}: {why}. The node needs the package nfs-common or nfs-utils")


def release_nfs(layout: Layout, uid: str) -> None:
    """Unmount the NFS volumes of a pod. None of its containers may be running. Raises OSError."""
    directory = layout.persistent / _FOLDER / layout.pod(uid).name
    if directory.is_dir():
        unmount_below(directory)
        for target in directory.iterdir():
            target.rmdir()
        directory.rmdir()
