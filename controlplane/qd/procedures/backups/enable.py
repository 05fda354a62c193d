"""Prepares a place for backups and stores the settings, which all replicas follow."""

from __future__ import annotations

import asyncio
import os
import tempfile
from dataclasses import replace
from pathlib import Path
from typing import Any

from controlplane.base.clock import SystemClock
from controlplane.base.errors import ConfigError
from controlplane.base.rand import SystemRand
from controlplane.client.backup_objects import definitions, read_settings, write_settings
from controlplane.client.restic.command import INSTALL_HINT, Restic, repository_in
from controlplane.kube.backup_health import storage_problems
from controlplane.kube.backups import NAMESPACE, BackupSettings, span_text
from controlplane.pb.k8s.core_v1_pb2 import Namespace
from controlplane.qd.cli_common.common import Client, CliSettings, err, fail
from controlplane.qd.cli_common.secret_output import echo_secret
from controlplane.qd.procedures.backups.location import cluster_id_of, given_secret, save_cluster_keys, warn_about_token
from controlplane.qd.procedures.backups.progress import current_status
from controlplane.qd.procedures.backups.requests import save_objects
from controlplane.recovery.config import KeepRules
from controlplane.recovery.encryption import new_identity
from controlplane.recovery.lineage import lineage_of, other_writer
from controlplane.recovery.place import BackupPlace, credentials_in, keys_of, place_named
from controlplane.recovery.repository import Repository, clusters

__all__ = ["disable_backups", "enable_backups"]


async def enable_backups(
    cli: CliSettings, place: str, *, every: int | None, trial_every: int | None, keep: str | None, key_file: Path | None
) -> None:
    """Start the backups or change their settings, and print their secret. A setting that is None stays."""
    place, changes = place_named(place), _changes(every, trial_every, keep)
    repository_in(place, {})
    async with cli.connected() as client:
        before = await read_settings(client) or BackupSettings()
        if keep is not None and before.key:  # a rule that is not named stays
            changes = _changes(every, trial_every, f"{before.retention},{keep}")
        cluster_id = await cluster_id_of(cli)
        lineage = (await client.get(Namespace, NAMESPACE)).metadata.uid
        settings = replace(
            before, place=place, environment=credentials_in(os.environ, place, before), enabled=True,
            cluster_id=f"{cluster_id:016x}", since_ms=SystemClock().wall_ms(), **changes,
        )  # fmt: skip
        if before.cluster_id not in ("", settings.cluster_id):
            settings = replace(settings, predecessor=before.cluster_id)
        settings = await asyncio.to_thread(_take_place, settings, key_file, lineage)
        is_writing = before.place == place and before.is_active_in(settings.cluster_id)
        if not is_writing and (writer := await other_writer(BackupPlace(settings), cluster_id, SystemClock())):
            raise ConfigError(
                f"the cluster {writer.shown} still writes to {place}. Choose an empty location for this copy. To "
                "replace that cluster, first stop it, or run `qd backup disable` there"
            )
        if before.place == place and before.place_id != settings.place_id:
            err.print(
                f"! {place} lacks this cluster's earlier backups. If it is only not mounted, mount it, and repeat the "
                "command with --key-file"
            )
        stored = before
        if not before.key:  # store the new secret before anything is encrypted with it
            stored = replace(settings, enabled=False)
            await write_settings(client, stored, before=before)
        settings = replace(settings, node_key_id=await _prepare_repository(settings))
        await asyncio.to_thread(save_cluster_keys, cli, settings)
        for definition in definitions():
            await client.apply(definition)
        await write_settings(client, settings, before=stored)
        err.print("Keep this secret outside the cluster. Without it, nobody can read the backups:")
        echo_secret(settings.key)
        if replace(settings, since_ms=before.since_ms) != before:
            secret = ", with a new secret" if before.key not in ("", settings.key) else ""
            await cli.report(f"enabled backups to {place}{secret}: {settings.schedule}, keeping {settings.retention}")
        warn_about_token(settings)
        await _confirm(client, settings)


def _changes(every: int | None, trial_every: int | None, keep: str | None) -> dict[str, Any]:
    changes = {field: value for field, value in (("every_s", every), ("trial_every_s", trial_every)) if value}
    if keep is not None:
        rules = KeepRules.parse(keep)
        changes |= {"keep_last": rules.last, "keep_hourly": rules.hourly, "keep_daily": rules.daily, "spared_ms": 0}
    return changes


def _take_place(settings: BackupSettings, key_file: Path | None, lineage: str = "") -> BackupSettings:
    """Mark a new place, or check that an existing one belongs to this lineage. Return the settings with the place's id
    and secret. A place that is refused stays unchanged."""
    place = BackupPlace(settings)
    place_id = place.stored_id()
    is_unknown = bool(place_id) and place_id != settings.place_id and bool(place.folders())
    key = given_secret(key_file, place.url) if key_file is not None else settings.key or new_identity()
    if place_id == settings.place_id and settings.key not in ("", key):
        raise ConfigError(f"{place.url} has another secret than {key_file}; for a new secret, choose an empty location")
    settings = replace(settings, key=key, place_id=place_id or SystemRand().token(8).hex())
    if is_unknown:
        _check_own(settings, lineage, has_secret=key_file is not None)
    BackupPlace(settings).mark(lineage)
    return settings


def _check_own(settings: BackupSettings, lineage: str, *, has_secret: bool) -> None:
    """Raise ConfigError unless the backups in a place belong to this lineage, and the secret opens them."""
    place = BackupPlace(settings)
    marked, archives = place.stored_lineage(), clusters(place)
    is_own = bool(marked) and marked == lineage
    is_own = is_own or any(f"{one.cluster_id:016x}" == settings.cluster_id for one in archives)
    advice = "Choose an empty location. To restore these backups, run `qd server --restore` on a new machine"
    foreign = ConfigError(f"{place.url} has the backups of another cluster. {advice}")
    if marked and not is_own:
        raise foreign
    if not has_secret:
        if is_own:
            raise ConfigError(f"{place.url} has earlier backups of this cluster; give their secret with --key-file")
        raise ConfigError(
            f"{place.url} has backups that this cluster does not know. {advice}. Only if this cluster made them, give "
            "their secret with --key-file"
        )
    place.check_secret()
    saved = {lineage_of(Repository(place, one, keys_of(settings))) for one in archives}  # also checks the secret
    if saved and lineage not in saved and not is_own:
        raise foreign


async def _prepare_repository(settings: BackupSettings) -> str:
    """Create restic's repository with a key for the user and one for the cluster. Return the id of the second."""
    place = BackupPlace(settings)

    async def key_ids() -> set[str]:
        return {one.name for one in await asyncio.to_thread(place.listing, "volumes/keys")}

    keys = await key_ids()
    if settings.node_key_id in keys:
        return settings.node_key_id
    if not Restic.is_installed():
        return ""
    location, variables = repository_in(settings.place, settings.environment)
    restic = Restic(location, settings.key, variables)
    err.print(f"preparing restic's repository {location}")
    if not keys:
        await restic.run("init")
        keys = await key_ids()
    with tempfile.NamedTemporaryFile("w") as file:
        file.write(settings.node_password)
        file.flush()
        await restic.run("key", "add", "--user", "agents", "--new-password-file", file.name)
    return min(await key_ids() - keys)


async def _confirm(client: Client, settings: BackupSettings) -> None:
    """Wait for the first backup of the objects, which proves that the leader reaches the place."""
    if failures := await save_objects(client):
        fail(f"the settings are stored, but {'; '.join(failures.values())}")
    for problem in storage_problems(await current_status(client)):
        err.print(f"! {problem.what}. {problem.remedy}")
    if not settings.node_key_id:
        err.print(f"! volumes are not backed up. {INSTALL_HINT}. Do that on every machine, then repeat this command")
        return
    err.print(
        f"volumes: backed up every {span_text(1000 * settings.every_s)}, beginning now; a restore trial runs every "
        f"{span_text(1000 * settings.trial_every_s)}. See `qd backup status`"
    )
    if not settings.is_bucket:
        err.print(
            f"{settings.place} must outlive the machines. Mount it on each machine with a replica, and on no other"
        )


async def disable_backups(cli: CliSettings) -> None:
    """Make no more backups and trials. The existing backups stay."""
    async with cli.connected() as client:
        await current_status(client)
        settings = await read_settings(client) or BackupSettings()
        await write_settings(client, replace(settings, enabled=False), before=settings)
    if settings.enabled:
        await cli.report(f"disabled the backups to {settings.place}")
    err.print(f"backups are disabled; {settings.place} keeps the existing ones")
