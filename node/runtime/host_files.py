"""Prepares the directories of a container with ``image: host``, which uses the files of the machine."""

from __future__ import annotations

import dataclasses
import errno
import logging
import os
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path

from controlplane.base.files.directories import put_link
from controlplane.base.files.presence import exists
from node.layout import Layout
from node.runtime.base import ContainerConfig, CreateError, Mount

__all__ = ["is_hidden", "mounts_of", "prepare"]

log = logging.getLogger("quarterdeck.runtime")

_TMP = "/tmp"  # noqa: S108 - of containers


def prepare(layout: Layout, uid: str, config: ContainerConfig, *, mounted: bool) -> Path:
    """Create a container's directory with links to its volumes, and return its working directory. ``mounted`` says
    whether the container gets a mount namespace.

    Raises:
        CreateError: a disk operation failed, or the working directory does not exist.
    """
    own_dir = layout.container_dir(uid, config.name)
    log_path = layout.log(uid, config.name, config.attempt)
    try:
        own_dir.mkdir(parents=True, exist_ok=True)
        log_path.parent.mkdir(parents=True, exist_ok=True)
        for inside in config.links:
            try:
                _link(own_dir, inside, config.links, mounted=mounted)
            except OSError as error:
                if not mounted:
                    raise
                # The program has created a file at this path. It can still use the volume at its mount path.
                log.info("no link to a volume pod=%s container=%s why=%s", uid, config.name, error)
        if mounted:
            layout.new_root(uid).mkdir(exist_ok=True)
            if not layout.tmp(uid).exists():
                layout.tmp(uid).mkdir()
                layout.tmp(uid).chmod(0o1777)
        if config.run_as:
            layout.open_pod(uid, config.run_as[1], mounted=mounted)
            log_path.touch()
            for path in (own_dir, log_path):
                os.chown(path, config.run_as[0], config.run_as[1])
    except OSError as error:
        raise CreateError("CreateContainerError", f"container directory: {error}") from error
    cwd = Path(config.working_dir) if config.working_dir else own_dir
    of_volume = mounted and any(cwd.is_relative_to(one.path) for one in mounts_of(layout, uid, config))
    if not of_volume and not cwd.is_dir():
        raise CreateError(
            "CreateContainerError",
            f"workingDir {config.working_dir!r}: no such directory on this host (the process runtime has no image)",
        )
    return cwd


def mounts_of(layout: Layout, uid: str, config: ContainerConfig) -> Sequence[Mount]:
    """Return the mounts of a container: the pod's /tmp and the volumes.

    The pod's /tmp hides the host's /tmp. So the result also has mounts for directories in the host's /tmp that the
    container needs: the pod's directory, the targets of links, and the agent's Python, whose programs are in PATH.

    Users other than root cannot traverse the folder of persistent volumes. They see one with only the pod's volumes.
    """
    own = layout.pod(uid)
    kept = [Mount(str(path), path) for path in (own, Path(sys.prefix), Path(sys.base_prefix))]
    kept += [dataclasses.replace(one, path=str(one.source), inside="") for one in config.mounts]
    below = {one.path: one for one in kept if one.path.startswith(f"{_TMP}/")}
    if config.run_as and config.run_as[0] and exists(layout.claims(uid)) and (linked := layout.linked_volumes(uid)):
        cover = [Mount(str(layout.persistent), layout.claims(uid)), *(Mount(str(path), path) for path in linked)]
        below = {one.path: one for one in cover} | below
    inner = [path for path in below if path != str(own) and own in Path(path).parents]
    return [Mount(_TMP, layout.tmp(uid)), *(below[path] for path in below if path not in inner), *config.mounts]


def is_hidden(config: ContainerConfig, error: str) -> bool:
    """Whether a container did not find its program, although the host has it in /tmp."""
    program = config.argv[0]
    places = [config.working_dir] if "/" in program else config.env.get("PATH", "").split(os.pathsep)
    paths = [Path(place, program) for place in places]
    is_missing = error == f"cannot run {program!r}: {os.strerror(errno.ENOENT)}"
    return is_missing and any(path.is_relative_to(_TMP) and os.path.exists(path) for path in paths)


def _link(own_dir: Path, inside: str, links: Mapping[str, Path], *, mounted: bool) -> None:
    """Create a link from a container's directory to a volume. ``mounted`` says whether the volumes are also mounted at
    their paths."""
    target = links[inside]
    around = [other for other in links if other != inside and Path(inside).is_relative_to(other)]
    if not around:
        put_link(own_dir, Path(inside), target)
        return
    outer = max(around, key=len)
    place = Path(inside).relative_to(outer)
    if not mounted:
        put_link(links[outer], place, target)
        return
    # One volume is inside another. The link would be in the outer volume, where it would prevent the mount. Remove it,
    # because releases before 0.3.0 have created such links.
    link = links[outer] / place
    if link.is_symlink() and link.readlink() == target:
        link.unlink()
