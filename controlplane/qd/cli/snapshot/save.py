"""``qd snapshot save`` saves the whole state of a running cluster, as a file or in a repository of backups."""

from __future__ import annotations

import time
from pathlib import Path

import click

from controlplane.base.errors import Code, ConfigError, StatusError
from controlplane.client import EtcdClient
from controlplane.qd.procedures.save_snapshot import save_snapshot
from controlplane.qd.procedures.snapshots.place import is_repository, keys_of, local_place, scratch_folder
from controlplane.qd.terminal.common import (
    EXIT_REFUSED,
    EXIT_UNREACHABLE,
    CliSettings,
    coroutine,
    err,
    fail,
    settings_of,
)
from controlplane.recovery import encryption
from controlplane.recovery.backups import FOUNDING_KEY, name_in
from controlplane.recovery.config import require_local
from controlplane.recovery.names import ClusterName
from controlplane.recovery.object_store import is_url, open_objects
from controlplane.recovery.repository import BackupKeys, Repository
from controlplane.recovery.snapshot_file import describe_file

_FILE = click.Path(exists=True, dir_okay=False, path_type=Path)


@click.command()
@click.argument("path", required=False, metavar="[PATH|URL]")
@click.option("--recipient", "-r", "recipients", multiple=True, metavar="age1…", help="Encrypt to this public key.")
@click.option("--recipients-file", type=_FILE, help="Encrypt to the public keys in this file.")
@click.pass_context
@coroutine
async def save(
    context: click.Context, path: str | None, recipients: tuple[str, ...], recipients_file: Path | None
) -> None:
    """Save a snapshot of the running cluster from any replica with a quorum, and verify it.

    PATH is a file, an existing folder (or a path that ends in /), or a URL. In a folder or URL, the snapshot is stored
    with the cluster's other backups and a manifest. Default: the backups of the local cluster. The snapshot contains
    every write that was acknowledged before the command began. Prints its location.

    A URL needs a public key, so that no plain snapshot leaves this machine.
    """
    settings = settings_of(context)
    keys = keys_of(None, recipients, recipients_file)
    location = path if path is not None else local_place(settings)
    if not keys.recipients:
        require_local(location, "add --recipients-file RECIPIENTS")
    if is_url(location) and not is_repository(location):
        raise ConfigError("a URL must name a folder of backups, and not a single file; remove the file's name")
    began = time.monotonic()
    try:
        if path is None or is_repository(location):
            revision, size, where = await _save_among_others(settings, location, keys)
        else:
            revision, size, where = await save_as_file(settings, Path(location), keys)
    except StatusError as error:
        refused = error.code in (Code.PERMISSION_DENIED, Code.UNAUTHENTICATED)
        fail(f"no replica could save a snapshot: {error.message}", EXIT_REFUSED if refused else EXIT_UNREACHABLE)
    sealed = ", encrypted" if keys.recipients else ""
    err.print(f"saved revision {revision}, {size} bytes{sealed}, in {time.monotonic() - began:.2f} s; verified")
    click.echo(where)


async def save_as_file(settings: CliSettings, path: Path, keys: BackupKeys) -> tuple[int, int, str]:
    if not keys.recipients:
        return *(await save_snapshot(settings, path)), str(path)
    objects = open_objects(str(path.parent))
    with scratch_folder() as scratch:
        plain = scratch / "plain.qdsnap"
        revision, _ = await save_snapshot(settings, plain)
        with objects.writing(path.name) as target, plain.open("rb") as source:
            encryption.encrypt(source, target, keys.recipients)
    return revision, path.stat().st_size, str(path)


async def _save_among_others(settings: CliSettings, location: str, keys: BackupKeys) -> tuple[int, int, str]:
    with scratch_folder() as scratch:
        plain = scratch / "plain.qdsnap"
        await save_snapshot(settings, plain)
        info, state_hash = describe_file(plain)
        cluster = await _name_of(settings, info.header.cluster_id)
        repository = Repository(open_objects(location, scratch=scratch), cluster, keys)
        name, manifest = repository.publish(plain, info, state_hash, saved_by="qd")
    return manifest.revision, manifest.file_bytes, repository.locate(name)


async def _name_of(settings: CliSettings, cluster_id: int) -> ClusterName:
    """Return the name of the folder that the replicas use for their own backups. Raises ApiError if no replica
    answers.
    """
    async with EtcdClient(settings.resolve_endpoints(), credentials=settings.credentials()) as client:
        found = await client.get(FOUNDING_KEY)
    return (name_in(found.value, cluster_id) if found is not None else None) or ClusterName(cluster_id)
