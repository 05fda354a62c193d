"""An agent's notes about the claims and backups of its volumes. A machine without its cluster can still name them."""

from __future__ import annotations

import json
import logging
import re
from dataclasses import asdict, dataclass, replace
from datetime import UTC, datetime
from pathlib import Path
from typing import Final

from controlplane.base.errors import ConfigError
from controlplane.base.files.atomic_files import replace_file

__all__ = ["VolumeNote", "note_volume", "volumes_in"]

log = logging.getLogger("quarterdeck.volumes")

_FILE: Final = "volume-notes.json"
_FORMAT: Final = 1
#: The name of a directory whose volume has moved or was restored; see ``volume_history.retired_handle``.
_RETIRED: Final = re.compile(r".*\.(data|replaced)-[0-9]+")


@dataclass(frozen=True, slots=True)
class VolumeNote:
    """A volume's directory, its claim as ``namespace/name``, and the time of its last backup. Empty: unknown."""

    handle: str
    claim: str = ""
    backup_ms: int = 0

    @property
    def may_be_in_use(self) -> bool:
        """A retired directory has a claim in its note only if a pod has used it again, after an undo."""
        return bool(self.claim) or not _RETIRED.fullmatch(self.handle)

    def __str__(self) -> str:
        what = f"the volume {self.handle} of " + (f"the claim {self.claim}" if self.claim else "an unknown claim")
        if not self.backup_ms:
            return f"{what}; last backup: none is known, so this may be the only copy"
        return f"{what}; last backup: {datetime.fromtimestamp(self.backup_ms // 1000, UTC):%Y-%m-%d %H:%M:%S} UTC"


def volumes_in(state_dir: Path) -> list[VolumeNote]:
    """Return a note for each volume in an agent's directory. Raises ConfigError if the volumes cannot be listed."""
    try:
        names = sorted(path.name for path in (state_dir / "volumes").iterdir())
    except FileNotFoundError:
        return []
    except OSError as error:
        raise ConfigError(f"cannot list the volumes in {error.filename}: {error.strerror}") from error
    try:
        saved = json.loads((state_dir / _FILE).read_bytes())["volumes"]
        notes = {one["handle"]: VolumeNote(one["handle"], one["claim"], int(one["backup_ms"])) for one in saved}
    except OSError, ValueError, KeyError, TypeError:  # a volume without a note counts as one without a backup
        notes = {}
    return [notes.get(name, VolumeNote(name)) for name in names if not name.startswith(".") and name != "lost+found"]


def note_volume(state_dir: Path, handle: str, *, claim: str = "", backup_ms: int = 0) -> None:
    """Update a volume's note, and drop the notes of deleted volumes. A failure is logged, and stops no pod."""
    try:
        before = volumes_in(state_dir)
        after = [
            replace(one, claim=claim or one.claim, backup_ms=backup_ms or one.backup_ms)
            if one.handle == handle
            else one
            for one in before
        ]
        if after != before:
            content = {"version": _FORMAT, "volumes": list(map(asdict, after))}
            replace_file(state_dir / _FILE, json.dumps(content).encode(), durable=False)
    except (OSError, ConfigError) as error:
        log.warning("event=volume_not_noted handle=%s reason=%r", handle, str(error))
