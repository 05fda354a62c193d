"""``qd timeline`` shows what has happened to the cluster."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

import click

from controlplane.base.clock import SystemClock
from controlplane.client import UnavailableError
from controlplane.diagnosis.timeline import FILE, SHOWN_S, ClusterTimeline, duration_of, load_copy, read_copies
from controlplane.kube.backups import moment_text
from controlplane.pb.quarterdeck.internal.v1.timeline_pb2 import TimelineEntry
from controlplane.qd.cli.status import ask_replicas
from controlplane.qd.cli_common.common import CliSettings, coroutine, fail, settings_of
from controlplane.qd.cli_common.options import Seconds, output_option, print_report
from controlplane.qd.cli_common.tables import table
from controlplane.qd.machine.settings import default_folder, reached_from_here

__all__ = ["read_timeline", "timeline", "timeline_text"]


@click.command()
@click.option("--since", type=Seconds(needs_unit=True), help="How far to look back, such as 12h. Default: 30d.")
@output_option
@click.pass_context
@coroutine
async def timeline(context: click.Context, since: float | None, output: str) -> None:
    """Show maintenance, elections, lost machines, moved addresses, fail-overs and outages of Services.

    It needs the role quarterdeck:on-call or an administrator, but no majority. If a replica does not answer, the
    command shows what the others know, and exits with 1.
    """
    entries, silent = await read_timeline(settings_of(context), SHOWN_S if since is None else since)
    print_report(output, [*map(_as_json, entries)], timeline_text(entries))
    if silent:
        fail(f"got no timeline from {', '.join(silent)}, so entries may be missing; see `qd status`")


async def read_timeline(settings: CliSettings, since_s: float = SHOWN_S) -> tuple[list[TimelineEntry], list[str]]:
    """Merge the copies of the replicas that answer. If none does, read this machine's files. Return the entries, and
    the replicas that did not answer. Raises ApiError."""
    endpoints, credentials = settings.resolve_endpoints(), settings.credentials()
    replicas, members = await ask_replicas(endpoints, credentials)
    if members:  # the saved addresses of a machine may include replicas that were removed
        replicas = {endpoint: one for endpoint, one in replicas.items() if one.status or endpoint in members}
    merged, errors = await read_copies(replicas, credentials)
    if len(errors) == len(replicas):
        refusals = [error for error in errors.values() if not isinstance(error, UnavailableError)]
        if refusals or not (files := _own_files(settings, endpoints)):
            raise next(iter(refusals or errors.values()))
        merged = ClusterTimeline(entry for path in files for entry in load_copy(path).entries)
    return merged.since(SystemClock().wall_ms() - int(1000 * since_s)), sorted(errors)


def timeline_text(entries: Sequence[TimelineEntry]) -> str:
    rows = [(moment_text(one.time_ms)[:19] + "Z", one.kind, duration_of(one), one.text) for one in entries]
    return table(("TIME", "KIND", "LASTED", "WHAT"), rows) if rows else "nothing has happened in this time"


def _own_files(settings: CliSettings, endpoints: Sequence[str]) -> list[Path]:
    if (local := settings.local_at(endpoints)) is not None:
        return [*local.root.glob(f"replicas/*/{FILE}")]
    folder = settings.folder or default_folder()
    machine = reached_from_here(folder)
    return [*folder.glob(f"replica/{FILE}")] if machine is not None and endpoints[0] in machine[0] else []


def _as_json(entry: TimelineEntry) -> dict[str, object]:
    return {
        "time": moment_text(entry.time_ms),
        "kind": entry.kind,
        "about": entry.about,
        "text": entry.text,
        "ongoing": entry.HasField("end_ms") and not entry.end_ms,
        "duration_s": (entry.end_ms - entry.time_ms) / 1000 if entry.end_ms else None,
    }
