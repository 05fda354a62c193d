"""Keeps a replica from starting if its state is wrong or may be wrong.

The mark is a file in the replica's data directory. If the state differed from the other replicas' state, an alarm in
the log says so too. The alarm is not enough: a replica may restart without its peers before it receives the alarm, and
an operator may clear the alarm.
"""

from __future__ import annotations

from pathlib import Path
from typing import Final

from controlplane.base.errors import CorruptStateError
from controlplane.base.files.atomic_files import replacing
from controlplane.base.host.system import sync_directory

#: Name of the file that keeps a replica from starting. The file contains the reason.
MARK: Final = "CORRUPT"


def impose(data_dir: Path, why: str) -> None:
    """Keep the replica of this directory from starting again. The mark is written atomically, and is durable when this
    returns."""
    with replacing(data_dir / MARK, failpoint="quarantine") as file:
        file.write(f"{why}\n".encode())


def lift(data_dir: Path) -> None:
    """Allow the replica to start again. The change is durable when this returns."""
    (data_dir / MARK).unlink()
    sync_directory(data_dir)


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
