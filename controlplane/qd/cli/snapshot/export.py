"""``qd snapshot export`` writes the objects of a snapshot as plain manifests."""

from __future__ import annotations

import asyncio
import os
from pathlib import Path

import click

from controlplane.api.codec import to_dict
from controlplane.base.errors import ConfigError
from controlplane.base.files.presence import exists
from controlplane.kube.encoding.documents import dump_yaml
from controlplane.qd.cli.global_options import given_namespace
from controlplane.qd.procedures.snapshots.source import Source, encryption_option, snapshot_file, source_options
from controlplane.qd.terminal.common import coroutine, err, fail
from controlplane.recovery.objects.selection import in_namespace
from controlplane.recovery.resources import Contents, ObjectId, contents_of

#: The folder for objects without a namespace.
CLUSTER_FOLDER = "_cluster"


@click.command()
@click.argument("source")
@click.argument("folder", type=click.Path(path_type=Path), metavar="FOLDER|-")
@click.option("--events", is_flag=True, help="Also export Events.")
@source_options
@encryption_option
@click.pass_context
@coroutine
async def export(
    context: click.Context,
    source: str,
    folder: Path,
    events: bool,
    to_revision: int | None,
    to_time: str | None,
    key_file: Path | None,
    cluster: str | None,
    encryption_provider_config: Path | None,
) -> None:
    """Write the objects of a snapshot as manifests: one file for each namespace and kind in FOLDER, or one stream (-).

    SOURCE is a snapshot file, or a folder or URL with backups. Objects include the fields that the server sets; import
    ignores these. Values are in plain text, also those of Secrets and passwords in ConfigMaps. Only your account can
    read the files; keep it that way. Keys of the etcd API that are no objects are not exported.

    `qd -n NAME snapshot export` writes only that namespace.
    """
    async with snapshot_file(Source(source, to_revision, to_time, key_file, cluster)) as path:
        found = await asyncio.to_thread(contents_of, path, encryption_provider_config)
    chosen = [which for which in found.ordered() if events or which.kind != "Event"]
    if namespace := given_namespace(context):
        if not (inside := set(in_namespace(found, namespace))):
            raise ConfigError(f"the snapshot has no namespace {namespace!r}")
        chosen = [which for which in chosen if which in inside]
    if str(folder) == "-":
        click.echo(_stream(found, chosen), nl=False)
    else:
        _files(found, chosen, folder)
    unreadable = [key for key in found.unreadable_in(namespace) if events or not key.startswith("/registry/events/")]
    for key in unreadable:
        err.print(f"skipped: {key!r}: {found.unreadable[key]}")
    others = f"; skipped {len(found.keys)} keys that are no objects" if found.keys else ""
    err.print(f"exported {len(chosen)} objects{others}")
    if unreadable:
        fail(
            f"the export is incomplete: {len(unreadable)} objects cannot be read. If they are encrypted, add "
            "--encryption-provider-config"
        )


def _stream(found: Contents, chosen: list[ObjectId]) -> str:
    return "---\n".join(dump_yaml(to_dict(found.objects[which])) for which in chosen)


def _files(found: Contents, chosen: list[ObjectId], folder: Path) -> None:
    files: dict[tuple[str, str], list[ObjectId]] = {}
    for which in chosen:
        info = found.info(which)
        resource = f"{info.resource.partition('.')[0]}.{which.kind.partition('.')[2]}".rstrip(".")
        files.setdefault((which.namespace or CLUSTER_FOLDER, resource), []).append(which)
    try:
        if exists(folder) and any(folder.iterdir()):
            raise ConfigError(
                f"{folder} is not empty: use a new folder, so that old files are not mixed with the export"
            )
        for (namespace, resource), ids in files.items():
            (folder / namespace).mkdir(mode=0o700, parents=True, exist_ok=True)
            file = os.open(folder / namespace / f"{resource}.yaml", os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
            with open(file, "w", encoding="utf-8") as stream:
                stream.write(_stream(found, ids))
    except OSError as error:
        raise ConfigError(f"cannot write {error.filename or folder}: {error.strerror}") from error
