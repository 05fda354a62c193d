"""Common parts of the ``qd backup`` sub-commands."""

from __future__ import annotations

import os
import sys
from collections.abc import Mapping
from pathlib import Path
from typing import Final

import click

from controlplane.base.errors import ConfigError
from controlplane.client.backup_objects import read_status
from controlplane.kube.backups import BackupStatus
from controlplane.qd.terminal.common import Client, err, fail

__all__ = [
    "POLL_S",
    "SECRET_VARIABLE",
    "ProgressLines",
    "current_status",
    "given_secret",
]

POLL_S: Final = 0.05
SECRET_VARIABLE: Final = "QUARTERDECK_BACKUP_KEY"  # noqa: S105 - the name of a variable


async def current_status(client: Client) -> BackupStatus:
    """Return the state of the backups, or end the command if there are none."""
    status = await read_status(client)
    if status is None:
        fail("backups are not enabled: no copy is outside the cluster; run `qd backup enable LOCATION`")
    return status


def given_secret(key_file: Path | None, place: str) -> str:
    """Return the secret of a place: from the file, the environment or the terminal. Raises ConfigError."""
    from controlplane.recovery.encryption import identities_in, identity_text, parse_identity  # a slow import

    if key_file is not None:
        return identity_text(identities_in(key_file)[0])
    if not (text := os.environ.get(SECRET_VARIABLE, "")):
        if not sys.stdin.isatty():
            raise ConfigError(
                f"{place} has encrypted backups: give the secret that `qd backup enable` printed, with --key-file FILE "
                f"or in {SECRET_VARIABLE}"
            )
        text = click.prompt(f"Secret of {place}", hide_input=True, err=True)
    return identity_text(parse_identity(text))


class ProgressLines:
    """Prints the progress of each subject when it changes."""

    def __init__(self) -> None:
        self._shown: dict[str, str] = {}

    def show(self, progress: Mapping[str, str]) -> None:
        for subject, text in progress.items():
            if self._shown.get(subject) != text:
                self._shown[subject] = text
                err.print(f"{subject}: {text}")
