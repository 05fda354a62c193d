"""Restores a namespace or single objects from a snapshot, without the files of volumes."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping, Sequence
from pathlib import Path

import click

from controlplane.base.errors import ConfigError
from controlplane.kube.kinds import KindInfo
from controlplane.qd.cli_common.common import CliSettings, err
from controlplane.qd.cli_common.kinds import kind_of
from controlplane.qd.cli_common.options import context_note
from controlplane.qd.old_access.decision import OldAccess
from controlplane.qd.old_access.saved_objects import settle_namespace
from controlplane.qd.procedures.partial_restore.undoable import begin_record, confirm_replacements, fail_for, undoable
from controlplane.qd.procedures.snapshots.source import Source
from controlplane.recovery.objects.plan import ObjectStep, plan_namespace, plan_objects
from controlplane.recovery.objects.selection import in_namespace
from controlplane.recovery.resources import ObjectId, contents_of

__all__ = ["restore_objects"]

_DONE = {"create": "+ {} created", "reset": "~ {} put back", "replace": "~ {} replaced", "keep": "  {} unchanged"}


async def restore_objects(
    settings: CliSettings,
    path: Path,
    source: Source,
    namespace: str,
    names: Sequence[str],
    *,
    dry_run: bool,
    yes: bool,
    no_undo: bool,
    encryption_config: Path | None,
    old_access: OldAccess | None,
) -> None:
    """Restore objects through the ordinary API. If an object is refused, the others are still restored.

    Raises:
        ConfigError: the snapshot has no such namespace or object.
        CommandError: an object is not back.
    """

    def show(step: ObjectStep) -> None:
        suffix = f" (dry run){context_note()}" if dry_run and step.action != "keep" else ""
        click.echo(_DONE[step.action].format(step.which) + suffix)
        for field, before, after in step.fields:
            click.echo(f"    {field}: {before!r} -> {after!r}")

    contents = await asyncio.to_thread(contents_of, path, encryption_config)
    named = [_object_id(name, namespace, contents.infos) for name in names]
    if missing := [which for which in named if which not in contents.objects]:
        raise ConfigError(f"the snapshot has no {missing[0]}; give its namespace with --namespace")
    if not named and not in_namespace(contents, namespace):
        raise ConfigError(f"the snapshot has no namespace {namespace!r}")
    if not named:
        settle_namespace(contents, namespace, old_access, err.print, local_folder=settings.local_folder())
    async with settings.connected() as client:
        request = " ".join(["snapshot", source.words(), *sorted(map(str, named))])
        record = await begin_record(client, namespace, request, no_undo=no_undo or dry_run)
        if named:
            plan = await plan_objects(client, contents, named, now_ms=record.time_ms)
            plan.problems += [f"{which}: {plan.left_out.pop(which)}" for which in named if which in plan.left_out]
        else:
            plan = await plan_namespace(client, contents, namespace, now_ms=record.time_ms)
        for line in plan.lines():
            click.echo(line, err=True)
        if not plan.changes:
            err.print("nothing to change; for objects that were deleted before this state, give an earlier one")
        if dry_run or not plan.changes:
            for step in plan.steps:
                show(step)
            fail_for(plan.problems)
            return
        if not yes:
            confirm_replacements(plan)
        async with undoable(settings, client, plan, record, show, no_undo=no_undo) as writer:
            await writer.write(plan.steps)
            await writer.wait()


def _object_id(text: str, namespace: str, others: Mapping[ObjectId, KindInfo]) -> ObjectId:
    """Parse KIND/NAME. ``others`` contains kinds that are known only from the snapshot."""
    word, _, name = text.partition("/")
    for which, info in others.items():
        if word.lower() in (info.kind.lower(), which.kind.lower(), info.resource.partition(".")[0]):
            return ObjectId(which.kind, namespace if info.namespaced else "", name)
    info = kind_of(word)
    return ObjectId(info.kind, namespace if info.namespaced else "", name)
