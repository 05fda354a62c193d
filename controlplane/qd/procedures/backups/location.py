"""Connects a cluster to its backup location, for ``qd backup enable`` and after a restore of the whole state."""

from __future__ import annotations

import asyncio
import os
import shlex
import sys
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Final

import click

from controlplane.base.clock import SystemClock
from controlplane.base.errors import ConfigError, QuarterdeckError
from controlplane.client import ApiError, OperatorClient
from controlplane.client.backup_objects import read_settings, read_status, write_settings
from controlplane.kube.backups import SUSPENDED, BackupSettings
from controlplane.qd.cli_common.common import Client, CliSettings, err, find_folder
from controlplane.qd.local_cluster.cluster import LocalCluster
from controlplane.qd.machine.backups import ClusterKeys, save_keys_in
from controlplane.qd.machine.settings import MachineSettings, default_folder
from controlplane.recovery.bucket import TOKEN
from controlplane.recovery.encryption import identities_in, identity_text, parse_identity
from controlplane.recovery.place import BackupPlace
from controlplane.recovery.succession import successor_settings

__all__ = [
    "SECRET_VARIABLE",
    "cluster_id_of",
    "given_secret",
    "resume_backups",
    "save_cluster_keys",
    "say_backups_are_off",
    "warn_about_token",
]

SECRET_VARIABLE: Final = "QUARTERDECK_BACKUP_KEY"  # noqa: S105 - the name of a variable
_STATUS_MS: Final = 10_000
_FIRST_BACKUP_S: Final = 30


def given_secret(key_file: Path | None, place: str) -> str:
    """Return the secret of a place: from the file, the environment or the terminal. Raises ConfigError."""
    if key_file is not None:
        return identity_text(identities_in(key_file)[0])
    if not (text := os.environ.get(SECRET_VARIABLE, "")):
        if not sys.stdin.isatty():
            raise ConfigError(
                f"{place} has encrypted backups: give the secret that `qd backup enable` printed, with --key-file FILE "
                f"or in {SECRET_VARIABLE}"
            )
        text = click.prompt(f"Secret of {place}", hide_input=True, err=True)
    return identity_text(parse_identity(text))


def warn_about_token(settings: BackupSettings) -> None:
    if TOKEN in settings.environment:
        err.print(
            f"! the bucket's credentials are temporary ({TOKEN}), and backups fail when they expire. Before that, "
            "run `qd backup enable` with new or permanent credentials"
        )


async def cluster_id_of(cli: CliSettings) -> int:
    async def ask(endpoint: str) -> int:
        async with OperatorClient(endpoint, timeout_ms=_STATUS_MS, credentials=cli.credentials()) as replica:
            return (await replica.status()).cluster_id

    *others, last = cli.resolve_endpoints()
    for endpoint in others:
        with suppress(ApiError):  # the next replica may answer
            return await ask(endpoint)
    return await ask(last)


def save_cluster_keys(cli: CliSettings, settings: BackupSettings) -> None:
    """Save the keys of the cluster in this folder or on this machine. Machines also save them by themselves."""
    folder, endpoints = cli.folder or find_folder() or default_folder(), set(cli.resolve_endpoints())
    if LocalCluster.exists(folder):
        spec = LocalCluster.open(folder).spec
        if endpoints <= set(spec.endpoints):
            keys = ClusterKeys({"cluster_cidr": spec.cluster_cidr, "service_cidr": spec.service_cidr}, {})
            BackupPlace(settings).save_cluster_keys(keys.encode())
        return
    machine = MachineSettings.load(folder) if os.access(folder / "machine.json", os.R_OK) else None
    if machine is not None and machine.replica and endpoints <= set(machine.replicas):
        save_keys_in(settings, machine, folder)


def say_backups_are_off(place: str, why: object) -> None:
    err.print(f"! the restored cluster makes no backups until you run `qd backup enable {shlex.quote(place)}`: {why}")


async def resume_backups(
    client: Client, cluster_id: int, named: BackupSettings | None, save_keys: Callable[[BackupSettings], None]
) -> None:
    """Follow ``recovery.succession``, and wait for the first backup. Raises ApiError if the settings cannot be read.

    Args:
        named: the location from which the cluster was restored, if it was restored from one.
        save_keys: writes the cluster's keys to the location, because its backups need them. It may block.
    """
    settings = await read_settings(client)
    if settings is None or not settings.enabled:
        if named is not None:
            say_backups_are_off(named.place, "they were disabled")
        return
    if settings.is_active_in(f"{cluster_id:016x}"):
        return
    restored = settings
    try:
        settings = await successor_settings(restored, named, cluster_id, SystemClock())
        await asyncio.to_thread(save_keys, settings)
        earlier = await read_status(client)
        await write_settings(client, settings, before=restored)
    except QuarterdeckError as error:
        say_backups_are_off(settings.place, error)
        return
    warn_about_token(settings)
    for _ in range(_FIRST_BACKUP_S):
        await asyncio.sleep(1)
        if await _has_resumed(client, earlier.objects.revision if earlier else 0):
            err.print(f"backups continue in {settings.place}")
            return
    err.print(f"! {settings.place} has no backup of the restored cluster yet; see `qd backup status`")


async def _has_resumed(client: Client, earlier_revision: int) -> bool:
    if (status := await read_status(client)) is None or SUSPENDED in status.volumes.failures:
        return False
    return status.objects.revision > earlier_revision and not status.objects.failures
