"""Lets a restored cluster continue the backups of the cluster that it replaces.

Invariant: a restored cluster writes only to a location that its owner has named, and only if no other cluster still
writes there. Otherwise a rehearsal could take the place of the original. The source of a restore counts as named.
"""

from __future__ import annotations

import asyncio
import os
from dataclasses import replace
from pathlib import Path
from typing import Final

from controlplane.base.clock import Clock
from controlplane.base.errors import ConfigError
from controlplane.base.files.atomic_files import write_private
from controlplane.base.files.presence import exists
from controlplane.kube.backups import BackupSettings
from controlplane.recovery.lineage import other_writer
from controlplane.recovery.place import BackupPlace, credentials_in, moved_to, place_named

__all__ = ["forget_location", "location_at", "note_location", "noted_location", "successor_settings"]

_NOTE: Final = "restored-from.json"


def location_at(source: str) -> BackupSettings | None:
    """Return the settings of a location of ``qd backup enable``, without its secret. None for all other backups.
    Blocks. Raises ConfigError and StorageError."""
    place = place_named(source)
    if Path(place).is_file() or place.partition("?")[0].endswith((".qdsnap", ".age")):
        return None
    settings = BackupSettings(place=place, environment=credentials_in(os.environ, place))
    place_id = BackupPlace(settings).stored_id()
    return replace(settings, place_id=place_id) if place_id else None


async def successor_settings(
    settings: BackupSettings, named: BackupSettings | None, cluster_id: int, clock: Clock
) -> BackupSettings:
    """Return the restored settings, changed so that the cluster writes to the named location. May wait for 15 seconds.

    Raises:
        ConfigError: why the cluster must not write there.
        StorageError: the location cannot be read.
    """
    if named is None or named.place_id != settings.place_id:
        raise ConfigError("it was not restored from that location, which the original cluster may still use")
    moved = moved_to(settings, named.place, named.environment)
    if writer := await other_writer(await asyncio.to_thread(BackupPlace, moved), cluster_id, clock):
        raise ConfigError(f"the cluster {writer.shown} still writes to {named.place}")
    return replace(moved, cluster_id=f"{cluster_id:016x}", predecessor=settings.cluster_id, since_ms=clock.wall_ms())


def note_location(data_dir: Path, named: BackupSettings) -> None:
    """Leave the named location for a member that its owner starts later. The restored state cannot have it, because
    that must be the same on all members. Raises OSError."""
    write_private(data_dir / _NOTE, named.encode().encode())


def noted_location(data_dir: Path) -> BackupSettings | None:
    """Return the location of :func:`note_location`, if there is one. Raises OSError."""
    path = data_dir / _NOTE
    return BackupSettings.decode(path.read_text()) if exists(path) else None


def forget_location(data_dir: Path) -> None:
    (data_dir / _NOTE).unlink(missing_ok=True)
