"""Computes the version of a build. hatchling calls :func:`build_version`, as ``pyproject.toml`` tells it to.

A release has the version that ``pyproject.toml`` names, such as ``0.5.0``. Between releases that file names the next
release with ``.dev``, and a build adds the time of its sources in UTC and its commit:
``0.5.0.dev20261226110256+g29af1ac1``. So pip sees every build as newer than the builds of earlier sources.

Plugins such as hatch-vcs count the commits since a tag, which a shallow clone and a ``git archive`` do not have.
hatchling does not call this module in an sdist, whose ``PKG-INFO`` contains the version.
"""

from __future__ import annotations

import os
import subprocess
import time
from collections.abc import Iterable
from pathlib import Path
from typing import Final

__all__ = ["build_version"]

_ROOT: Final = Path(__file__).resolve().parent.parent
#: ``git archive`` replaces this text with the time and the id of the commit; see ``.gitattributes``.
_ARCHIVED: Final = "$Format:%ct %H$"
#: The files and folders that a wheel is made of.
_SOURCES: Final = (
    "pyproject.toml", "controlplane", "node", "chaos", "quarterdeck", "examples", "proto", "deploy", "tools",
)  # fmt: skip


def build_version(declared: str) -> str:
    """Return the version of a build of these sources. ``declared`` is a release, or the next release with ``.dev``."""
    if not declared.endswith(".dev"):
        return declared
    changed_s, commit = _from_clone() or _from_archive() or _from_files()
    return f"{declared}{time.strftime('%Y%m%d%H%M%S', time.gmtime(changed_s))}{f'+g{commit[:8]}' if commit else ''}"


def _from_clone() -> tuple[int, str] | None:
    """Return the time of the sources and their commit. None if they are not a clone, or if git cannot read it."""
    if not (_ROOT / ".git").exists():  # git would use the repository of a parent folder
        return None
    try:
        history = _git("rev-list", "--timestamp", "--topo-order", "--reverse", "HEAD").splitlines()
        changes = _git("status", "--porcelain", "-z", "--no-renames", "--untracked-files=all", "--", *_SOURCES)
    except (OSError, subprocess.CalledProcessError):
        return None
    # A rebase gives several commits the same time, and clocks differ. So each commit counts as later than its parents.
    changed_s = 0
    for line in history:
        changed_s = max(changed_s + 1, int(line.split()[0]))
    if uncommitted := [_ROOT / change[3:] for change in changes.split("\0") if change]:
        changed_s = max(changed_s + 1, _last_change_s(uncommitted))
    return changed_s, history[-1].split()[1]


def _from_archive() -> tuple[int, str] | None:
    committed, _, commit = _ARCHIVED.partition(" ")
    return (int(committed), commit) if committed.isdecimal() else None


def _from_files() -> tuple[int, str]:
    """Return the time of a plain copy of the sources, whose commit is unknown."""
    files = (file for name in _SOURCES for file in (_ROOT / name, *(_ROOT / name).rglob("*")))
    return _last_change_s(file for file in files if file.is_file() and "__pycache__" not in file.parts), ""


def _last_change_s(files: Iterable[Path]) -> int:
    """Return the time of the newest file. The time of a deleted file is that of its folder."""
    return int(max(next(one for one in (file, *file.parents) if one.exists()).stat().st_mtime for file in files))


def _git(*arguments: str) -> str:
    command = ["git", "--no-optional-locks", "-C", str(_ROOT), *arguments]
    return os.fsdecode(subprocess.run(command, capture_output=True, check=True).stdout)
