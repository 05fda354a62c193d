"""The compiled copy of the packages, which ``make native`` creates in the virtual environment (``tools/native.py``).

Replicas and agents that this program starts use the copy if it was compiled from exactly the current sources. After a
change of any file they run the sources again. ``QD_NATIVE=off`` disables the copy. A wheel for one platform includes
its compiled modules and does not need this.

This module imports only the standard library, because the build of a wheel imports it too.
"""

from __future__ import annotations

import os
import sys
from functools import lru_cache
from importlib.machinery import EXTENSION_SUFFIXES
from pathlib import Path
from typing import Final

__all__ = ["COMPILER", "COPY", "PACKAGES", "is_made_of", "python_path"]

#: The name of the background compiler among the processes of a local cluster.
COMPILER: Final = "native"
#: The folder of the copy, in this program's virtual environment.
COPY: Final = Path(sys.prefix).resolve() / "native"
#: The packages in the copy. ``node`` is not compiled, but the build id is computed from both packages.
PACKAGES: Final = ("controlplane", "node")

_SOURCES: Final = Path(__file__).resolve().parents[2]
#: Suffixes of generated files that are beside the sources.
_MADE: Final = (".pyc", ".so")


def python_path(said: str | None) -> str | None:
    """Return the PYTHONPATH of a process that should run the compiled modules, if there are any. The existing value
    ``said`` comes first."""
    if os.environ.get("QD_NATIVE") == "off" or _SOURCES == COPY or not is_made_of(COPY, _SOURCES):
        return said  # the second condition: this program itself runs the copy, through PYTHONPATH
    return os.pathsep.join((*([said] if said else []), str(COPY)))


def is_made_of(copy: Path, sources: Path) -> bool:
    """Whether a copy has compiled modules for this Python version and was made from the sources in that folder. The
    files' contents are compared, because times may come from an archive. Equal files are compared again only after
    their time or size has changed."""
    if not any((copy / PACKAGES[0] / "store").glob(f"*{EXTENSION_SUFFIXES[0]}")):
        return False
    try:
        ours = _files(sources)
        if ours != _files(copy):
            return False
        pairs = ((f"{sources}/{name}", f"{copy}/{name}") for name in ours)
        return all(_are_equal(one, other, _state(one), _state(other)) for one, other in pairs)
    except FileNotFoundError:
        return False  # a file is being changed


@lru_cache(maxsize=10_000)
def _are_equal(one: str, other: str, *_states: tuple[int, int]) -> bool:
    return Path(one).read_bytes() == Path(other).read_bytes()


def _state(path: str) -> tuple[int, int]:
    found = os.stat(path)
    return found.st_size, found.st_mtime_ns


def _files(folder: Path) -> set[str]:
    found, places = set(), list(PACKAGES)
    while places:
        place = places.pop()
        with os.scandir(folder / place) as entries:
            for entry in entries:
                if entry.is_dir():
                    if entry.name != "__pycache__":
                        places.append(f"{place}/{entry.name}")
                elif not entry.name.endswith(_MADE):
                    found.add(f"{place}/{entry.name}")
    return found
