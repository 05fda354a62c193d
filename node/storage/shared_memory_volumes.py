"""Keeps ``emptyDir`` volumes with the medium ``Memory`` in ``/dev/shm``, for agents without root, which cannot mount.

The pod's directory has a link to each volume. The volume lies in a directory that only the agent's user can enter. Only
eviction enforces its ``sizeLimit``.

Invariant: the agent uses and removes only directories in ``/dev/shm`` that have its prefix and belong to its user.
After a reboot, a link leads nowhere, and another user could create its target.
"""

from __future__ import annotations

import os
import tempfile
from pathlib import Path
from typing import Final

from controlplane.base.files.directories import remove_tree
from controlplane.base.files.memory_links import can_link_to_memory
from controlplane.pb.k8s.core_v1_pb2 import Pod
from node.layout import Layout
from node.storage.memory_volumes import is_in_memory

__all__ = ["has_shared_memory", "make_in_shared_memory", "release_shared_memory"]

_SHM: Final = Path("/dev/shm")  # noqa: S108 - each volume gets a private directory
_PREFIX: Final = "quarterdeck-volume-"


def has_shared_memory() -> bool:
    """Return whether this agent can keep volumes in ``/dev/shm``. Root mounts volumes instead."""
    return os.geteuid() != 0 and can_link_to_memory()


def make_in_shared_memory(layout: Layout, pod: Pod) -> None:
    """Create the missing volumes of a pod. Those of releases up to 0.9.0 stay on the disk. Raises OSError."""
    for volume in filter(is_in_memory, pod.spec.volumes):
        link = layout.volume(pod.metadata.uid, volume.name)
        if link.is_symlink() and not _is_ours(link.readlink().parent):
            link.unlink()
        if not os.path.lexists(link):
            link.parent.mkdir(parents=True, exist_ok=True)
            target = Path(tempfile.mkdtemp(prefix=_PREFIX, dir=_SHM), "volume")
            target.mkdir()
            target.chmod(0o777)
            link.symlink_to(target)


def release_shared_memory(layout: Layout, uid: str) -> None:
    """Remove these volumes of a pod. None of its containers may be running. Raises OSError."""
    directory = layout.volumes(uid)
    for link in list(directory.iterdir()) if directory.is_dir() else ():
        if link.is_symlink() and _is_ours(private := link.readlink().parent):
            remove_tree(private)


def _is_ours(private: Path) -> bool:
    if private.parent != _SHM or not private.name.startswith(_PREFIX):
        return False
    return os.path.lexists(private) and private.lstat().st_uid == os.geteuid()
