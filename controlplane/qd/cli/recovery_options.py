"""The options that several commands of backup and recovery share."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Any

import click

from controlplane.qd.old_access.decision import OldAccess

__all__ = ["CLUSTER_OPTION", "KEY_OPTION", "choice_options", "encryption_option", "old_access_option", "source_options"]

_FILE = click.Path(exists=True, dir_okay=False, path_type=Path)
KEY_OPTION = click.option(
    "--key-file",
    type=_FILE,
    envvar="QUARTERDECK_KEY_FILE",
    help="Secret key for encrypted backups (qd snapshot keygen).",
)
CLUSTER_OPTION = click.option(
    "--cluster", metavar="ID", help="Cluster id, if several clusters have backups there. Default: the newest backup."
)

old_access_option = click.option(
    "--old-access",
    type=click.Choice(OldAccess, case_sensitive=False),
    help="If users or applications rely on security holes of an earlier release: grant all of them their access "
    "explicitly, or end it.",
)

#: The option for commands that read the objects in a snapshot.
encryption_option = click.option(
    "--encryption-provider-config",
    type=click.Path(dir_okay=False, path_type=Path),
    help="Encryption configuration of the replicas, to decrypt objects that they store encrypted.",
)


def source_options[F: Callable[..., Any]](function: F) -> F:
    """Add the options that select and decrypt a state in a repository."""
    for option in (
        click.option(
            "--cluster",
            metavar="ID",
            help="Cluster id, if several clusters have backups there. Default: the newest backup.",
        ),
        click.option(
            "--key-file",
            type=click.Path(dir_okay=False, path_type=Path),
            envvar="QUARTERDECK_KEY_FILE",
            help="Secret key for encrypted backups.",
        ),
        click.option("--to-time", metavar="TIME", help="The state at this time: 2026-01-31T12:00:00Z, or local time."),
        click.option(
            "--to-revision", type=click.IntRange(1), help="The state at this revision, from the archived log."
        ),
    ):
        function = option(function)
    return function


def choice_options[F: Callable[..., Any]](function: F) -> F:
    """Add the options of ``RestoreChoices``, and ``--old-access``."""
    function = old_access_option(function)
    function = click.option(
        "--allow-unreadable", is_flag=True, help="Go on although the encryption keys do not open all objects."
    )(function)
    return click.option(
        "--with-settings",
        is_flag=True,
        help="Also take the snapshot's settings, such as those of backups and addresses. Nothing revoked comes back.",
    )(function)
