"""``qd backup enable`` prepares a place and stores the settings, which all machines follow. ``disable`` ends that."""

from __future__ import annotations

import asyncio
import os
import tempfile
from dataclasses import replace
from pathlib import Path
from typing import Any, Final

import click

from controlplane.base.clock import SystemClock
from controlplane.base.errors import ConfigError
from controlplane.base.rand import SystemRand
from controlplane.base.restic import INSTALL_HINT, Restic, repository_in
from controlplane.cli.backup.common import connected, current_status, given_secret
from controlplane.cli.backup.requests import save_objects
from controlplane.cli.common import Client, CliSettings, coroutine, err, fail, find_folder, settings_of
from controlplane.client.backup_objects import definitions, read_settings, write_settings
from controlplane.kube.backups import BackupSettings, span_text
from controlplane.local.cluster import LocalCluster
from controlplane.machine.backups import ClusterKeys
from controlplane.machine.settings import MachineSettings, default_folder
from controlplane.recovery.config import KEEP, KeepRules, parse_age_s
from controlplane.recovery.encryption import new_identity
from controlplane.recovery.object_store import is_url
from controlplane.recovery.place import BackupPlace, credentials_in, place_named

_EVERY_S_MIN: Final = 5
_EVERY_S_MAX: Final = 366 * 86_400


@click.command()
@click.argument("place")
@click.option("--every", metavar="TIME", help="Time between two backups of a volume. Default: 1h.")
@click.option("--trial-every", metavar="TIME", help="Time between two restore trials. Default: 24h.")
@click.option("--keep", metavar="RULES", help=f"Backups to keep. Default: {KEEP}.")
@click.option("--key-file", type=click.Path(dir_okay=False, path_type=Path), help="Use the secret in this file.")
@click.pass_context
@coroutine
async def enable(
    context: click.Context,
    place: str,
    every: str | None,
    trial_every: str | None,
    keep: str | None,
    key_file: Path | None,
) -> None:
    """Back up objects and volumes to PLACE: a directory that all machines mount at that path, or s3://BUCKET/PREFIX.

    Prints the secret that opens the backups. Keep it outside the cluster. Run the command again to change settings or
    to see the secret; settings that you leave out stay. The credentials of a bucket come from AWS_ACCESS_KEY_ID and
    AWS_SECRET_ACCESS_KEY.
    """
    place, changes = place_named(place), _changes(every, trial_every, keep)
    repository_in(place, {})
    async with connected(context) as client:
        before = await read_settings(client) or BackupSettings()
        credentials = credentials_in(os.environ, place) or (before.environment if is_url(place) else {})
        settings = replace(
            before, place=place, environment=credentials, enabled=True, cluster_id="", since_ms=SystemClock().wall_ms(),
            **changes,
        )  # fmt: skip
        settings = await asyncio.to_thread(_take_place, settings, key_file)
        if before.place == place and before.place_id != settings.place_id:
            err.print(
                f"! {place} lacks this cluster's earlier backups. If it is only not mounted, mount it, and repeat the "
                "command with --key-file"
            )
        if not before.key:  # store the new secret before anything is encrypted with it
            await write_settings(client, replace(settings, enabled=False))
        settings = replace(settings, node_key_id=await _prepare_repository(settings))
        if (keys := _cluster_keys(settings_of(context))) is not None:
            await asyncio.to_thread(BackupPlace(settings).save_cluster_keys, keys.encode())
        for definition in definitions():
            await client.apply(definition)
        await write_settings(client, settings)
        err.print("Keep this secret outside the cluster. Without it, nobody can read the backups:")
        click.echo(settings.key)
        await _confirm(client, settings)


def _changes(every: str | None, trial_every: str | None, keep: str | None) -> dict[str, Any]:
    changes: dict[str, Any] = {}
    for field, option, text in (("every_s", "--every", every), ("trial_every_s", "--trial-every", trial_every)):
        if text is not None:
            changes[field] = parse_age_s(text)
            if not _EVERY_S_MIN <= changes[field] <= _EVERY_S_MAX:
                raise ConfigError(f"{option} {text}: must be between {_EVERY_S_MIN}s and {_EVERY_S_MAX // 86_400}d")
    if keep is not None:
        rules = KeepRules.parse(keep)
        changes |= {"keep_last": rules.last, "keep_hourly": rules.hourly, "keep_daily": rules.daily}
    return changes


def _take_place(settings: BackupSettings, key_file: Path | None) -> BackupSettings:
    """Mark a new place, or check the secret of an existing one. Return the settings with its id and secret."""
    place = BackupPlace(settings)
    place_id = place.stored_id()
    is_foreign = bool(place_id) and place_id != settings.place_id and bool(place.folders())
    if is_foreign and key_file is None:
        raise ConfigError(
            f"{place.url} has backups that this cluster does not know. To restore them, run `qd server --restore`. "
            "Otherwise choose an empty place, or give its secret with --key-file"
        )
    key = given_secret(key_file, place.url) if key_file is not None else settings.key or new_identity()
    if place_id == settings.place_id and settings.key not in ("", key):
        raise ConfigError(f"{place.url} has another secret than {key_file}; for a new secret, choose an empty place")
    settings = replace(settings, key=key, place_id=place_id or SystemRand().token(8).hex())
    place = BackupPlace(settings)
    if is_foreign:
        place.cluster_keys()  # refuses a wrong secret
    place.mark()
    return settings


async def _prepare_repository(settings: BackupSettings) -> str:
    """Create restic's repository with a key for the user and one for the agents. Return the id of the second."""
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


def _cluster_keys(settings: CliSettings) -> ClusterKeys | None:
    """Return the keys of the cluster in this folder or on this machine. Machines also save them by themselves."""
    folder = settings.folder or find_folder() or default_folder()
    if LocalCluster.exists(folder):
        spec = LocalCluster.open(folder).spec
        is_meant = set(settings.resolve_endpoints()) <= set(spec.endpoints)
        return (
            ClusterKeys({"cluster_cidr": spec.cluster_cidr, "service_cidr": spec.service_cidr}, {})
            if is_meant
            else None
        )
    machine = MachineSettings.load(folder) if os.access(folder / "machine.json", os.R_OK) else None
    if machine is None or not machine.replica or not set(settings.resolve_endpoints()) <= set(machine.replicas):
        return None
    return ClusterKeys.of(machine, folder)


async def _confirm(client: Client, settings: BackupSettings) -> None:
    """Wait for the first backup of the objects, which proves that the leader reaches the place."""
    if failures := await save_objects(client):
        fail(f"the settings are stored, but {'; '.join(failures.values())}")
    if not settings.node_key_id:
        err.print(f"! volumes are not backed up. {INSTALL_HINT}. Do that on every machine, then repeat this command")
        return
    err.print(
        f"volumes: backed up every {span_text(1000 * settings.every_s)}, beginning now; a restore trial runs every "
        f"{span_text(1000 * settings.trial_every_s)}. See `qd backup status`"
    )
    if not is_url(settings.place):
        err.print(f"{settings.place} must be on storage that outlives the machines, and that each of them mounts there")


@click.command()
@click.pass_context
@coroutine
async def disable(context: click.Context) -> None:
    """Make no more backups and trials. The existing backups stay, and can still be restored."""
    async with connected(context) as client:
        await current_status(client)
        settings = await read_settings(client) or BackupSettings()
        await write_settings(client, replace(settings, enabled=False))
    err.print(f"backups are disabled; {settings.place} keeps the existing ones")
