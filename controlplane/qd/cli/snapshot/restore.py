"""``qd snapshot restore`` chooses the kind of restore: of some objects, of one member, or of the whole cluster."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

import click

from controlplane.base.errors import ConfigError, QuarterdeckError
from controlplane.qd.cli.global_options import given_namespace, is_typed
from controlplane.qd.cli.recovery_options import choice_options, encryption_option, source_options
from controlplane.qd.cli_common.common import coroutine, err, settings_of
from controlplane.qd.cli_common.options import command_line, destructive_options, offer_namespaces
from controlplane.qd.old_access.decision import OldAccess
from controlplane.qd.procedures.snapshots.source import Source, snapshot_file
from controlplane.qd.procedures.whole_restore.local import restore_local
from controlplane.qd.procedures.whole_restore.target import local_cluster_for, restore_all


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
@click.option("--allow-other-cluster", is_flag=True, help="Go on although the snapshot belongs to another cluster.")
@click.option("--allow-auth-change", is_flag=True, help="Go on although the etcd API's authentication turns on or off.")
@click.option(
    "--allow-unsettled-volumes",
    is_flag=True,
    help="Go on although volumes move, or the backup location is unreachable.",
)
@click.option("--force", is_flag=True, help="Waive all three checks: of the cluster, of authentication and of volumes.")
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
    allow_other_cluster: bool,
    allow_auth_change: bool,
    allow_unsettled_volumes: bool,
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
    changes nothing, if the file is damaged, if it belongs to another cluster, or if a replica lacks space or the
    encryption keys.

    The cluster's configuration stays as it is now: the settings of backups, addresses, nodes, keys and revocations. The
    command prints where the snapshot differs. If SOURCE is a location of `qd backup enable`, a cluster without backups
    of its own continues them there, unless another cluster still does.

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

    choices = RestoreChoices(
        with_settings,
        allow_unreadable,
        encryption_provider_config,
        allow_other_cluster=allow_other_cluster or force,
        allow_auth_change=allow_auth_change or force,
        allow_unsettled_volumes=allow_unsettled_volumes or force,
    )
    is_whole = not (namespace or objects or name or to_time) and to_revision is None
    if is_whole and (local := local_cluster_for(settings_of(context), Path(source))):
        await restore_local(
            local, Path(source), said=source, yes=yes, dry_run=dry_run, choices=choices, old_access=old_access
        )
        return
    chosen = Source(source, to_revision, to_time, key_file, cluster)
    async with snapshot_file(chosen, is_strict=True) as path:
        # Each kind of restore has slow imports that the others do not need.
        if namespace or objects:
            from controlplane.qd.procedures.partial_restore.from_snapshot import restore_objects

            await restore_objects(
                settings_of(context), path, chosen, namespace or "default", objects, dry_run=dry_run, yes=yes,
                no_undo=no_undo, encryption_config=encryption_provider_config, old_access=old_access,
            )  # fmt: skip
            return
        from controlplane.recovery.succession import location_at

        try:
            choices = replace(choices, location=await asyncio.to_thread(location_at, source))
        except QuarterdeckError as error:  # the state itself was read, and may be the last copy
            err.print(f"! backups cannot continue there: {error}")
        if name is None:
            await restore_all(
                settings_of(context), path, chosen, choices, command=command_line(context), dry_run=dry_run, yes=yes,
                no_undo=no_undo, old_access=old_access,
            )  # fmt: skip
            return
        if data_dir is None or initial_cluster is None or cluster_token is None:
            raise ConfigError("--name also needs --data-dir, --initial-cluster and --cluster-token")
        from controlplane.qd.procedures.whole_restore.member import restore_one_member

        await restore_one_member(
            settings_of(context), path, name, data_dir, initial_cluster, cluster_token, choices, dry_run=dry_run,
            old_access=old_access,
        )  # fmt: skip
