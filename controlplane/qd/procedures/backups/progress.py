"""Reads the cluster's report on its backups, and prints the progress of their work."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

from controlplane.client.backup_objects import read_status
from controlplane.kube.backups import BackupStatus
from controlplane.qd.cli_common.common import Client, err, fail

__all__ = [
    "POLL_S",
    "ProgressLines",
    "current_status",
]

POLL_S: Final = 0.05


async def current_status(client: Client) -> BackupStatus:
    """Return the state of the backups, or end the command if there are none."""
    status = await read_status(client)
    if status is None:
        fail("backups are not enabled: no copy is outside the cluster; run `qd backup enable LOCATION`")
    return status


class ProgressLines:
    """Prints the progress of each subject when it changes."""

    def __init__(self) -> None:
        self._shown: dict[str, str] = {}

    def show(self, progress: Mapping[str, str]) -> None:
        for subject, text in progress.items():
            if self._shown.get(subject) != text:
                self._shown[subject] = text
                err.print(f"{subject}: {text}")
