"""The options and the output that all restores of the whole state share."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

import click

from controlplane.qd.procedures.old_access import old_access_option
from controlplane.qd.terminal.common import err

__all__ = ["choice_options", "print_settings"]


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


def print_settings(differences: Sequence[str], *, with_settings: bool) -> None:
    """Print the lines of ``describe_differences``, and how to get the snapshot's settings."""
    for line in differences:
        err.print(f"the restore {line}")
    if any(line.startswith(("keeps", "combines")) for line in differences):
        err.print(
            "no restore shortens the retention, or returns to a replaced backup secret, key or token; change the "
            "backups with `qd backup enable`"
            if with_settings
            else "to take the snapshot's settings too, add --with-settings; replaced keys and tokens never return"
        )
