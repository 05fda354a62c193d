"""``qd server --restore`` creates the first machine of a cluster from backups, and says what it has restored."""

from __future__ import annotations

import asyncio
import os
import tempfile
from collections.abc import Collection
from dataclasses import replace
from pathlib import Path
from typing import Any

from controlplane.base.errors import ConfigError
from controlplane.base.rand import SystemRand
from controlplane.base.restic import INSTALL_HINT, Restic
from controlplane.cli.backup.common import given_secret
from controlplane.cli.common import err
from controlplane.cli.snapshot.source import Source, snapshot_file
from controlplane.kube.backups import BackupSettings, moment_text
from controlplane.machine.backups import KEYS_FILE, ClusterKeys
from controlplane.machine.founding import choose_settings, restore
from controlplane.machine.requirements import HostFacts
from controlplane.machine.restored import VolumeRecovery, plan_recovery
from controlplane.machine.settings import MachineSettings, pki_of
from controlplane.recovery.object_store import is_url
from controlplane.recovery.place import BackupPlace, credentials_in, place_named
from controlplane.recovery.snapshot_file import describe_file

__all__ = ["restore_cluster"]


async def restore_cluster(
    source: Source,
    keys_file: Path | None,
    options: dict[str, Any],
    folder: Path,
    *,
    new_authority: bool,
    survivors: Collection[str] = (),
) -> MachineSettings:
    """Create the first machine of a cluster from backups. ``survivors`` are nodes that still have their volumes.

    Raises ConfigError, or an error of ``snapshot_file``.
    """
    if not is_url(source.url) and not Path(source.url).exists():
        raise ConfigError(f"{source.url} does not exist: give --restore a folder of backups, a snapshot or a URL")
    recovery, in_place, present = VolumeRecovery(SystemRand().token(4).hex()), None, None
    with tempfile.NamedTemporaryFile("w") as key_file:
        if (settings := await asyncio.to_thread(_place_at, source.url)) is not None:
            settings = replace(settings, key=given_secret(source.key_file, source.url))
            key_file.write(settings.key)
            key_file.flush()
            source = replace(source, key_file=Path(key_file.name))
            recovery = replace(recovery, place=settings.place, environment=settings.environment)
            in_place = None if keys_file else await asyncio.to_thread(BackupPlace(settings).cluster_keys)
            present = await asyncio.to_thread(BackupPlace(settings).volume_snapshots)
        keys = ClusterKeys.decode(in_place, source.url) if in_place else _keys_beside(source, keys_file, options)
        if new_authority:
            if (pki := pki_of(folder)).exists:
                raise ConfigError(f"{pki.folder} has a certificate authority: remove it, or use another --data-dir")
            keys = ClusterKeys(keys.options, {})
        machine = choose_settings({**keys.options, **options}, HostFacts.inspect())
        async with snapshot_file(source) as snapshot:
            header = describe_file(snapshot)[0].header
            planned, lines = await asyncio.to_thread(
                plan_recovery, snapshot, folder, machine, survivors, recovery, present
            )
            machine = restore(machine, folder, snapshot, keys, rand=SystemRand(), recovery=planned)
    kept = "its certificates stay valid" if "ca.key" in keys.files else "machines and users need new certificates"
    err.print(f"restored the cluster from {source.url}; {kept}")
    err.print(f"objects: revision {header.revision}, as of {moment_text(header.created_at_ms)}")
    for line in lines:
        err.print(line)
    if planned is not None and planned.backups and machine.node and not Restic.is_installed():
        err.print(f"! the volumes wait, because {INSTALL_HINT}")
    return machine


def _place_at(source: str) -> BackupSettings | None:
    """Return the settings of a place of ``qd backup enable``, without its secret. None for all other backups."""
    place = place_named(source)
    if Path(place).is_file() or place.partition("?")[0].endswith((".qdsnap", ".age")):
        return None
    settings = BackupSettings(place=place, environment=credentials_in(os.environ, place))
    place_id = BackupPlace(settings).stored_id()
    return replace(settings, place_id=place_id) if place_id else None


def _keys_beside(source: Source, keys_file: Path | None, options: dict[str, Any]) -> ClusterKeys:
    beside = (Path(source.url) / name for name in (KEYS_FILE, f"{KEYS_FILE}.age"))
    keys_file = keys_file or next(filter(Path.is_file, beside), None)
    if keys_file is not None:
        return ClusterKeys.read(keys_file, source.key_file)
    if {"cluster_cidr", "service_cidr"} <= options.keys():
        return ClusterKeys({}, {})
    raise ConfigError(
        f"{source.url} has no {KEYS_FILE}: give that file of the old cluster's backups with --cluster-keys. If it "
        "is lost, give the old cluster's --cluster-cidr and --service-cidr"
    )
