"""Takes back a restore or a fail-over.

An undo destroys no data. It saves the objects that it changes as a restore does, and gives a volume the reclaim policy
Retain before anything can delete its claim.
"""

from __future__ import annotations

from dataclasses import replace

import click

from controlplane.base.errors import ConfigError
from controlplane.client.backup_objects import list_local_volumes
from controlplane.kube.backups import claim_of, moment_text, order_of
from controlplane.qd.cli_common.common import Client, CliSettings, fail
from controlplane.qd.cli_common.options import confirm
from controlplane.qd.procedures.partial_restore.undoable import begin_record, fail_for, undoable
from controlplane.qd.procedures.volumes.undo import VolumeUndo, list_replaced, plan_volume_undo, undo_volumes
from controlplane.recovery.objects.undo import UndoRecord, endangered_volumes, list_records, plan_undo

__all__ = ["undo_restore"]


async def undo_restore(
    cli: CliSettings, namespace: str, claim: str, restore_id: str, *, dry_run: bool, yes: bool, no_undo: bool
) -> None:
    """Undo the restore ``restore_id``, or else the last restore or fail-over of a namespace or one of its claims."""
    async with cli.connected() as client:
        records = await list_records(client, namespace)
        runs, volumes = await _choose(client, namespace, claim, restore_id, records)
        if not restore_id and runs and runs[-1].request.startswith("undo ") and not runs[-1].is_complete:
            fail(  # the user may want either, and they are opposites
                f"the last undo did not complete. To continue it, add --id {runs[-1].request.split()[1]}; to take it "
                f"back, add --id {runs[-1].id}"
            )
        if (undone := runs[0] if runs else volumes) is None:
            what = f"the claim {namespace}/{claim}" if claim else f"the namespace {namespace}"
            fail(
                f"{what} has no restore or fail-over{f' with the id {restore_id}' if restore_id else ''} to undo; "
                "`qd backup restore --to-time` restores an earlier state"
            )
        record = await begin_record(client, namespace, f"undo {undone.id}")
        plan = await plan_undo(client, runs, now_ms=record.time_ms)
        is_repeated = any(one.has_volumes and one.request == record.request for one in records)
        if volumes is None and not is_repeated and any(one.has_volumes and one.is_complete for one in runs):
            plan.problems.append("the files that the restore replaced are no longer kept; see `qd backup list`")
        retained = await endangered_volumes(client, plan, namespace)
        click.echo(f"undoing {undone.id} of {moment_text(undone.time_ms)}")
        for line in (*plan.lines(), *(volumes.lines if volumes else ())):
            click.echo(line)
        for volume, name in retained.items():
            click.echo(f"retain volume {volume}: it keeps the files of the claim {name}")
        if not plan.changes and volumes is None:
            fail_for(plan.problems)
            click.echo("nothing to change")
            return
        if dry_run:
            return
        if not yes:
            confirm("Make these changes?", in_scripts=True)
        record = replace(record, has_volumes=volumes is not None)
        async with undoable(cli, client, plan, record, no_undo=no_undo) as writer:
            stopped = [] if volumes is None else await writer.stop_other_versions()
            steps = [step for step in plan.steps if step not in stopped]
            # An operator finalizes its custom resources before it is removed itself.
            await writer.write(step for step in steps if step.action != "remove" or step.which.is_custom)
            await writer.wait()
            await writer.write(step for step in steps if step.action == "remove" and not step.which.is_custom)
            await writer.wait()
            if volumes is not None:
                await undo_volumes(client, volumes, record.id)
            await writer.write(stopped)
            await writer.wait()


async def _choose(
    client: Client, namespace: str, claim: str, restore_id: str, records: list[UndoRecord]
) -> tuple[list[UndoRecord], VolumeUndo | None]:
    """Return the runs of the restore to undo, and the way back for its volumes. A fail-over has no runs."""
    records = [] if claim else records
    if not restore_id:
        replaced = [files for _, files in await list_replaced(client, namespace, claim)]
        times = [(one.time_ms, one.id) for one in records] + [(one.time_ms, one.id) for one in replaced[-1:]]
        restore_id = max(times, default=(0, ""))[1]
    runs = [one for one in records if one.id == restore_id]
    for volume in await list_local_volumes(client) if any(one.has_volumes for one in runs) else ():
        if (order := order_of(volume)) is not None and order.id == restore_id:
            raise ConfigError(f"the claim {claim_of(volume)} is still being restored; see `qd backup status`")
    return runs, await plan_volume_undo(client, namespace, claim, restore_id)
