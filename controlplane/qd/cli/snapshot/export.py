"""``qd snapshot export`` writes the objects of a snapshot as plain manifests."""

from __future__ import annotations

import asyncio
from pathlib import Path

import click

from controlplane.base.errors import ConfigError
from controlplane.qd.cli.global_options import given_namespace
from controlplane.qd.cli.recovery_options import encryption_option, source_options
from controlplane.qd.cli_common.common import coroutine, err, fail
from controlplane.qd.cli_common.secret_output import echo_secret
from controlplane.qd.procedures.snapshots.export import manifest_stream, write_manifests
from controlplane.qd.procedures.snapshots.source import Source, snapshot_file
from controlplane.recovery.objects.selection import in_namespace
from controlplane.recovery.resources import contents_of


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
        echo_secret(manifest_stream(found, chosen), nl=False)
    else:
        write_manifests(found, chosen, folder)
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
