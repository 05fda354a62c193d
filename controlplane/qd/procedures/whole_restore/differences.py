"""Tells the user where the settings of a snapshot differ from the present ones."""

from __future__ import annotations

from collections.abc import Sequence

from controlplane.qd.cli_common.common import err

__all__ = ["print_settings"]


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
