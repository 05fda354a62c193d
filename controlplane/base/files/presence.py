"""Looks for files without taking "cannot look" for "is not there".

The methods of ``Path`` with the same names hide every OSError, such as a denied permission or a failing disk. Use these
functions if a missing file leads to new keys, a new cluster, replaced data or fewer checks. All raise OSError.
"""

from __future__ import annotations

import errno
import os
import stat
from collections.abc import Iterator
from fnmatch import fnmatchcase
from pathlib import Path
from typing import Final

__all__ = ["exists", "glob", "is_dir", "is_file"]

#: The errors which prove that a path leads to nothing.
_ABSENT: Final = (errno.ENOENT, errno.ENOTDIR, errno.ELOOP)


def exists(path: Path) -> bool:
    return _mode(path) != 0


def is_file(path: Path) -> bool:
    return stat.S_ISREG(_mode(path))


def is_dir(path: Path) -> bool:
    return stat.S_ISDIR(_mode(path))


def glob(folder: Path, pattern: str) -> Iterator[Path]:
    """Yield the paths that match a pattern. ``**/`` stands for any number of folders, except for links and
    ``lost+found``, which only root may read."""
    first, _, rest = pattern.partition("/")
    if first == "**":
        yield from glob(folder, rest)
    for entry in _entries(folder):
        if first == "**":
            if entry.is_dir(follow_symlinks=False) and entry.name != "lost+found":
                yield from glob(folder / entry.name, pattern)
        elif fnmatchcase(entry.name, first):
            yield from glob(folder / entry.name, rest) if rest else [folder / entry.name]


def _mode(path: Path) -> int:
    try:
        return path.stat().st_mode
    except OSError as error:
        if error.errno not in _ABSENT:
            raise
        return 0


def _entries(folder: Path) -> list[os.DirEntry[str]]:
    if not is_dir(folder):
        return []
    try:
        return list(os.scandir(folder))
    except FileNotFoundError:  # the folder was removed meanwhile
        return []
