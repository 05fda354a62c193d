"""``qd snapshot import`` applies the manifests of an export through the ordinary API."""

from __future__ import annotations

from pathlib import Path

import click

from controlplane.qd.cli.global_options import given_namespace
from controlplane.qd.cli_common.common import coroutine, settings_of
from controlplane.qd.procedures.partial_restore.from_manifests import import_manifests


@click.command("import")
@click.argument("folder", type=click.Path(path_type=Path), metavar="FOLDER|FILE|-")
@click.option(
    "--dry-run", is_flag=True, help="Let the server validate the objects and apply defaults, but store nothing."
)
@click.pass_context
@coroutine
async def import_(context: click.Context, folder: Path, dry_run: bool) -> None:
    """Apply the manifests of an export, namespaces first. A second import changes nothing.

    Fields that the server sets are ignored. So are objects that the cluster creates itself: Events, Leases, Nodes,
    EndpointSlices, and objects that a controller owns, such as the pods of a Deployment. Existing objects that are not
    in the manifests stay. New objects get their saved field owners. The cluster keeps its present settings, such as
    those of backups.

    The server validates each object as a new one, so it may refuse an object that an earlier release accepted. Correct
    that manifest, or restore the whole snapshot, which validates nothing.

    If a file is invalid, the others are still applied. A file may have 64 MiB, each document in it 4 MiB.

    `qd -n NAME snapshot import` applies only the objects of that namespace.
    """
    await import_manifests(settings_of(context), folder, given_namespace(context), dry_run=dry_run)
