"""The mark of a machine that has found another one running under its name, usually because a disk was cloned.

The mark outlasts reboots. Otherwise the copy would take over, with its older volumes, as soon as the other one is off.
"""

from __future__ import annotations

from pathlib import Path
from typing import Final, NoReturn

from controlplane.base.atomic_files import write_private
from controlplane.base.errors import ConfigError

__all__ = ["DuplicateMachineError", "check_not_duplicate", "mark_duplicate"]

_MARK: Final = "duplicate"


class DuplicateMachineError(ConfigError):
    """Another machine has this machine's name, so restarting does not help."""


def mark_duplicate(state_dir: Path, finding: str) -> NoReturn:
    """Record the finding in the agent's state directory, and raise DuplicateMachineError."""
    write_private(state_dir / _MARK, finding.encode())
    raise _error(state_dir, finding)


def check_not_duplicate(state_dir: Path) -> None:
    """Raises DuplicateMachineError if the directory has the mark."""
    if (state_dir / _MARK).exists():
        raise _error(state_dir, (state_dir / _MARK).read_text(errors="replace"))


def _error(state_dir: Path, finding: str) -> DuplicateMachineError:
    return DuplicateMachineError(
        f"{finding}, so this one does not run. If this disk is a copy, make it a new machine: `qd uninstall` deletes "
        "the copied data and leaves the cluster alone; then run `qd join` with a token and another --name. If this is "
        f"the machine to keep, switch off the other one for good, and delete {state_dir / _MARK}"
    )
