"""Checks for faults that chaos tests left in a local cluster, before any process is started.

The undo list is written by ``chaos/cluster/undo.py`` (format version 1). This module reads only the parts that a
message needs. Do not start a replica whose disk or membership is partly removed: it may have acknowledged entries that
are not on that disk.
"""

from __future__ import annotations

import fcntl
import json
from pathlib import Path

from controlplane.base.errors import ConfigError

__all__ = ["broken", "refuse_broken"]

_FORMAT_VERSION = 1


def refuse_broken(root: Path) -> None:
    """Check that no fault is left to undo.

    Args:
        root: the cluster's folder.

    Raises:
        ConfigError: a fault is left, a chaos run is active, or the list cannot be read. The message says what to do.
    """
    left = broken(root)
    if not left:
        return
    if (process := _at_work(root / "chaos" / "lock")) is not None:
        raise ConfigError(
            f"a chaos run (process {process}) is using this cluster and has injected faults: {'; '.join(left)}. "
            "Wait until it ends, or stop it; it undoes them"
        )
    raise ConfigError(
        f"a chaos run has left faults in this cluster: {'; '.join(left)}. Undo them first, which also starts "
        "stopped processes: qd chaos heal"
    )


def broken(root: Path) -> list[str]:
    """Describe each fault that chaos has caused in this folder's cluster and not undone yet, in one line.

    Raises:
        ConfigError: the list cannot be read.
    """
    path = root / "chaos" / "undo.json"
    try:
        raw = json.loads(path.read_text(encoding="utf-8"))
        if raw["version"] != _FORMAT_VERSION:
            raise ConfigError(
                f"{path}: this file has format version {raw['version']}, but this program reads {_FORMAT_VERSION}; "
                "heal the cluster with the program that injected the faults"
            )
        return [str(entry["strike"]["says"]) for entry in raw["entries"]]
    except FileNotFoundError:
        return []
    except (OSError, KeyError, TypeError, ValueError) as error:
        raise ConfigError(f"{path} cannot be read ({error}), so it is unknown which faults must be undone") from error


def _at_work(path: Path) -> str | None:
    """Return the process that holds the lock, or None if it is free."""
    try:
        with path.open(encoding="utf-8") as file:
            try:
                fcntl.flock(file, fcntl.LOCK_SH | fcntl.LOCK_NB)
            except BlockingIOError:
                return file.read().strip()
            return None
    except FileNotFoundError:
        return None
