"""``qd backup move`` restores the volumes of a lost machine elsewhere."""

from __future__ import annotations

from collections.abc import Sequence

import click

from controlplane.qd.cli_common.common import coroutine, settings_of
from controlplane.qd.cli_common.options import destructive_options
from controlplane.qd.procedures.volumes.move import move_lost

__all__ = ["move"]


@click.command()
@click.argument("nodes", nargs=-1, required=True, metavar="NODE...")
@destructive_options
@click.pass_context
@coroutine
async def move(context: click.Context, nodes: Sequence[str], dry_run: bool, yes: bool) -> None:
    """Restore the volumes of lost machines from their last backups, wherever their pods can run.

    Writes after the last backup are lost; the command first shows how much time that is. If a machine returns, its pods
    are killed, and `qd backup undo` goes back to its directories. On a node that is ready, the command restores the
    volumes whose directories are missing, with the other volumes of their pods. To move volumes without loss, use
    `qd drain NODE --move-volumes`.
    """
    async with settings_of(context).connected() as client:
        await move_lost(client, nodes, dry_run=dry_run, yes=yes)
