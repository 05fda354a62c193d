"""Removes Quarterdeck's own files from a folder that a user has chosen.

Invariant: an entry is removed only if a table of names describes it, by its whole path and its type. A directory that
the table describes with another table is removed only once it is empty. Links, mounted file systems and backup
locations are never entered. So a name that a table lacks leaves a file behind, and never deletes a user's file.

The tables need no record of what was created, so they also cover the folders of earlier releases.
"""

from __future__ import annotations

import os
import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final

from controlplane.base.errors import ConfigError
from controlplane.base.files.atomic_files import TEMPORARY_PREFIX
from controlplane.base.files.directories import remove_tree
from controlplane.base.files.presence import is_dir

#: Maps regular expressions for the names in a directory to a test of the entry, or to the names in a subdirectory.
#: Entries are removed in this order.
type OwnNames = Mapping[str, Callable[[Path], bool] | OwnNames]

#: Marks a location of ``qd backup enable``; see ``recovery.place``.
_LOCATION_MARKER: Final = "place.json"
_TEMPORARY: Final = rf"{re.escape(TEMPORARY_PREFIX)}.*-[0-9a-z_]{{8}}"
_SHOWN_MAX: Final = 10


def a_file(path: Path) -> bool:
    """Whether an entry is a file or a socket, and no link."""
    return not path.is_symlink() and not is_dir(path)


def a_directory(path: Path) -> bool:
    """Whether an entry is a directory, and no link, mount point or backup location. In a table, it stands for the
    directory with everything in it."""
    if path.is_symlink() or not is_dir(path) or path.is_mount():
        return False
    return not os.path.exists(path / _LOCATION_MARKER)  # a pod of another user may have closed its volume


def files(*names: str) -> OwnNames:
    """Return a table of files with exactly these names."""
    return dict.fromkeys(map(re.escape, names), a_file)


def find_own(folder: Path, names: OwnNames, may_enter: Callable[[Path], bool] = a_directory) -> Iterator[Path]:
    """Yield the files and whole directories that a table describes. Raises OSError."""
    for path, rule in _matches(folder, names):
        if isinstance(rule, Mapping):
            if may_enter(path):
                yield from find_own(path, rule, may_enter)
        elif rule(path):
            yield path


def remove_own(folder: Path, names: OwnNames) -> None:
    """Remove what a table describes, and the folder if it is empty then. Safe to repeat. Raises OSError."""
    for path, rule in _matches(folder, names):
        if isinstance(rule, Mapping):
            if a_directory(path):
                remove_own(path, rule)
        elif rule(path):
            _remove(path)
    with suppress(OSError):  # the folder has other files, is missing, or is a link or a mount point
        folder.rmdir()


def refuse_taken_names(folder: Path, names: OwnNames, option: str) -> None:
    """Raise ConfigError if a folder that is about to be used has a file that would later count as ours."""
    try:
        taken = next(find_own(folder, names, is_dir), None)
    except OSError as error:
        raise ConfigError(f"cannot read {error.filename}: {error.strerror}; choose another {option}") from error
    if taken is not None:
        raise ConfigError(
            f"{taken} exists, and Quarterdeck would overwrite or delete it later. Move it, or choose another {option}"
        )


def describe_kept(folder: Path) -> str:
    """Name the entries that a removal has left in a folder. Return an empty string if there are none."""
    kept = [f"{path.name}/" if path.is_dir() else path.name for path in sorted(folder.glob("*"))]
    if not kept:
        return ""
    more = f" and {len(kept) - _SHOWN_MAX} more" if len(kept) > _SHOWN_MAX else ""
    return f"kept your own files and backups in {folder}: {', '.join(kept[:_SHOWN_MAX])}{more}"


def _matches(folder: Path, names: OwnNames) -> Iterator[tuple[Path, Callable[[Path], bool] | OwnNames]]:
    """Yield each entry with the first rule that has its name."""
    waiting: Sequence[str] = sorted(os.listdir(folder)) if is_dir(folder) else ()
    for pattern, rule in ((_TEMPORARY, a_file), *names.items()):
        matching = dict.fromkeys(name for name in waiting if re.fullmatch(pattern, name))
        waiting = [name for name in waiting if name not in matching]
        yield from ((folder / name, rule) for name in matching)


def _remove(path: Path) -> None:
    if path.is_dir(follow_symlinks=False):
        remove_tree(path)
    else:
        path.unlink(missing_ok=True)
