"""``qd backup enable`` and ``qd backup disable``."""

from __future__ import annotations

from pathlib import Path
from typing import Final

import click

from controlplane.qd.cli_common.common import coroutine, settings_of
from controlplane.qd.cli_common.options import Seconds
from controlplane.qd.procedures.backups.enable import disable_backups, enable_backups
from controlplane.recovery.config import KEEP

_PERIOD: Final = Seconds("5s", "366d", is_whole=True)


@click.command()
@click.argument("place", metavar="LOCATION")
@click.option("--every", type=_PERIOD, help="Time between two backups of a volume. Default: 1h.")
@click.option("--trial-every", type=_PERIOD, help="Time between two restore trials. Default: 24h.")
@click.option("--keep", metavar="RULES", help=f"Backups to keep; omitted rules keep their values. Default: {KEEP}.")
@click.option("--key-file", type=click.Path(dir_okay=False, path_type=Path), help="Use the secret in this file.")
@click.pass_context
@coroutine
async def enable(
    context: click.Context,
    place: str,
    every: int | None,
    trial_every: int | None,
    keep: str | None,
    key_file: Path | None,
) -> None:
    """Back up objects and volumes to LOCATION: a directory that all replicas have at that path, or s3://BUCKET/PREFIX.

    Prints the secret that opens the backups. Keep it outside the cluster. Run the command again to change settings or
    to see the secret; settings that you leave out stay. The credentials of a bucket come from AWS_ACCESS_KEY_ID and
    AWS_SECRET_ACCESS_KEY.
    """
    await enable_backups(
        settings_of(context), place, every=every, trial_every=trial_every, keep=keep, key_file=key_file
    )


@click.command()
@click.pass_context
@coroutine
async def disable(context: click.Context) -> None:
    """Make no more backups and trials. The existing backups stay, and can still be restored."""
    await disable_backups(settings_of(context))
