"""``qd snapshot prune`` removes old backups according to rules."""

from __future__ import annotations

import time

import click

from controlplane.qd.cli_common.common import coroutine, err, settings_of
from controlplane.qd.cli_common.options import Seconds, confirm, destructive_options, wants_questions
from controlplane.qd.procedures.snapshots.place import local_place, open_repository
from controlplane.recovery.config import KeepRules
from controlplane.recovery.pruning import prune


@click.command("prune")
@click.argument("place", required=False, metavar="[PATH|URL]")
@click.option("--keep-last", default=0, metavar="N", help="Keep the N newest snapshots.")
@click.option(
    "--keep-hourly",
    default=0,
    metavar="N",
    help="Keep the newest snapshot of each of the last N hours with a snapshot.",
)
@click.option(
    "--keep-daily", default=0, metavar="N", help="Keep the newest snapshot of each of the last N days with a snapshot."
)
@click.option(
    "--older-than", type=Seconds(is_whole=True, needs_unit=True), help="Keep all snapshots younger than this: 30d, 12h."
)
@click.option("--cluster", metavar="ID", help="Cluster id; required if several clusters have backups there.")
@destructive_options
@click.pass_context
@coroutine
async def prune_(
    context: click.Context,
    place: str | None,
    keep_last: int,
    keep_hourly: int,
    keep_daily: int,
    older_than: int | None,
    dry_run: bool,
    cluster: str | None,
    yes: bool,
) -> None:
    """Remove the snapshots that no option keeps, and log segments that only they needed.

    The newest snapshot is always kept. The log is kept from the oldest remaining snapshot on, so every state since then
    can still be restored. Prints what is removed.
    """
    keep = KeepRules(keep_last, keep_hourly, keep_daily, older_than)
    keep.validate()
    repository = open_repository(place or local_place(settings_of(context)), cluster, may_guess=False)
    now_ms = time.time_ns() // 1_000_000
    if not (yes or dry_run) and wants_questions():
        plan = prune(repository, keep, now_ms, dry_run=True)
        if (count := len(plan.snapshots) + len(plan.unpublished)) or plan.segments:
            confirm(f"Remove {count} snapshots and {len(plan.segments)} log segments, and keep {len(plan.kept)}?")
    removal = prune(repository, keep, now_ms, dry_run=dry_run)
    for name in (*removal.unpublished, *removal.snapshots):
        click.echo(repository.locate(name))
    err.print(
        f"{'would remove' if dry_run else 'removed'} {len(removal.snapshots)} snapshots and {len(removal.segments)} "
        f"segments of the log; {len(removal.kept)} snapshots stay"
    )
