"""Keeps a replica from starting if its state is wrong or may be wrong.

The mark is a file in the replica's data directory. If the state differed from the other replicas' state, an alarm in
the log says so too. The alarm is not enough: a replica may restart without its peers before it receives the alarm, and
an operator may clear the alarm.
"""

from __future__ import annotations

import os
from pathlib import Path
from typing import Final

from controlplane.base import failpoints
from controlplane.base.errors import CorruptStateError
from controlplane.base.system import sync_to_disk

#: Name of the file that keeps a replica from starting. The file contains the reason.
MARK: Final = "CORRUPT"
_TEMP: Final = "CORRUPT.tmp"


def impose(data_dir: Path, why: str) -> None:
    """Keep the replica of this directory from starting again. The mark is written atomically, and is durable when this
    returns."""
    with (data_dir / _TEMP).open("w") as file:
        file.write(why + "\n")
        file.flush()
        failpoints.hit("quarantine.write.after")
        sync_to_disk(file.fileno())
    failpoints.hit("quarantine.sync.after")
    os.replace(data_dir / _TEMP, data_dir / MARK)
    failpoints.hit("quarantine.rename.after")
    _sync(data_dir)
    failpoints.hit("quarantine.dirsync.after")


def lift(data_dir: Path) -> None:
    """Allow the replica to start again. The change is durable when this returns."""
    (data_dir / MARK).unlink()
    _sync(data_dir)


def reason(data_dir: Path) -> str | None:
    """Return why the replica may not start, or None if it may."""
    try:
        return (data_dir / MARK).read_text(errors="replace").strip()
    except FileNotFoundError:
        return None


def check(data_dir: Path) -> None:
    """Check that the replica of this directory may start.

    Raises:
        CorruptStateError: the directory has a quarantine mark.
    """
    why = reason(data_dir)
    if why is not None:
        raise CorruptStateError(f"{data_dir / MARK}: {why}")


def _sync(directory: Path) -> None:
    descriptor = os.open(directory, os.O_RDONLY)
    try:
        sync_to_disk(descriptor)
    finally:
        os.close(descriptor)
