"""The mark of a machine that has found another one running under its name, usually because a disk was cloned.

The mark outlasts reboots. Otherwise the copy would take over, with its older volumes, as soon as the other one is off.
"""

from __future__ import annotations

from pathlib import Path
from typing import Final, NoReturn

from controlplane.base.agent_state.volume_notes import volumes_in
from controlplane.base.errors import ConfigError
from controlplane.base.files.atomic_files import write_private
from controlplane.base.files.presence import exists

__all__ = ["DuplicateMachineError", "check_not_duplicate", "forget_duplicate", "mark_duplicate"]

_MARK: Final = "duplicate"


class DuplicateMachineError(ConfigError):
    """Another machine has this machine's name, so restarting does not help."""


def mark_duplicate(state_dir: Path, finding: str) -> NoReturn:
    """Record the finding in the agent's state directory, and raise DuplicateMachineError."""
    write_private(state_dir / _MARK, finding.encode())
    raise _error(state_dir, finding)


def check_not_duplicate(state_dir: Path) -> None:
    """Raises DuplicateMachineError if the directory has the mark."""
    if exists(state_dir / _MARK):
        raise _error(state_dir, (state_dir / _MARK).read_text(errors="replace"))


def forget_duplicate(state_dir: Path) -> None:
    (state_dir / _MARK).unlink(missing_ok=True)


def _error(state_dir: Path, finding: str) -> DuplicateMachineError:
    volumes = "".join(f"\n  {note}" for note in volumes_in(state_dir))
    return DuplicateMachineError(
        f"{finding}, so this one does not run. Either one may be the copy. If this is the machine to keep, switch off "
        "and remove the other one, and run `qd join ADDRESS --token TOKEN --rejoin` here, which keeps the volumes. If "
        "this disk is the copy, `qd uninstall` deletes its data and leaves the cluster alone; it can then join with "
        f"another --name{volumes and f'. Before you delete either disk, compare the files of:{volumes}'}"
    )
