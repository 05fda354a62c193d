"""``qd recover`` continues a cluster from a survivor if the majority of its members is lost for good."""

from __future__ import annotations

from pathlib import Path

import click

from controlplane.qd.cli_common.common import coroutine
from controlplane.qd.cli_common.options import destructive_options
from controlplane.qd.procedures.lost_majority import recover_from

__all__ = ["recover"]

_DIRECTORY = click.Path(exists=True, file_okay=False, path_type=Path)


@click.command()
@click.option(
    "--data-dir",
    "data_dirs",
    required=True,
    multiple=True,
    type=_DIRECTORY,
    help="Data directory of a surviving replica; repeat it for each.",
)
@destructive_options
@coroutine
async def recover(data_dirs: tuple[Path, ...], yes: bool, dry_run: bool) -> None:
    """Rebuild a cluster that has lost its majority, from the data of the surviving replicas. Stop them first.

    Give every data directory that is left. The one with the most entries becomes a cluster with one member and the same
    cluster id. Start this replica as before, then add the others again (qd member add). The original directory is kept
    as a backup. The command refuses while another member runs. Without a terminal, only --yes changes the data.
    """
    await recover_from(data_dirs, dry_run=dry_run, yes=yes)
