"""``qd backup adopt`` takes over the volume backups that another cluster has left in the place."""

from __future__ import annotations

import click

from controlplane.qd.cli_common.common import coroutine, settings_of
from controlplane.qd.cli_common.options import destructive_options
from controlplane.qd.procedures.backups.adopt import adopt_backups

__all__ = ["adopt"]


@click.command()
@click.argument("cluster")
@destructive_options
@click.pass_context
@coroutine
async def adopt(context: click.Context, cluster: str, yes: bool, dry_run: bool) -> None:
    """Take over the volume backups of CLUSTER, such as the cluster from which this one was restored.

    No cluster deletes the backups of another one, so those of a lost cluster would stay for ever. After this command,
    they expire by the rules of this cluster. `qd backup status` names the other clusters.
    """
    await adopt_backups(settings_of(context), cluster, dry_run=dry_run, yes=yes)
