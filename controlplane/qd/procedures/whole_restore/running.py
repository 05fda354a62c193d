"""Replaces the whole state of a running cluster."""

from __future__ import annotations

import asyncio
import time
from contextlib import nullcontext
from datetime import UTC, datetime
from functools import partial
from pathlib import Path
from typing import Final

from controlplane.base.errors import ConfigError
from controlplane.client import ApiClient, ApiError, UnavailableError
from controlplane.client.backup_objects import are_volumes_settled, list_local_volumes
from controlplane.diagnosis.maintenance import MaintenanceKind
from controlplane.kube.backups import BackupSettings
from controlplane.qd.cli_common.common import CliSettings, err
from controlplane.qd.cli_common.options import may_proceed
from controlplane.qd.machine.admin import ClusterAdmin
from controlplane.qd.machine.restore_steps import replace_state, returning_bindings
from controlplane.qd.old_access.decision import OldAccess
from controlplane.qd.old_access.granting import write_grants
from controlplane.qd.procedures.backups.location import cluster_id_of, resume_backups, save_cluster_keys
from controlplane.qd.procedures.old_access import decide_for_snapshot, fail_unless_granted
from controlplane.qd.procedures.snapshots.source import Source
from controlplane.qd.procedures.whole_restore.differences import print_settings
from controlplane.qd.procedures.whole_restore.missing import describe_missing
from controlplane.qd.procedures.whole_restore.way_back import state_saved
from controlplane.recovery.restore import LiveRestored, RestoreChoices, RestorePlan, plan_of, preview_live, restore_live

__all__ = ["restore_running"]

_LIST_S: Final = 10.0


async def restore_running(
    settings: CliSettings, path: Path, source: Source, endpoints: list[str], choices: RestoreChoices,
    *, command: str, dry_run: bool, yes: bool, no_undo: bool, old_access: OldAccess | None,
) -> None:  # fmt: skip
    """Ask the user, save the present state, and replace it. The maintenance lock shows ``command`` to other users."""
    plan = await asyncio.to_thread(plan_of, path)
    taken = datetime.fromtimestamp(plan.info.header.created_at_ms / 1000, UTC)
    credentials = settings.credentials()
    try:
        differences = await preview_live(plan, endpoints, credentials=credentials, choices=choices)
    except UnavailableError as error:
        raise UnavailableError(error.code, _without_majority(error.message, source.words(), settings)) from error
    grants = await decide_for_snapshot(
        path,
        settings.pki(),
        old_access,
        local_folder=settings.local_folder(),
        encryption=choices.encryption_config,
    )
    await _wait_for_volumes(settings, force=choices.allow_unsettled_volumes)
    action = (
        f"replace the state of the running cluster ({', '.join(endpoints)}) with {source.words()}: revision "
        f"{plan.info.header.revision}, {plan.keys} keys, taken {taken.isoformat(timespec='seconds')}"
    )
    async with ClusterAdmin(endpoints, settings.credentials(), err.print) as admin:
        print_settings(differences, with_settings=choices.with_settings)
        for line in await returning_bindings(path, admin.api):
            err.print(f"the restore {line}")
        if not may_proceed(action, dry_run=dry_run, yes=yes, in_scripts=True):
            err.print(f"to see the changes: qd diff {source.words()}")
            return
        present = await _present_volumes(admin.api)
        began = time.monotonic()
        async with (
            admin.lock(MaintenanceKind.RESTORE, command) as lock,
            nullcontext() if no_undo else state_saved(settings, source.key_file, options=choices.undo_options()),
        ):
            switch = partial(_with_progress, settings, plan, endpoints, choices)
            restored = await replace_state(admin, lock, switch)
            failed = await write_grants(admin.api, grants, err.print)
            for line in restored.settings:
                if line not in differences:  # the installation has changed since the question
                    err.print(f"the restore {line}")
            _report(restored, taken, time.monotonic() - began)
    await _resume_backups(settings, choices.location)
    for line in await asyncio.to_thread(describe_missing, path, choices, lambda one: one.metadata.name in present):
        err.print(line)
    fail_unless_granted(failed)


async def _present_volumes(api: ApiClient) -> set[str]:
    """Return the names of the local volumes that the cluster is known to have."""
    try:
        async with asyncio.timeout(_LIST_S):
            return {one.metadata.name for one in await list_local_volumes(api)}
    except ApiError, TimeoutError:  # a restore must also work if the API is broken
        return set()


def _without_majority(why: str, said: str, settings: CliSettings) -> str:
    if (local := settings.local_at(settings.endpoints)) is not None:
        running = (one.name for one in local.spec.replicas if local.processes.pid(one.name))
        anew = f"run `{'; '.join(f'qd local stop {name}' for name in running)}`, and repeat this command"
    else:
        anew = (
            f"stop all replicas. Then run `qd server --restore {said}` on a new machine, or, for replicas that you "
            "start by hand, repeat this command"
        )
    return (
        f"nothing was changed: a replica runs, but the cluster does not serve ({why}). A restore into a running "
        f"cluster needs a majority of its replicas; see `qd status`. If all of them have lost their data, {anew}"
    )


async def _resume_backups(settings: CliSettings, location: BackupSettings | None) -> None:
    try:
        async with settings.connected() as client:
            await resume_backups(client, await cluster_id_of(settings), location, partial(save_cluster_keys, settings))
    except ApiError as error:
        err.print(f"! the state is restored, but its backups cannot be checked; see `qd backup status`: {error}")


async def _wait_for_volumes(settings: CliSettings, *, force: bool, patience_s: int = 30) -> None:
    """Wait until the place knows the directory of each volume. Raises ConfigError if it does not, unless forced."""
    client = settings.client()
    why = "a volume is being restored or moved, or the backup location or a replaced directory's node is unreachable"
    try:
        for waited_s in range(patience_s):
            if await are_volumes_settled(client):
                return
            if not waited_s:
                err.print(f"waiting up to {patience_s} s, because {why}")
            await asyncio.sleep(1)
    except ApiError as error:
        why = f"the volumes cannot be checked: {error}"
    finally:
        await client.close()
    if not force:
        raise ConfigError(
            f"nothing was changed, because {why}. After the restore, a pod could get the earlier files of its volume. "
            "See `qd backup status`; if the restore cannot wait, add --allow-unsettled-volumes"
        )
    err.print(f"! {why}. After the restore, a volume may name an earlier directory; see `qd backup status`")


def _report(restored: LiveRestored, taken: datetime, took_s: float) -> None:
    err.print(
        f"restored {restored.keys} keys; recovery point: revision {restored.snapshot_revision}, "
        f"{taken.isoformat(timespec='milliseconds')} ({time.time() - taken.timestamp():.0f} s ago)"
    )
    err.print(
        f"recovery time {took_s:.2f} s; writes continued until the state was replaced, in {restored.commit_s:.3f} s"
    )
    err.print(
        f"going on at revision {restored.revision}; state hash {restored.state_hash} at revision "
        f"{restored.hash_revision} on {', '.join(restored.replicas)}; content {restored.digest[:16]}… as sent"
    )
    if restored.behind:
        err.print(
            f"not confirmed yet by {', '.join(restored.behind)}: these replicas restore the state when they catch up"
        )


async def _with_progress(
    settings: CliSettings, plan: RestorePlan, endpoints: list[str], choices: RestoreChoices
) -> LiveRestored:
    from rich.progress import BarColumn, Progress, TaskProgressColumn, TextColumn, TimeElapsedColumn

    columns = (TextColumn("staging"), BarColumn(), TaskProgressColumn(), TimeElapsedColumn())
    with Progress(*columns, console=err, disable=not err.is_terminal) as progress:
        task = progress.add_task("staging", total=len(plan.pieces))
        return await restore_live(
            plan,
            endpoints,
            credentials=settings.credentials(),
            choices=choices,
            say=lambda sent, total: progress.update(task, completed=sent, total=total),
        )
