"""Directories in memory for a user who cannot mount a file system. Each is a link into a private folder in /dev/shm.

That folder repeats the paths of the links, so the memory below any path can be freed without searching for links.
"""

from __future__ import annotations

import os
import shutil
import stat
import tempfile
from contextlib import suppress
from pathlib import Path
from typing import Final

from controlplane.base.host.mount_table import read_mounts

__all__ = ["can_link_to_memory", "free_below", "leads_to_memory", "link_to_memory"]

_MEMORY: Final = Path("/dev/shm")  # noqa: S108 - only folders that this user owns are used
_PREFIX: Final = "quarterdeck-secrets-"


def can_link_to_memory() -> bool:
    """Return whether this machine has a file system in memory to which this user can write."""
    if not os.access(_MEMORY, os.W_OK):
        return False
    return any(mount.mount_point == str(_MEMORY) and mount.file_system == "tmpfs" for mount in read_mounts())


def link_to_memory(link: Path) -> None:
    """Create an empty directory in memory, and a link to it. An earlier link is replaced. Raises OSError."""
    folder = next(iter(_own_folders()), None) or Path(tempfile.mkdtemp(prefix=_PREFIX, dir=_MEMORY))
    target = _place(folder, link)
    with suppress(FileNotFoundError):
        shutil.rmtree(target)
    while not target.is_dir():
        with suppress(FileNotFoundError):  # free_below in another thread or process has removed an empty parent
            target.mkdir(parents=True)
    link.unlink(missing_ok=True)
    link.symlink_to(target)


def leads_to_memory(link: Path) -> bool:
    """Return whether a link leads to its directory in memory. After a reboot, another user may own that name."""
    return link.is_symlink() and link.readlink() in (_place(one, link) for one in _own_folders()) and link.is_dir()


def free_below(directory: Path) -> None:
    """Remove the directories in memory of all links below a directory. Raises OSError."""
    for folder in _own_folders():
        place = _place(folder, directory)
        with suppress(FileNotFoundError):
            shutil.rmtree(place)
        with suppress(OSError):  # the removal ends at the first parent that is not empty
            for parent in place.relative_to(folder).parents[:-1]:
                (folder / parent).rmdir()


def _place(folder: Path, path: Path) -> Path:
    return folder / path.parent.resolve().relative_to("/") / path.name


def _own_folders() -> list[Path]:
    found = []
    for path in sorted(_MEMORY.glob(f"{_PREFIX}*")):
        with suppress(FileNotFoundError):
            status = path.lstat()
            if status.st_uid == os.geteuid() and status.st_mode == stat.S_IFDIR | 0o700:
                found.append(path)
    return found
