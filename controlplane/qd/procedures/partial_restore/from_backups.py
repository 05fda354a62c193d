"""Restores a namespace or a claim with its volumes in the running cluster.

Claims precede the workloads, each with a restore order. So no controller creates an empty claim in place of a missing
one, and no pod starts before its files are complete. Nothing is changed unless every local claim has a backup or a
retained volume.
"""

from __future__ import annotations

import asyncio
import shlex
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path
from typing import Final

import click

from controlplane.client.backup_objects import CLAIMS, list_backups, list_local_volumes
from controlplane.client.storage_objects import read
from controlplane.kube.backups import RESTORED, VolumeBackup, moment_text, order_of
from controlplane.pb.k8s.core_v1_pb2 import PersistentVolumeClaim
from controlplane.qd.cli_common.common import Client, CliSettings, err, fail
from controlplane.qd.old_access.decision import OldAccess
from controlplane.qd.old_access.saved_objects import settle_namespace
from controlplane.qd.procedures.backups.progress import current_status
from controlplane.qd.procedures.partial_restore.namespaces import (
    choose_backups,
    find_deletions,
    open_history,
    read_namespace,
)
from controlplane.qd.procedures.partial_restore.undoable import begin_record, confirm_replacements, fail_for, undoable
from controlplane.qd.procedures.volumes.choice import BackupChoice
from controlplane.qd.procedures.volumes.claims import ClaimRestore, claim_for, order_claims, plan_claims
from controlplane.qd.procedures.volumes.orders import follow_orders, wait_until_detached
from controlplane.recovery.objects.history import ClusterHistory
from controlplane.recovery.objects.plan import ObjectPlan, ObjectStep, find_live, plan_namespace, volume_id
from controlplane.recovery.objects.selection import CLAIM, follows_claims
from controlplane.recovery.objects.undo import UndoRecord
from controlplane.recovery.resources import Contents, ObjectId

__all__ = ["restore_from_backups"]

_RESUME: Final = '{"spec":{"suspend":false}}'


@dataclass(slots=True)
class _Restore:
    """The plan of the command.

    Attributes:
        ordered: the volumes that have got their order from an earlier run of this restore.
        deletions: lines about the objects that were deleted before the restored state.
    """

    record: UndoRecord
    objects: ObjectPlan = field(default_factory=ObjectPlan)
    claims: list[ClaimRestore] = field(default_factory=list)
    ordered: list[str] = field(default_factory=list)
    deletions: list[str] = field(default_factory=list)


async def restore_from_backups(
    cli: CliSettings,
    namespace: str,
    claim: str | None,
    *,
    new_name: str | None,
    time_ms: int | None,
    volumes: Sequence[str],
    encryption_config: Path | None,
    old_access: OldAccess | None,
    dry_run: bool,
    yes: bool,
    no_undo: bool,
) -> None:
    """Print the plan for a claim, or else for the whole namespace, and carry it out.

    Raises:
        AmbiguousRestoreError: the user must choose among the volumes of a claim. Nothing was changed.
    """
    settle = partial(
        settle_namespace,
        namespace=namespace,
        choice=old_access,
        say=err.print,
        local_folder=cli.local_folder(),
    )
    async with cli.connected() as client:
        backups = await list_backups(client, (await current_status(client)).plan.place_id)
        target = namespace if claim else new_name or namespace
        request = "" if claim else " ".join((f"restore {namespace} {time_ms}", *sorted(volumes)))
        plan = _Restore(await begin_record(client, target, request, no_undo=no_undo))
        is_continued = bool(plan.record.state_ms)
        choice = BackupChoice(backups, time_ms, volumes)
        if claim:
            await _plan_claim(client, plan, claim, new_name or claim, choice)
        else:
            history = await open_history(cli, client, encryption_config)
            await _plan_namespace(client, plan, history, namespace, choice, settle)
        for line in (*(() if claim else plan.objects.lines()), *plan.claims, *plan.deletions):
            click.echo(str(line))
        if not (plan.objects.changes or plan.claims or is_continued):
            click.echo(f"nothing to change: the namespace {target} has that state")
            if plan.deletions and time_ms is None:
                fail("nothing was restored, because the newest backup includes the deletions; give --to-time")
        elif not dry_run:
            plan.record = replace(plan.record, has_volumes=any(one.volume is not None for one in plan.claims))
            if not yes:
                confirm_replacements(plan.objects, has_volumes=plan.record.has_volumes)
            await _carry_out(cli, client, plan, is_alone=bool(claim), no_undo=no_undo)
        fail_for(plan.objects.problems)


async def _plan_claim(client: Client, plan: _Restore, claim: str, name: str, choice: BackupChoice) -> None:
    namespace = plan.record.namespace
    backup = choice.for_claim(f"{namespace}/{claim}", await list_local_volumes(client), is_copy=name != claim)
    plan.claims = await plan_claims(client, [(backup, claim_for(backup, namespace, name))])
    plan.objects.steps += [  # so that an undo removes them
        ObjectStep(ObjectId(CLAIM, namespace, one.claim.metadata.name), CLAIMS, one.claim)
        for one in plan.claims
        if one.volume is None
    ]


async def _plan_namespace(
    client: Client,
    plan: _Restore,
    history: ClusterHistory,
    namespace: str,
    choice: BackupChoice,
    settle: Callable[[Contents], None],
) -> None:
    record, time_ms, backups = plan.record, choice.time_ms, choice.backups
    state = await asyncio.to_thread(read_namespace, history, namespace, record.state_ms or time_ms, backups)
    click.echo(f"objects of {namespace}: revision {state.revision}, {moment_text(state.time_ms)}")
    settle(state.contents)
    files = await choose_backups(client, state.contents, namespace, record, choice)
    plan.objects = await plan_namespace(
        client, state.contents, namespace, now_ms=record.time_ms, target=record.namespace, with_files=files
    )
    wanted = [
        (files[step.which.name], read(plan.objects.wanted(step, None), PersistentVolumeClaim))
        for step in plan.objects.steps
        if step.which.kind == CLAIM and step.which.name in files
    ]
    await _plan_files(client, plan, wanted)
    retained = {step.which.name: step.volume for step in plan.objects.steps if step.volume}
    plan.record = replace(record, state_ms=state.time_ms, retained=record.retained | retained)
    creates = (step.which.kind for step in plan.objects.steps if step.action == "create")
    is_empty = set(creates) <= {"Namespace", "ServiceAccount"}
    if not record.state_ms and (not plan.objects.changes or (is_empty and time_ms is None)):
        plan.deletions = await asyncio.to_thread(find_deletions, history, namespace, state, backups)


async def _plan_files(
    client: Client, plan: _Restore, wanted: Sequence[tuple[VolumeBackup, PersistentVolumeClaim]]
) -> None:
    """Plan the orders. A continued restore leaves alone the claims that it has served, which may have new writes."""
    served, remaining = set(), []
    for volume in await list_local_volumes(client) if plan.record.state_ms else ():
        order = order_of(volume) or order_of(volume, RESTORED)
        if order is not None and order.id == plan.record.id and not order.error:
            served.add(volume.metadata.name)
    for backup, claim in wanted:
        live = await find_live(client, ObjectId(CLAIM, claim.metadata.namespace, claim.metadata.name), CLAIMS)
        if live is not None and (name := volume_id(live).name) in served:
            click.echo(f"keep the files of claim {claim.metadata.name}: the earlier run has ordered their restore")
            plan.ordered.append(name)
        else:
            remaining.append((backup, claim))
    plan.claims = await plan_claims(client, remaining)


async def _carry_out(cli: CliSettings, client: Client, plan: _Restore, *, is_alone: bool, no_undo: bool) -> None:
    steps = [] if is_alone else plan.objects.steps
    # Limits that are reset come early, although their kind follows the claims.
    split = max((number + 1 for number, step in enumerate(steps) if not follows_claims(step.which)), default=0)
    async with undoable(cli, client, plan.objects, plan.record, no_undo=no_undo) as writer:
        if plan.claims:
            await writer.stop_other_versions()
        await writer.write(steps[:split])
        volumes = [*plan.ordered, *await order_claims(client, plan.claims, plan.record.id, is_alone=is_alone)]
        await wait_until_detached(client, volumes)
        await writer.write(steps[split:])
        await writer.wait()
        _print_resumption(plan.objects.suspended)
        await follow_orders(client, volumes, plan.record.id)


def _print_resumption(suspended: Sequence[ObjectId]) -> None:
    if not suspended:
        return
    names = " ".join(f"{which.kind.lower()}/{which.name}" for which in suspended)
    command = f"kubectl -n {suspended[0].namespace} patch {names} -p {shlex.quote(_RESUME)}"
    click.echo(
        f"the copy's jobs are suspended, because they have the original's credentials; to resume them: {command}"
    )
