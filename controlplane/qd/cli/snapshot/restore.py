"""``qd snapshot restore`` chooses the kind of restore, asks the user for confirmation and prints the result.

``controlplane.recovery.restore`` does the restore itself, and ``controlplane.recovery.objects`` restores parts of a
state.
"""

from __future__ import annotations

import asyncio
import os
import time
from collections.abc import Mapping, Sequence
from contextlib import nullcontext
from dataclasses import replace
from datetime import UTC, datetime
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

import click

from controlplane.base.errors import ConfigError, QuarterdeckError, StatusError
from controlplane.base.files.presence import glob
from controlplane.client import ApiError, OperatorClient, UnavailableError
from controlplane.diagnosis.maintenance import MaintenanceKind
from controlplane.qd.cli.global_options import given_namespace, is_typed
from controlplane.qd.cli.restore_choices import choice_options, print_settings
from controlplane.qd.local_cluster.cluster import LocalCluster
from controlplane.qd.old_access.decision import OldAccess
from controlplane.qd.old_access.granting import write_grants
from controlplane.qd.procedures.old_access import decide_for_snapshot, fail_unless_granted
from controlplane.qd.procedures.snapshots.source import Source, encryption_option, snapshot_file, source_options
from controlplane.qd.procedures.whole_restore.local import restore_local
from controlplane.qd.terminal.common import (
    EXIT_USAGE,
    CliSettings,
    coroutine,
    err,
    fail,
    find_folder,
    settings_of,
)
from controlplane.qd.terminal.options import (
    command_line,
    context_note,
    destructive_options,
    may_proceed,
    offer_namespaces,
)
from controlplane.recovery.bolt_file import is_bolt_file
from controlplane.replica.config import parse_initial_cluster

if TYPE_CHECKING:
    from controlplane.kube.backups import BackupSettings
    from controlplane.kube.kinds import KindInfo
    from controlplane.recovery.objects.plan import ObjectStep
    from controlplane.recovery.resources import ObjectId
    from controlplane.recovery.restore import LiveRestored, RestoreChoices, RestorePlan


@click.command()
@click.argument("source")
@source_options
@encryption_option
@choice_options
@click.option(
    "--namespace",
    "-n",
    shell_complete=offer_namespaces,
    help="Restore only this namespace. With --object: the namespace of the object.",
)
@click.option("--object", "objects", multiple=True, metavar="KIND/NAME", help="Restore only this object; repeatable.")
@click.option("--no-undo", is_flag=True, help="Do not save the present state of a running cluster first.")
@click.option(
    "--force",
    is_flag=True,
    help="Also restore another cluster's snapshot, one that turns authentication on or off, or while volumes move.",
)
@click.option("--name", help="Name of a member: write the data directory for this member only.")
@click.option(
    "--data-dir",
    type=click.Path(file_okay=False, path_type=Path),
    help="With --name: the data directory. It must be empty or missing.",
)
@click.option("--initial-cluster", help="With --name: NAME=PEER@CLIENT@METRICS,... as the replicas will be started.")
@click.option("--cluster-token", help="With --name: a new token; start all replicas with the same one.")
@destructive_options
@click.pass_context
@coroutine
async def restore(
    context: click.Context,
    source: str,
    to_revision: int | None,
    to_time: str | None,
    key_file: Path | None,
    cluster: str | None,
    encryption_provider_config: Path | None,
    with_settings: bool,
    allow_unreadable: bool,
    old_access: OldAccess | None,
    namespace: str | None,
    objects: Sequence[str],
    dry_run: bool,
    yes: bool,
    no_undo: bool,
    force: bool,
    name: str | None,
    data_dir: Path | None,
    initial_cluster: str | None,
    cluster_token: str | None,
) -> None:
    """Restore the state of a snapshot: a file, or the newest state in a folder or URL of backups, or that of a given
    time.

    In a running cluster, all control-plane replicas replace their state at the same log entry. Clients stay connected,
    watchers must list again, leases whose keys have changed are not renewed, and pods that are in the snapshot continue
    to run. The present state is saved first, and the command prints how to return to it. The restore is refused, and
    changes nothing, if the file is damaged, if it belongs to another cluster (--force), or if a replica lacks space or
    the encryption keys.

    The installation stays as it is now: the settings of backups, addresses, nodes, keys and revocations. The command
    prints where the snapshot differs. If SOURCE is a location of `qd backup enable`, a cluster without backups of its
    own continues them there, unless another cluster still does.

    If no replica runs, the restore creates a new cluster. It restores a local cluster completely. For members on other
    machines, run it once for each with --name, --data-dir, --initial-cluster and --cluster-token, then start them.
    A local cluster keeps its replaced data in a folder before-restore-N. To go back, give that folder as SOURCE.

    With --namespace or --object, only these objects are restored: missing ones are created, changed ones are reset, and
    newer ones stay. `qd backup undo` takes that back.
    """
    if namespace == "" or (is_typed(context, "namespace") and not given_namespace(context)):
        raise ConfigError("--namespace is empty: give a name, or leave out the option to restore the whole cluster")
    namespace = given_namespace(context) or (settings_of(context).default_namespace() if objects else "")
    if name is not None and (namespace or objects):
        raise ConfigError("--name writes the whole state for a member: leave out --namespace and --object, or --name")
    if (with_settings or allow_unreadable) and (namespace or objects or name is not None):
        raise ConfigError("--with-settings and --allow-unreadable cannot be used with --namespace, --object or --name")
    from controlplane.recovery.restore import RestoreChoices  # a slow import

    choices = RestoreChoices(with_settings, allow_unreadable, encryption_provider_config)
    is_whole = not (namespace or objects or name or to_time) and to_revision is None
    if is_whole and (local := _local_cluster_for(settings_of(context), Path(source))):
        await restore_local(
            local, Path(source), said=source, yes=yes, force=force, dry_run=dry_run, choices=choices,
            old_access=old_access,
        )  # fmt: skip
        return
    chosen = Source(source, to_revision, to_time, key_file, cluster)
    async with snapshot_file(chosen, is_strict=True) as path:
        if namespace or objects:
            await _restore_part(
                settings_of(context), path, chosen, namespace or "default", objects, dry_run=dry_run, yes=yes,
                no_undo=no_undo, encryption_config=encryption_provider_config, old_access=old_access,
            )  # fmt: skip
        else:
            from controlplane.recovery.succession import location_at  # a slow import

            try:
                choices = replace(choices, location=await asyncio.to_thread(location_at, source))
            except QuarterdeckError as error:  # the state itself was read, and may be the last copy
                err.print(f"! backups cannot continue there: {error}")
            seed = None if name is None else (name, data_dir, initial_cluster, cluster_token)
            await _restore_all(
                settings_of(context), path, chosen, seed, choices,
                dry_run=dry_run, yes=yes, no_undo=no_undo, force=force, old_access=old_access,
            )  # fmt: skip


async def _restore_all(
    settings: CliSettings,
    path: Path,
    source: Source,
    seed: tuple[str, Path | None, str | None, str | None] | None,
    choices: RestoreChoices,
    *,
    dry_run: bool,
    yes: bool,
    no_undo: bool,
    force: bool,
    old_access: OldAccess | None,
) -> None:
    if seed is not None:
        name, data_dir, initial_cluster, cluster_token = seed
        if data_dir is None or initial_cluster is None or cluster_token is None:
            raise ConfigError("--name also needs --data-dir, --initial-cluster and --cluster-token")
        if choices.encryption_config is not None:  # only this file tells which keys the member will have
            from controlplane.recovery.restore import plan_of

            choices.check_readable(plan_of(path).state.keyspace)
        if await decide_for_snapshot(
            path, settings.pki(), old_access, local_folder=None, encryption=choices.encryption_config
        ):
            raise ConfigError(
                "--name starts no cluster, so it cannot run these commands. Give --old-access=end, and run them "
                "yourself once the members serve"
            )
        if dry_run:
            _check_seed(path, name, data_dir, initial_cluster, cluster_token)
        if may_proceed(f"write the data of member {name} to {data_dir}", dry_run=dry_run, yes=True):
            _seed(path, name, data_dir, initial_cluster, cluster_token, choices.location)
        return
    endpoints = [] if _nothing_runs(settings) else await _serving(settings)
    if endpoints:
        await _restore_live(
            settings, path, source, endpoints, choices, dry_run=dry_run, yes=yes, no_undo=no_undo, force=force,
            old_access=old_access,
        )  # fmt: skip
        return
    folder = settings.folder or find_folder()
    if folder is None or not LocalCluster.exists(folder) or settings.endpoints:
        fail(_by_hand(source.words(), settings), EXIT_USAGE)
    await restore_local(
        LocalCluster.open(folder), path, said=source.words(), yes=yes, force=force, dry_run=dry_run, choices=choices,
        old_access=old_access,
    )  # fmt: skip


def _local_cluster_for(settings: CliSettings, path: Path) -> LocalCluster | None:
    """Return the local cluster if the path has the data that an earlier restore replaced, or is a snapshot for its
    stopped etcd."""
    if (local := settings.local_at(settings.endpoints)) is None:
        return None
    is_for_etcd = local.spec.store and os.path.isfile(path) and is_bolt_file(path) and _nothing_runs(settings)
    return local if is_for_etcd or (path.name.startswith("before-restore-") and os.path.isdir(path)) else None


def _nothing_runs(settings: CliSettings) -> bool:
    """Whether the settings refer to the local cluster and none of its replicas is running. Then there is no replica to
    ask."""
    folder = None if settings.endpoints else settings.folder or find_folder()
    if folder is None or not LocalCluster.exists(folder):
        return False
    cluster = LocalCluster.open(folder)
    return not any(cluster.processes.pid(replica.name) for replica in cluster.spec.replicas)


async def _serving(settings: CliSettings) -> list[str]:
    """Return the endpoints of the cluster's replicas, with those that answer first. Return an empty list if none
    answers."""
    credentials = settings.credentials()

    async def answers(endpoint: str) -> bool:
        async with OperatorClient(endpoint, credentials=credentials) as client:
            try:
                await client.status()
            except StatusError:
                return False
            return True

    endpoints = settings.resolve_endpoints()
    up = await asyncio.gather(*(answers(endpoint) for endpoint in endpoints))
    if not any(up):
        return []
    return sorted(endpoints, key=lambda endpoint: not up[endpoints.index(endpoint)])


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


def _by_hand(said: str, settings: CliSettings) -> str:
    return (
        f"no control-plane replica answers ({', '.join(settings.resolve_endpoints())}), and there is no local cluster "
        "to start. To create a new cluster from the snapshot, run this on each member's machine:\n  qd snapshot "
        f"restore {said} --name NAME --data-dir DIR \\\n    --initial-cluster NAME=PEER@CLIENT@METRICS,... "
        "--cluster-token NEW-TOKEN\nthen start every member with the same --initial-cluster and --cluster-token"
    )


# -- restore into the running cluster --------------------------------------------------------------------------------


async def _restore_live(
    settings: CliSettings, path: Path, source: Source, endpoints: list[str], choices: RestoreChoices,
    *, dry_run: bool, yes: bool, no_undo: bool, force: bool, old_access: OldAccess | None,
) -> None:  # fmt: skip
    # These imports are slow, and other restores do not need them.
    from controlplane.qd.machine.admin import ClusterAdmin
    from controlplane.qd.machine.restore_steps import replace_state, returning_bindings
    from controlplane.qd.procedures.whole_restore.way_back import state_saved
    from controlplane.recovery.restore import plan_of, preview_live

    plan = await asyncio.to_thread(plan_of, path)
    taken = datetime.fromtimestamp(plan.info.header.created_at_ms / 1000, UTC)
    credentials = settings.credentials()
    try:
        differences = await preview_live(plan, endpoints, credentials=credentials, force=force, choices=choices)
    except UnavailableError as error:
        raise UnavailableError(error.code, _without_majority(error.message, source.words(), settings)) from error
    grants = await decide_for_snapshot(
        path,
        settings.pki(),
        old_access,
        local_folder=settings.local_folder(),
        encryption=choices.encryption_config,
    )
    await _wait_for_volumes(settings, force=force)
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
        began = time.monotonic()
        async with (
            admin.lock(MaintenanceKind.RESTORE, command_line(click.get_current_context())) as lock,
            nullcontext()
            if no_undo
            else state_saved(settings, source.key_file, force=force, options=choices.undo_options()),
        ):
            switch = partial(_with_progress, settings, plan, endpoints, choices, force=force)
            restored = await replace_state(admin, lock, switch)
            failed = await write_grants(admin.api, grants, err.print)
            for line in restored.settings:
                if line not in differences:  # the installation has changed since the question
                    err.print(f"the restore {line}")
            _report(restored, taken, time.monotonic() - began)
    await _resume_backups(settings, choices.location)
    fail_unless_granted(failed)


async def _resume_backups(settings: CliSettings, location: BackupSettings | None) -> None:
    from controlplane.qd.procedures.backups.location import cluster_id_of, resume_backups, save_cluster_keys

    try:
        async with settings.connected() as client:
            await resume_backups(client, await cluster_id_of(settings), location, partial(save_cluster_keys, settings))
    except ApiError as error:
        err.print(f"! the state is restored, but its backups cannot be checked; see `qd backup status`: {error}")


async def _wait_for_volumes(settings: CliSettings, *, force: bool, patience_s: int = 30) -> None:
    """Wait until the place knows the directory of each volume. Raises ConfigError if it does not, unless forced."""
    from controlplane.client.backup_objects import are_volumes_settled  # a slow import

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
            "See `qd backup status`; if the restore cannot wait, add --force"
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
    settings: CliSettings, plan: RestorePlan, endpoints: list[str], choices: RestoreChoices, *, force: bool
) -> LiveRestored:
    from rich.progress import BarColumn, Progress, TaskProgressColumn, TextColumn, TimeElapsedColumn

    from controlplane.recovery.restore import restore_live

    columns = (TextColumn("staging"), BarColumn(), TaskProgressColumn(), TimeElapsedColumn())
    with Progress(*columns, console=err, disable=not err.is_terminal) as progress:
        task = progress.add_task("staging", total=len(plan.pieces))
        return await restore_live(
            plan,
            endpoints,
            credentials=settings.credentials(),
            force=force,
            choices=choices,
            say=lambda sent, total: progress.update(task, completed=sent, total=total),
        )


# -- create one member's directory for a new cluster -----------------------------------------------------------------


def _check_seed(path: Path, name: str, data_dir: Path, initial_cluster: str, cluster_token: str) -> None:
    """Run the checks of :func:`_seed` that write nothing."""
    from controlplane.recovery.restore import prepare_new_cluster

    seed = prepare_new_cluster(path, members=parse_initial_cluster(initial_cluster), cluster_token=cluster_token)
    if name not in (names := [member.name for member in seed.members]):
        raise ConfigError(f"{name!r} is not in the initial cluster ({', '.join(names)})")
    if any(glob(data_dir, "wal/*")) or any(glob(data_dir, "snapshots/*")):
        raise ConfigError(f"{data_dir} already holds data; restore into an empty directory")


def _seed(
    path: Path, name: str, data_dir: Path, initial_cluster: str, cluster_token: str, location: BackupSettings | None
) -> None:
    from controlplane.qd.procedures.backups.location import say_backups_are_off
    from controlplane.recovery.restore import restore_member
    from controlplane.recovery.succession import note_location

    restored = restore_member(
        path, data_dir, name=name, members=parse_initial_cluster(initial_cluster), cluster_token=cluster_token
    )
    click.echo(
        f"{name}: {restored.keys} keys of revision {restored.snapshot_revision}, going on at {restored.revision}; "
        f"state hash {restored.state_hash}"
    )
    if restored.backup_location and location is not None and location.place_id == restored.backup_place_id:
        note_location(data_dir, location)
        err.print(f"backups continue in {location.place} once the members run, unless another cluster writes there")
    elif restored.backup_location:
        say_backups_are_off(restored.backup_location, "it was not restored from that location")
    elif location is not None:
        say_backups_are_off(location.place, "they were disabled")


# -- restore a namespace or single objects ---------------------------------------------------------------------------


_DONE = {"create": "+ {} created", "reset": "~ {} put back", "replace": "~ {} replaced", "keep": "  {} unchanged"}


async def _restore_part(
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
    # These imports are slow, and only this restore needs them.
    from controlplane.qd.old_access.saved_objects import settle_namespace
    from controlplane.qd.procedures.partial_restore.undoable import (
        begin_record,
        confirm_replacements,
        fail_for,
        undoable,
    )
    from controlplane.recovery.objects.plan import plan_namespace, plan_objects
    from controlplane.recovery.objects.selection import in_namespace
    from controlplane.recovery.resources import contents_of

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
        async with undoable(client, plan, record, show, no_undo=no_undo) as writer:
            await writer.write(plan.steps)
            await writer.wait()


def _object_id(text: str, namespace: str, others: Mapping[ObjectId, KindInfo]) -> ObjectId:
    """Parse KIND/NAME. ``others`` contains kinds that are known only from the snapshot."""
    from controlplane.qd.terminal.kinds import kind_of
    from controlplane.recovery.resources import ObjectId

    word, _, name = text.partition("/")
    for which, info in others.items():
        if word.lower() in (info.kind.lower(), which.kind.lower(), info.resource.partition(".")[0]):
            return ObjectId(which.kind, namespace if info.namespaced else "", name)
    info = kind_of(word)
    return ObjectId(info.kind, namespace if info.namespaced else "", name)
