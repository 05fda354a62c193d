"""Formats commands and options in messages: for ``make`` if the Makefile ran this program, otherwise for ``qd``.

Users who installed the package have no Makefile, and users who typed ``make cluster`` need not know which command it
runs.
"""

from __future__ import annotations

import os
import shutil
import sys
from pathlib import Path

__all__ = ["MADE", "options", "program", "remove", "start", "yes"]

#: The Makefile sets this variable for the commands that it runs.
MADE = "QD_RUN_BY_MAKE"


def options(**shape: object) -> str:
    """Format options as ``REPLICAS=3 TLS=off`` or as ``--replicas 3 --no-tls``."""
    return " ".join(_option(name, value) for name, value in shape.items())


def _option(name: str, value: object) -> str:
    if _made():
        return f"{name.upper()}={('on' if value else 'off') if isinstance(value, bool) else value}"
    flag = name.replace("_", "-")
    if isinstance(value, bool):
        return f"--{flag}" if value else f"--no-{flag}"
    return f"--{flag} {value}"


def start(**shape: object) -> str:
    """Return the command that starts a cluster with these options. Without options, it starts the cluster of the
    folder."""
    return f"{'make cluster' if _made() else 'qd local up'} {options(**shape)}".rstrip()


def remove() -> str:
    """Return the command that removes the cluster of the folder."""
    return "make clean" if _made() else "qd local down --destroy"


def yes() -> str:
    """Return the words with which a script confirms a deletion."""
    return "YES=1" if _made() else "--yes"


def program() -> str:
    """Return the command that runs this program: ``qd`` if the PATH leads to it, otherwise its path, relative if it is
    below the current directory."""
    ours = Path(sys.argv[0])
    if ours.name not in ("qd", "quarterdeck") or not ours.is_file():
        return "qd"
    found = shutil.which(ours.name)
    if found is not None and Path(found).resolve() == ours.resolve():
        return ours.name
    path, here = ours.absolute(), Path.cwd()
    return str(path.relative_to(here) if path.is_relative_to(here) else path)


def _made() -> bool:
    return bool(os.environ.get(MADE))
