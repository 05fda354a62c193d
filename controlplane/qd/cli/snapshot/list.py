"""``qd snapshot list`` shows the existing backups, and which states can be restored from them."""

from __future__ import annotations

import json
import time
from collections.abc import Sequence
from dataclasses import asdict

import click

from controlplane.api.columns import age
from controlplane.base.errors import CorruptStateError
from controlplane.base.timing.witnessed_time import is_future
from controlplane.qd.cli.recovery_options import CLUSTER_OPTION
from controlplane.qd.cli_common.common import coroutine, fail, settings_of
from controlplane.qd.cli_common.options import output_option
from controlplane.qd.cli_common.tables import table
from controlplane.qd.procedures.snapshots.place import local_place, open_repository
from controlplane.recovery.names import ArchivedLog, CoveredRange, SnapshotName, covered
from controlplane.recovery.point_in_time import format_time
from controlplane.recovery.repository import Repository, SnapshotManifest


@click.command("list")
@click.argument("place", required=False, metavar="[PATH|URL]")
@CLUSTER_OPTION
@output_option
@click.pass_context
@coroutine
async def list_(context: click.Context, place: str | None, cluster: str | None, output: str) -> None:
    """List the snapshots of a folder or URL, newest first. Default: the local cluster's backups."""
    repository = open_repository(place or local_place(settings_of(context)), cluster)
    snapshots, log = repository.snapshots(), ArchivedLog(repository.segments())
    manifests = []
    damaged = []
    for name in snapshots:
        try:
            manifests.append((name, repository.manifest(name)))
        except CorruptStateError as error:
            damaged.append(str(error))
    stretches = covered(snapshots, log)
    if output == "json":
        rows = [{"location": repository.locate(name), **asdict(manifest)} for name, manifest in manifests]
        click.echo(json.dumps({"snapshots": rows, "covered": [asdict(stretch) for stretch in stretches]}, indent=2))
    else:
        _print(repository, manifests, stretches)
    if damaged:
        fail("the list is incomplete:\n" + "\n".join(damaged))


def _print(
    repository: Repository,
    manifests: Sequence[tuple[SnapshotName, SnapshotManifest]],
    stretches: Sequence[CoveredRange],
) -> None:
    now_s = time.time()
    cells = [
        [
            str(m.revision),
            format_time(m.created_at_ms),
            "unknown" if is_future(m.created_at_ms, round(1000 * now_s)) else age(now_s - m.created_at_ms / 1000),
            str(m.file_bytes),
            "yes" if m.encrypted else "no",
            m.saved_by,
            m.state_hash[:12],
            repository.locate(name),
        ]
        for name, m in manifests
    ]
    click.echo(f"cluster {repository.cluster.shown}")
    click.echo(table(["REVISION", "CREATED", "AGE", "BYTES", "ENCRYPTED", "SAVED BY", "STATE", "LOCATION"], cells))
    for stretch in stretches:
        click.echo(
            f"restorable: revision {stretch.first_revision} to {stretch.last_revision}, "
            f"{format_time(stretch.first_ms)} to {format_time(stretch.last_ms)}"
        )
