"""``qd snapshot inspect`` shows the contents of a snapshot."""

from __future__ import annotations

import json
from dataclasses import asdict
from pathlib import Path

import click

from controlplane.qd.cli.recovery_options import encryption_option, source_options
from controlplane.qd.cli_common.common import coroutine, err, settings_of
from controlplane.qd.cli_common.options import output_option
from controlplane.qd.cli_common.tables import table
from controlplane.qd.old_access.decision import describe
from controlplane.qd.procedures.old_access import review_file
from controlplane.qd.procedures.snapshots.place import local_place
from controlplane.qd.procedures.snapshots.source import Source, open_snapshot
from controlplane.recovery.point_in_time import format_time
from controlplane.recovery.snapshot_file import SnapshotSummary, summary_of


@click.command()
@click.argument("path", required=False, metavar="[PATH|URL]")
@source_options
@encryption_option
@output_option
@click.pass_context
@coroutine
async def inspect(
    context: click.Context,
    path: str | None,
    to_revision: int | None,
    to_time: str | None,
    key_file: Path | None,
    cluster: str | None,
    encryption_provider_config: Path | None,
    output: str,
) -> None:
    """Show the number of keys of each kind and their size, for anything that `qd snapshot restore` reads. Default: the
    newest state in the local cluster's backups. The file is verified completely.

    For the state of an earlier release, it also lists what relies on its security holes, as `qd upgrade` does.
    """
    settings = settings_of(context)
    async with open_snapshot(Source(path or local_place(settings), to_revision, to_time, key_file, cluster)) as found:
        contents = summary_of(found.path)
        reliances = review_file(
            found.path, settings.pki(), local_folder=settings.local_folder(), encryption=encryption_provider_config
        )
    if output == "json":
        click.echo(json.dumps(_as_dict(contents, found.origin, found.entries_replayed), indent=2))
    else:
        click.echo(_text(contents, found.origin, found.entries_replayed))
    for line in describe(reliances):
        err.print(line)


def _as_dict(contents: SnapshotSummary, source: str, replayed: int) -> dict[str, object]:
    header = contents.info.header
    return {
        "snapshot": source,
        "entries_replayed": replayed,
        "cluster_id": f"{header.cluster_id:x}",
        "members": [member.name for member in header.members],
        "as_of_ms": header.created_at_ms,
        "revision": contents.revision,
        "compact_revision": contents.compact_revision,
        "index": header.index,
        "term": header.term,
        "state_hash": contents.state_hash,
        "keys": contents.keys,
        "leases": contents.leases,
        "users": contents.users,
        "auth_enabled": contents.auth_enabled,
        "file_bytes": contents.info.file_bytes,
        "resident_bytes": contents.resident_bytes,
        "groups": [asdict(group) for group in contents.groups],
    }


def _text(contents: SnapshotSummary, source: str, replayed: int) -> str:
    header = contents.info.header
    lines = [
        ("snapshot", source + (f", and {replayed} log entries after it" if replayed else "")),
        ("cluster", f"{header.cluster_id:x}"),
        ("members", ", ".join(member.name for member in header.members)),
        ("as of", format_time(header.created_at_ms)),
        ("revision", f"{contents.revision} (history since {contents.compact_revision})"),
        ("raft", f"index {header.index}, term {header.term}"),
        ("state hash", contents.state_hash),
        ("keys", str(contents.keys)),
        ("leases", str(contents.leases)),
        ("users", f"{contents.users}, authentication {'on' if contents.auth_enabled else 'off'}"),
        ("bytes", f"{contents.info.file_bytes} in the file, {contents.resident_bytes} in a replica's memory"),
    ]
    rows = [[group.prefix, str(group.keys), str(group.bytes)] for group in contents.groups]
    head = "\n".join(f"{name + ':':<12} {value}" for name, value in lines)
    return head + ("\n\n" + table(["PREFIX", "KEYS", "BYTES"], rows) if rows else "")
