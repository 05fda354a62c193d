"""Mounts parts of volumes (``subPath``) at safe paths while a container starts.

Programs of a pod can change the symbolic links in its volumes at any time, and the container runtime would follow these
links on the host. So the agent gives the runtime no path inside a volume. Instead it opens the part without leaving the
volume, and mounts it at a path that pods cannot change. After its start, the container has its own mount, and this one
is removed.

runc cannot create a mount point in a read-only volume. So the agent does that in the pod's own volumes.
"""

from __future__ import annotations

import errno
import os
import shutil
import stat
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path, PurePath

from controlplane.base.files.directories import make_directory, unmount_below
from node.runtime.base import Mount
from node.runtime.helper.linux import bind, open_beneath

__all__ = ["hold", "let_go", "make_mount_points"]


def hold(places: Path, mounts: Sequence[Mount]) -> list[Mount]:
    """Return the mounts, with each part of a volume mounted in the directory ``places``. A part that does not exist is
    created.

    Raises:
        OSError: a link leads out of the volume, or a mount has failed.
    """
    let_go(places)
    held = []
    for index, one in enumerate(mounts):
        if not one.inside or one.image is not None:  # the runtime opens the parts of images itself
            held.append(one)
            continue
        try:
            part = open_beneath(str(one.source), one.inside)
        except FileNotFoundError:
            make_directory(one.source, PurePath(one.inside))
            part = open_beneath(str(one.source), one.inside)
        try:
            place = places / str(index)
            places.mkdir(parents=True, exist_ok=True)
            if stat.S_ISDIR(os.fstat(part).st_mode):
                place.mkdir()
            else:
                place.touch()
            # Leave out file systems that are mounted inside the part, as a kubelet does. If the host shares its mounts,
            # unmounting the part would otherwise unmount them on the host, too.
            bind(part, str(place), alone=True)
        finally:
            os.close(part)
        held.append(replace(one, source=place, inside=""))
    return held


def make_mount_points(volumes: Path, mounts: Sequence[Mount]) -> None:
    """Create the missing mount points in the read-only volumes that are in the directory ``volumes``. Raises
    OSError."""
    for one in mounts:
        around = [other for other in mounts if one.path.startswith(f"{other.path}/")]
        outer = max(around, key=lambda other: len(other.path), default=None)
        if outer is None or outer.image is not None or not outer.read_only or outer.source.parent != volumes:
            continue
        point = PurePath(outer.inside) / PurePath(one.path).relative_to(outer.path)
        for parent in reversed(point.parents[:-1]):
            _make_entry(outer.source, parent, is_dir=True)
        _make_entry(outer.source, point, is_dir=one.image is not None or (one.source / one.inside).is_dir())


def _make_entry(volume: Path, path: PurePath, *, is_dir: bool) -> None:
    """Create a directory or an empty file, unless it exists. If a link leads elsewhere, the runtime follows it."""
    try:
        parent = open_beneath(str(volume), str(path.parent))
    except OSError as error:
        if error.errno not in (errno.EXDEV, errno.ENOENT):
            raise
        return
    try:
        if is_dir:
            os.mkdir(path.name, 0o755, dir_fd=parent)
        else:
            os.mknod(path.name, stat.S_IFREG | 0o644, dir_fd=parent)
    except FileExistsError:
        return
    finally:
        os.close(parent)


def let_go(places: Path) -> None:
    """Unmount the parts, if there are any. Raises OSError."""
    if places.exists():
        unmount_below(places)
        shutil.rmtree(places)
