"""Creates the data directory of one member of a new cluster, whose replicas the user starts by hand."""

from __future__ import annotations

from pathlib import Path

import click

from controlplane.base.errors import ConfigError
from controlplane.base.files.presence import glob
from controlplane.kube.backups import BackupSettings
from controlplane.qd.cli_common.common import CliSettings, err
from controlplane.qd.cli_common.options import may_proceed
from controlplane.qd.old_access.decision import OldAccess
from controlplane.qd.procedures.backups.location import say_backups_are_off
from controlplane.qd.procedures.old_access import decide_for_snapshot
from controlplane.qd.procedures.whole_restore.missing import NO_FLAGS, describe_missing
from controlplane.recovery.restore import RestoreChoices, plan_of, prepare_new_cluster, restore_member
from controlplane.recovery.succession import note_location
from controlplane.replica.config import parse_initial_cluster

__all__ = ["restore_one_member"]


async def restore_one_member(
    settings: CliSettings, path: Path, name: str, data_dir: Path, initial_cluster: str, cluster_token: str,
    choices: RestoreChoices, *, dry_run: bool, old_access: OldAccess | None,
) -> None:  # fmt: skip
    """Write the member's data from a plain snapshot file. ``data_dir`` must be empty. Raises ConfigError."""
    if choices.encryption_config is not None:  # only this file tells which keys the member will have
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
        for line in dict.fromkeys([*describe_missing(path, choices, lambda _: False), NO_FLAGS]):
            err.print(line)


def _check_seed(path: Path, name: str, data_dir: Path, initial_cluster: str, cluster_token: str) -> None:
    """Run the checks of :func:`_seed` that write nothing."""
    seed = prepare_new_cluster(path, members=parse_initial_cluster(initial_cluster), cluster_token=cluster_token)
    if name not in (names := [member.name for member in seed.members]):
        raise ConfigError(f"{name!r} is not in the initial cluster ({', '.join(names)})")
    if any(glob(data_dir, "wal/*")) or any(glob(data_dir, "snapshots/*")):
        raise ConfigError(f"{data_dir} already holds data; restore into an empty directory")


def _seed(
    path: Path, name: str, data_dir: Path, initial_cluster: str, cluster_token: str, location: BackupSettings | None
) -> None:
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
