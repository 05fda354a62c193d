"""Keeps the directories with Secrets and tokens in memory, so that a node's disk does not reveal them.

Root mounts a file system on each directory. Another user gets a link into /dev/shm. Both outlast the agent, but not a
reboot, and ``unmount_below`` frees both. An agent that can do neither uses the disk.
"""

from __future__ import annotations

import os
import tempfile
from contextlib import suppress
from pathlib import Path
from typing import Final

from controlplane.base.files.directories import remove_tree, unmount_below
from controlplane.base.files.memory_links import can_link_to_memory, leads_to_memory, link_to_memory
from controlplane.base.host.mount_table import read_mounts
from node.runtime.helper import linux

__all__ = ["SecretMemory", "can_mount_memory", "has_mounts_of", "is_in_memory", "is_lost"]

#: The size of one mounted directory.
_BYTES_MAX: Final = 256 << 20


class SecretMemory:
    """Creates directories for secrets. ``may_mount``: the agent can mount file systems."""

    def __init__(self, *, may_mount: bool) -> None:
        self._may_mount = may_mount
        # The containers of root have other users, who could not follow a link into its folder.
        self.is_available = may_mount or (os.geteuid() != 0 and can_link_to_memory())

    def make(self, directory: Path) -> None:
        """Create an empty directory in memory, unless it is there already. Files on the disk in its place are deleted,
        so no container may use them. Raises OSError."""
        if is_in_memory(directory):
            return
        if directory.is_symlink():
            directory.unlink()
        elif self.is_available and directory.exists():
            remove_tree(directory)
        directory.parent.mkdir(parents=True, exist_ok=True)
        if self.is_available and not self._may_mount:
            link_to_memory(directory)
            return
        directory.mkdir(exist_ok=True)
        if self._may_mount:
            linux.mount("tmpfs", str(directory), "tmpfs", linux.NOSUID | linux.NODEV, f"size={_BYTES_MAX},mode=755")


def can_mount_memory() -> bool:
    """Return whether this agent may mount file systems in memory, after a test. This usually needs root."""
    try:
        with tempfile.TemporaryDirectory() as directory:
            linux.mount_memory(directory, 4096)
            unmount_below(Path(directory))
    except OSError:
        return False
    return True


def is_in_memory(directory: Path) -> bool:
    return leads_to_memory(directory) or os.path.ismount(directory)


def is_lost(directory: Path) -> bool:
    """Whether a directory is a link from before a reboot. It must not be followed."""
    return directory.is_symlink() and not leads_to_memory(directory)


def has_mounts_of(pod_directory: Path) -> bool:
    """Return whether any process has mounted files of a pod, as each of its containers does. This reads much."""
    part = f"/{pod_directory.name}/"
    for process in Path("/proc").glob("[0-9]*"):
        with suppress(OSError):  # the process has ended
            if any(part in mount.root for mount in read_mounts(process)):
                return True
    return False
