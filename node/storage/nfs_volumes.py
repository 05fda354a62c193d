"""Mounts NFS volumes, with the machine's ``mount.nfs``. This needs root."""

from __future__ import annotations

import asyncio
import os
import weakref
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from controlplane.base.files.directories import is_mounted
from node.layout import Layout
from node.rules.environment import ContainerConfigError
from node.storage.mount_points import INERT, NFS, run_tool

__all__ = ["NfsExport", "is_nfs_mount_point", "mount_nfs", "release_nfs"]

_MOUNT_S: Final = 60.0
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
    return NFS.contains(layout, path)


async def mount_nfs(layout: Layout, uid: str, name: str, export: NfsExport) -> Path:
    """Mount the volume ``name`` of a pod, unless it is mounted. Return the mount point.

    Raises:
        ContainerConfigError: the volume cannot be mounted now.
        OSError: a disk operation failed.
    """
    if os.geteuid() != 0:
        raise ContainerConfigError("only an agent that runs as root can mount NFS volumes")
    target = NFS.make(layout, uid, name)
    async with _locks.setdefault(target, asyncio.Lock()):
        if not is_mounted(target):
            await _mount(export, target)
    return target


async def _mount(export: NfsExport, target: Path) -> None:
    options = ",".join((*INERT, *export.options, *(["ro"] if export.read_only else [])))
    try:
        async with asyncio.timeout(_MOUNT_S):
            _, errors = await run_tool("mount", "-t", "nfs", "-o", options, "--", str(export), str(target))
    except TimeoutError:
        raise ContainerConfigError(f"cannot mount {export}: the server has not answered in {_MOUNT_S:.0f} s") from None
    if not is_mounted(target):  # with the option bg, mount succeeds without a mount
        why = errors or "nothing was mounted"
        raise ContainerConfigError(f"cannot mount {export}: {why}. The node needs the package nfs-common or nfs-utils")


def release_nfs(layout: Layout, uid: str) -> None:
    """Unmount the NFS volumes of a pod. None of its containers may be running. Raises OSError."""
    NFS.release(layout, uid)
