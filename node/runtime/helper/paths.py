"""Follows links without leaving a root directory."""

from __future__ import annotations

import errno
import os

__all__ = ["is_within", "resolve_inside"]

_LINKS_MAX = 40


def resolve_inside(root: str, path: str) -> str:
    """Resolve a path as a process does whose root directory is ``root``. Missing parts of the path stay unchanged.

    Raises:
        OSError: the links form a loop.
    """
    waiting, at, links = path.split("/")[::-1], list[str](), 0
    while waiting:
        part = waiting.pop()
        if part == "..":
            del at[-1:]
        if part in ("", ".", ".."):
            continue
        try:
            target = os.readlink("/".join((root, *at, part)))
        except OSError as error:
            if error.errno not in (errno.EINVAL, errno.ENOENT, errno.ENOTDIR):
                raise
            at.append(part)
            continue
        links += 1
        if links > _LINKS_MAX:
            raise OSError(errno.ELOOP, os.strerror(errno.ELOOP), path)
        if target.startswith("/"):
            at.clear()
        waiting += target.split("/")[::-1]
    return "/".join((root, *at))


def is_within(path: str, directory: str) -> bool:
    """Return whether a normalized path is a directory or lies below it."""
    return path == directory or path.startswith(directory + "/")
