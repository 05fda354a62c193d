"""Takes a change of settings back if the machine does not start with it.

The command that changes the settings saves the old ones in a subfolder. The command that runs the machine
removes that folder once the machine serves. If a process ends before that, it saves the old settings again, and leaves
the reason for the first command.

Invariant: only the change on trial is taken back. Settings that have changed again since, as by a rejoin, stay.
"""

from __future__ import annotations

import shutil
from dataclasses import replace
from pathlib import Path
from typing import Final

from controlplane.base.errors import ConfigError
from controlplane.base.files.atomic_files import write_private
from controlplane.base.files.presence import exists
from controlplane.qd.machine.settings import MachineSettings

__all__ = ["FOLDER", "LIMIT_S", "begin", "check_refusal", "end", "is_open", "is_refused", "take_back"]

FOLDER: Final = "settings-trial"
#: Settings stay if the processes run with them for this long. Without a majority, a machine never serves.
LIMIT_S: Final = 120.0


def begin(folder: Path, before: MachineSettings, after: MachineSettings) -> None:
    """Save new settings, and keep the old ones. Raises ConfigError."""
    if after != before:
        end(folder)
        before.save(folder / FOLDER / "before")
        after.save(folder / FOLDER / "after")
    after.save(folder)


def is_open(folder: Path) -> bool:
    """Whether the machine has neither served with its new settings nor refused them."""
    return exists(folder / FOLDER / "after") and not is_refused(folder)


def is_refused(folder: Path) -> bool:
    return exists(folder / FOLDER / "refusal")


def end(folder: Path) -> None:
    """Forget the old settings."""
    if (folder / FOLDER).exists():
        shutil.rmtree(folder / FOLDER)


def take_back(folder: Path, reason: str) -> bool:
    """Save the old settings again if new ones are on trial. Return whether they were. Raises ConfigError."""
    now = MachineSettings.load(folder)
    before = MachineSettings.load(folder / FOLDER / "before")
    after = MachineSettings.load(folder / FOLDER / "after")
    if not is_open(folder) or now is None or before is None or after is None:
        return False
    # The running machine changes these two fields itself.
    if replace(after, endpoints=now.endpoints, started=now.started) != now:
        return False
    endpoints = now.endpoints if now.cluster_token == before.cluster_token else before.endpoints
    replace(before, endpoints=endpoints, started=now.started).save(folder)
    write_private(folder / FOLDER / "refusal", reason.encode())
    return True


def check_refusal(folder: Path) -> None:
    """Raise ConfigError, only once, if the machine has gone back to its old settings."""
    if is_refused(folder):
        reason = (folder / FOLDER / "refusal").read_text()
        end(folder)
        raise ConfigError(f"the machine does not start with the new settings, so it keeps the old ones: {reason}")
