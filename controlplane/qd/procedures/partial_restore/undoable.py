"""The frame around every restore of objects: save the way back first, and fail unless everything is back."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import asynccontextmanager, contextmanager
from typing import Final

import click

from controlplane.base.clock import SystemClock
from controlplane.base.errors import ConfigError
from controlplane.base.rand import SystemRand
from controlplane.client import ApiError, UnavailableError
from controlplane.client.backup_objects import VOLUMES
from controlplane.kube.backups import moment_text
from controlplane.kube.kinds import info_of
from controlplane.pb.k8s.core_v1_pb2 import Namespace
from controlplane.qd.cli_common.common import Client, CliSettings, err, fail
from controlplane.qd.cli_common.options import confirm, context_note
from controlplane.recovery.objects.plan import ObjectPlan, ObjectStep, find_live
from controlplane.recovery.objects.undo import (
    UndoRecord,
    complete_record,
    endangered_volumes,
    list_records,
    save_record,
)
from controlplane.recovery.objects.writer import PlanWriter
from controlplane.recovery.resources import ObjectId

__all__ = ["begin_record", "confirm_replacements", "fail_for", "print_undo", "undoable"]

_DONE: Final = {"create": "created", "reset": "reset", "replace": "replaced", "remove": "removed"}
#: A repeated command continues an incomplete restore for this long.
_CONTINUE_MS: Final = 24 * 3_600_000


@contextmanager
def _advising_no_undo() -> Iterator[None]:
    try:
        yield
    except UnavailableError:
        raise
    except (ApiError, ConfigError) as error:
        fail(f"nothing was changed, because the present objects cannot be saved: {error}. To go on, add --no-undo")


async def begin_record(client: Client, namespace: str, request: str, *, no_undo: bool = False) -> UndoRecord:
    """Return the record for a command. It has the id and the state of the last command if that was the same one, and
    did not complete. The newest state would have only the objects that were restored so far. An empty
    ``request`` continues nothing."""
    now_ms = SystemClock().wall_ms()
    with _advising_no_undo():
        records = [] if no_undo else await list_records(client, namespace)
    for last in records[-1:]:
        if request and last.request == request and not last.is_complete and now_ms - last.time_ms < _CONTINUE_MS:
            if await find_live(client, ObjectId("Namespace", "", namespace), info_of(Namespace)) is not None:
                err.print(f"continuing the incomplete restore {last.id}")
                return UndoRecord(last.id, namespace, now_ms, request, last.state_ms, last.retained)
            if last.state_ms:  # the namespace was lost again, and may have had newer data
                err.print(
                    f"the last restore was incomplete; for its state, give --to-time {moment_text(last.state_ms)}"
                )
    return UndoRecord(SystemRand().token(4).hex(), namespace, now_ms, request)


def confirm_replacements(plan: ObjectPlan, *, has_volumes: bool = False) -> None:
    """Ask once about the objects and files that a restore overwrites."""
    actions, questions = {step.action for step in plan.steps}, []
    if "replace" in actions:
        questions.append("Delete the objects that are marked `replace`, and create them again?")
    elif "reset" in actions:
        questions.append("Overwrite the objects that are marked `reset`?")
    if has_volumes:
        questions.append("Restart the pods of these claims with the earlier files?")
    if questions:
        confirm(" ".join(questions), in_scripts=has_volumes or "replace" in actions)


def fail_for(problems: list[str]) -> None:
    if problems:
        fail("not everything is back:\n" + "\n".join(f"  {one}" for one in problems))


def print_undo(cli: CliSettings, command: str) -> None:
    """Print an undo command with the options that chose the cluster, so that it does not reach another one."""
    click.echo(f"to undo this{context_note()}: {cli.command_line()} {command}", err=True)


def _print_step(step: ObjectStep) -> None:
    if step.action in _DONE:
        click.echo(f"{step.which} {_DONE[step.action]}")


@asynccontextmanager
async def undoable(
    cli: CliSettings,
    client: Client,
    plan: ObjectPlan,
    record: UndoRecord,
    done: Callable[[ObjectStep], None] = _print_step,
    *,
    no_undo: bool,
) -> AsyncIterator[PlanWriter]:
    """Save the record, and yield the writer of the plan. Print the undo command, also after a failure.

    Every volume whose claim the plan could delete gets the reclaim policy Retain before the first write.
    """
    endangered = await endangered_volumes(client, plan, record.namespace)
    if not no_undo:
        with _advising_no_undo():
            record = await save_record(client, record, plan)
    writer = PlanWriter(client, plan, SystemClock(), done, err.print)
    try:
        try:
            for volume, claim in endangered.items():
                await client.patch(VOLUMES, volume, {"spec": {"persistentVolumeReclaimPolicy": "Retain"}})
                err.print(f"the volume {volume} of the claim {claim} now has the reclaim policy Retain")
            yield writer
        except BaseException:
            for failure in writer.failures():
                err.print(failure)
            raise
        await writer.verify()
        fail_for(writer.failures())
        if not no_undo:
            await complete_record(client, record)
    finally:
        if not no_undo:
            print_undo(cli, f"backup undo -n {record.namespace} --id {record.id}")
