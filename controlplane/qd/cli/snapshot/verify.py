"""``qd snapshot verify`` checks whether a file, or all files in a repository of backups, are complete and can be
restored."""

from __future__ import annotations

import json
from dataclasses import asdict
from pathlib import Path

import click

from controlplane.base.formats.wording import counted
from controlplane.qd.cli.recovery_options import CLUSTER_OPTION, KEY_OPTION
from controlplane.qd.cli_common.common import coroutine, err, fail
from controlplane.qd.cli_common.options import output_option
from controlplane.qd.procedures.snapshots.place import is_repository, keys_of, open_repository, scratch_folder
from controlplane.qd.procedures.snapshots.source import Source, is_replaced_data, snapshot_file
from controlplane.recovery.backup_check import audit
from controlplane.recovery.names import ArchivedLog, covered
from controlplane.recovery.point_in_time import format_time
from controlplane.recovery.snapshot_file import verify as verify_file


@click.command()
@click.argument("path", metavar="PATH|URL")
@KEY_OPTION
@CLUSTER_OPTION
@output_option
@coroutine
async def verify(path: str, key_file: Path | None, cluster: str | None, output: str) -> None:
    """Verify a snapshot file completely: its checksum, its structure, and that its state can be loaded. For a folder or
    URL of backups, verify every snapshot and every log segment, and that the log has no gaps."""
    if is_repository(path) and not is_replaced_data(path):
        _verify_place(path, key_file, cluster, output)
        return
    async with snapshot_file(Source(path, key_file=key_file)) as plain:
        info, found = verify_file(plain)
    header = info.header
    if output == "json":
        values = {
            "file": path,
            "format": info.format_version,
            "state_format": found.state_format,
            "cluster_id": f"{header.cluster_id:x}",
            "members": [member.name for member in header.members],
            "created_at_ms": header.created_at_ms,
            "revision": header.revision,
            "index": header.index,
            "term": header.term,
            "keys": found.keys,
            "state_hash": found.state_hash,
            "file_bytes": info.file_bytes,
            "state_bytes": info.state_bytes,
            "sha256": info.sha256,
        }
        click.echo(json.dumps(values, indent=2))
        return
    for name, value in (
        ("file", path),
        ("format", f"{info.format_version} (state {found.state_format})"),
        ("cluster", f"{header.cluster_id:x}"),
        ("members", ", ".join(member.name for member in header.members)),
        ("created", format_time(header.created_at_ms)),
        ("revision", header.revision),
        ("raft", f"index {header.index}, term {header.term}"),
        ("keys", found.keys),
        ("state hash", found.state_hash),
        ("bytes", f"{info.file_bytes} ({info.state_bytes} uncompressed)"),
        ("sha256", info.sha256),
    ):
        click.echo(f"{name + ':':<12} {value}")
    click.echo("OK")


def _verify_place(place: str, key_file: Path | None, cluster: str | None, output: str) -> None:
    repository = open_repository(place, cluster, keys_of(key_file))
    with scratch_folder() as scratch:
        found = audit(repository, scratch, say=err.print)
    stretches = covered(found.snapshots, ArchivedLog(found.segments))
    if output == "json":
        counts = {"snapshots": len(found.snapshots), "segments": len(found.segments), "unread": found.unread}
        click.echo(
            json.dumps({**counts, "covered": [asdict(s) for s in stretches], "problems": found.problems}, indent=2)
        )
        if found.problems:
            fail(counted(len(found.problems), "problem"))
        return
    for stretch in stretches:
        click.echo(
            f"restorable: revision {stretch.first_revision} to {stretch.last_revision}, "
            f"{format_time(stretch.first_ms)} to {format_time(stretch.last_ms)}"
        )
    click.echo(f"{len(found.snapshots)} snapshots and {len(found.segments)} log segments are valid")
    if found.unread:
        click.echo(
            f"{found.unread} files are encrypted, so only their checksums were verified; to open them, use --key-file"
        )
    for problem in found.problems:
        click.echo(problem)
    if found.problems:
        fail(counted(len(found.problems), "problem"))
    click.echo("OK")
