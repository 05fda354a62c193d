"""``qd status`` shows the replicas with their roles, the nodes, and the pods by phase."""

from __future__ import annotations

import json
from collections import defaultdict
from collections.abc import Sequence
from dataclasses import asdict

import click
import yaml
from rich.console import Console

from controlplane.base.formats.text import printable
from controlplane.diagnosis import backups
from controlplane.diagnosis.replicas import is_noisy
from controlplane.qd.cli_common.cluster_status import gather
from controlplane.qd.cli_common.common import EXIT_REFUSED, coroutine, settings_of
from controlplane.qd.cli_common.tables import table
from controlplane.qd.local_cluster import etcdctl
from controlplane.qd.machine.status import (
    CallerRow,
    ClusterStatus,
    NodeRow,
    ReplicaRow,
    StoreRow,
    ask_replicas,
)

__all__ = [
    "CallerRow",
    "ClusterStatus",
    "NodeRow",
    "ReplicaRow",
    "StoreRow",
    "ask_replicas",
    "render",
    "status",
]

#: The table output shows this many problems, risks, and busy callers.
_PROBLEMS_MAX, _RISKS_MAX, _CALLERS_MAX = 30, 5, 3
#: Callers with a smaller share of a processor are not worth a line.
_LOAD_MIN = 0.1


def render(found: ClusterStatus, console: Console) -> None:
    """Print the tables."""
    _print(
        console,
        table(
            ["REPLICA", "ROLE", "HEALTHY", "TERM", "REVISION", "APPLIED", "GRPC", "METRICS", "PID"],
            [
                [
                    ("* " if r.name == found.leader else "  ") + r.name,
                    r.role,
                    "yes" if r.healthy else "no",
                    str(r.term or "-"),
                    str(r.revision or "-"),
                    str(r.applied_index or "-"),
                    r.client_endpoint,
                    r.metrics_endpoint,
                    str(r.pid or "-"),
                ]
                for r in found.replicas
            ],
        ),
    )
    for r in found.replicas:
        if r.torn_bytes:
            _print(
                console,
                f"{r.name}: the last log record was incomplete and was removed at the start ({r.torn_bytes} bytes); "
                "no acknowledged write was lost",
            )
    builds: defaultdict[str, list[str]] = defaultdict(list)
    for r in found.replicas:
        if r.version:
            builds[f"{r.version} ({'compiled' if r.compiled else 'interpreted'})"].append(r.name)
    if builds:
        parts = (
            f"{version} on {', '.join(names)}" if len(builds) > 1 else version for version, names in builds.items()
        )
        _print(console, f"version: {'; '.join(parts)}")
    if managers := _managers(found.replicas):
        _print(console, managers)
    for one in [one for one in found.callers if is_noisy(one.refused) or one.load >= _LOAD_MIN][:_CALLERS_MAX]:
        rates = f"{one.started:.0f} requests a second, {one.refused:.0f} refused, {one.load:.0%} of a processor"
        _print(console, printable(f"busy caller: {one.caller} ({one.operation}): {rates}"))
    if found.data_at_risk is not None:
        _print(console, f"data at risk: {found.data_at_risk}")
    if found.backups is not None:
        said = f"{found.backups['place']}; see `qd backup status`" if found.backups else backups.NONE
        _print(console, printable(f"backups: {said}"))
    if found.store:
        console.print()
        members = [
            [
                ("* " if m.leader else "  ") + m.endpoint,
                "yes" if m.reachable else "no",
                m.version or "-",
                str(m.term or "-"),
                str(m.size_bytes),
            ]
            for m in found.store
        ]
        _print(console, table(["ETCD MEMBER", "ANSWERS", "VERSION", "TERM", "BYTES"], members))
    console.print()
    _print(console, _workload(found))
    for check in found.unchecked:
        _print(console, f"not checked, for lack of an administrator's certificate: {check}")
    for risk in found.risks[:_RISKS_MAX]:
        _print(console, f"risk: {risk}")
    if len(found.risks) > _RISKS_MAX:
        _print(console, f"risk: and {len(found.risks) - _RISKS_MAX} more: qd status -o yaml")
    if found.problems:
        console.print()
    for problem in found.problems[:_PROBLEMS_MAX]:
        _print(console, f"! {printable(problem)}")
    if len(found.problems) > _PROBLEMS_MAX:
        _print(console, f"! and {len(found.problems) - _PROBLEMS_MAX} more problems: qd status -o yaml")


def _workload(found: ClusterStatus) -> str:
    if _lacks_workload(found) or (found.replicas and not any(r.version for r in found.replicas)):
        return "nodes and pods: unknown"
    rows = [[n.name, n.status, str(n.pods), str(n.pid or "-")] for n in found.nodes]
    phases = ", ".join(f"{count} {phase}" for phase, count in found.pods.items()) or "none"
    ready = f"{found.pods_ready} ready" if found.leader else "no node can report without a leader"
    return f"{table(['NODE', 'STATUS', 'PODS', 'PID'], rows)}\n\npods: {phases}; {ready}"


def _lacks_workload(found: ClusterStatus) -> bool:
    return any(one.cause == "workload_unknown" for one in found.findings)


def _managers(replicas: Sequence[ReplicaRow]) -> str:
    """Describe the manager processes: which one runs the controllers and the scheduler, and which ones wait. Empty if
    the replicas have none."""
    said = []
    states = {"working": "at work", "waiting": "ready to take over", "starting": "starting", "down": "down"}
    for state, what in states.items():
        names = [f"{r.name} (pid {r.manager_pid})" if r.manager_pid else r.name for r in replicas if r.manager == state]
        if names:
            said.append(f"{', '.join(names)} {what}")
    return f"managers: {'; '.join(said)}" if said else ""


def _print(console: Console, text: str) -> None:
    console.print(text, markup=False, emoji=False)  # an IPv6 address looks like markup


@click.command()
@click.option("--output", "-o", type=click.Choice(["table", "json", "yaml"]), default="table", show_default=True)
@click.option(
    "--watch", "-w", is_flag=True, help="Update until Ctrl-C, and show the write interruptions that clients notice."
)
@click.option("--check", is_flag=True, help="Exit with 1 if there is any problem.")
@click.pass_context
@coroutine
async def status(context: click.Context, output: str, watch: bool, check: bool) -> None:
    """Show control-plane replicas (leader marked with *), nodes, pods, and problems (marked with !) with remedies.

    The exit code is 1 if no leader is known, or if nodes and pods cannot be read.
    """
    if watch:
        from controlplane.qd.cli.live_status import follow

        if output == "yaml":
            raise click.UsageError("--watch prints text or JSON lines: leave out --output yaml")
        if check:
            raise click.UsageError("--watch never ends by itself: leave out --check")
        await follow(settings_of(context), as_json=output == "json")
        return
    found = await gather(settings_of(context))
    if output == "json":
        click.echo(json.dumps(asdict(found), indent=2))
    elif output == "yaml":
        click.echo(yaml.safe_dump(asdict(found), sort_keys=False).rstrip())
    else:
        console = Console(highlight=False, soft_wrap=True)
        render(found, console)
        settings = settings_of(context)
        cluster = settings.local_at(settings.resolve_endpoints())
        if cluster is not None:
            _print(console, f"etcdctl: {etcdctl.line(cluster)}")
    if found.leader is None:
        if why := await settings_of(context).obstacle():
            click.echo(why, err=True)
        context.exit(EXIT_REFUSED)
    if (check and found.problems) or _lacks_workload(found):
        context.exit(EXIT_REFUSED)
