"""Mounts parts of volumes (``subPath``) at safe paths while a container starts.

Programs of a pod can change the symbolic links in its volumes at any time, and the container runtime would follow these
links on the host. So the agent gives the runtime no path inside a volume. Instead it opens the part without leaving the
volume, and mounts it at a path that pods cannot change. After its start, the container has its own mount, and this one
is removed.
"""

from __future__ import annotations

import os
import shutil
import stat
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path, PurePath

from controlplane.base.files.directories import make_directory, unmount_below
from node.runtime.base import Mount
from node.runtime.helper.linux import bind, open_beneath

__all__ = ["hold", "let_go"]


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


def let_go(places: Path) -> None:
    """Unmount the parts, if there are any. Raises OSError."""
    if places.exists():
        unmount_below(places)
        shutil.rmtree(places)
