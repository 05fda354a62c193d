"""``qd backup list`` and ``qd backup status``."""

from __future__ import annotations

import json

import click

from controlplane.base.clock import SystemClock
from controlplane.base.formats.text import printable
from controlplane.client.backup_objects import CLAIMS, OBJECT_BACKUPS, list_backups, list_local_volumes, list_objects
from controlplane.client.storage_objects import read
from controlplane.kube.backup_health import gaps_of, problems_of, summary_of, unknowns_of
from controlplane.kube.backups import VolumeBackup, claim_of, current_backup, moment_text, node_of, size_text, span_text
from controlplane.kube.encoding.unstructured import fields_of
from controlplane.kube.volume_history import ReplacedFiles, history_of
from controlplane.pb.k8s.core_v1_pb2 import PersistentVolumeClaim
from controlplane.qd.cli.global_options import given_namespace
from controlplane.qd.cli_common.common import EXIT_REFUSED, coroutine, settings_of
from controlplane.qd.cli_common.options import offer_namespaces, output_option
from controlplane.qd.cli_common.tables import table
from controlplane.qd.procedures.backups.progress import current_status

__all__ = ["list_", "status"]


def _consistency(backup: VolumeBackup) -> str:
    if backup.damaged:
        return "DAMAGED"
    pause = f"paused {span_text(backup.pause_ms)}" if backup.pause_ms else ""
    return ", ".join(filter(None, ("hooks" if backup.method == "hooks" else "", pause))) or "unchanged"


def _is_in(namespace: str, claim: str) -> bool:
    """Whether the claim ``namespace/name`` is in a namespace. An empty namespace means all of them."""
    return namespace in ("", claim.partition("/")[0])


@click.command("list")
@click.option("--namespace", "-n", shell_complete=offer_namespaces, help="List only the volumes of this namespace.")
@output_option
@click.pass_context
@coroutine
async def list_(context: click.Context, namespace: str | None, output: str) -> None:
    """List the backups of volumes, and the snapshots of the objects. `kubectl get backups` shows the same."""
    namespace = given_namespace(context)
    async with settings_of(context).connected() as client:
        backups = await list_backups(client, (await current_status(client)).plan.place_id)
        snapshots = [fields_of(one).get("spec", {}) for one in await list_objects(client, OBJECT_BACKUPS)]
    backups = sorted((one for one in backups if _is_in(namespace, one.claim)), key=lambda one: one.claim)
    snapshots.sort(key=lambda one: str(one.get("time")))
    if output == "json":
        volumes = [{"name": one.name, "time": moment_text(one.time_ms), **one.to_json()} for one in backups]
        click.echo(json.dumps({"objects": snapshots, "volumes": volumes}, indent=2))
        return
    rows = [
        (one.claim, moment_text(one.time_ms), size_text(one.size_bytes), size_text(one.added_bytes), _consistency(one),
         one.node, one.snapshot[:8], one.volume)
        for one in backups
    ]  # fmt: skip
    headings = ("CLAIM", "TIME", "SIZE", "NEW", "CONSISTENCY", "NODE", "SNAPSHOT", "VOLUME")
    click.echo(table(headings, rows) if rows else "no volumes")
    if snapshots:
        first, last = snapshots[0], snapshots[-1]
        click.echo(
            printable(
                f"objects: every revision since {first.get('revision')} ({first.get('time')}); {len(snapshots)} "
                f"snapshots, the newest of revision {last.get('revision')} ({last.get('time')})"
            )
        )


@click.command()
@output_option
@click.option("--check", is_flag=True, help="Exit with code 1 if there is a problem, or data without a backup.")
@click.pass_context
@coroutine
async def status(context: click.Context, output: str, check: bool) -> None:
    """Show what a disaster would lose now, the last trial, and problems (!).

    `qd -n NAME backup status` lists only the claims of that namespace, but still all problems.
    """
    async with settings_of(context).connected() as client:
        state = await current_status(client)
        backups = await list_backups(client, state.plan.place_id)
        volumes = [one for one in await list_local_volumes(client) if claim_of(one)]
        claims = await list_objects(client, CLAIMS)
        revision = int((await client.list(CLAIMS, limit=1)).resource_version)
    saved = {one.metadata.name for one in volumes if current_backup(one, backups) is not None}
    gaps = gaps_of(state, filter(None, (read(one, PersistentVolumeClaim) for one in claims)), saved)
    volumes = [one for one in volumes if _is_in(given_namespace(context), claim_of(one))]
    now_ms = SystemClock().wall_ms()
    problems = [
        f"{one.what}. {one.remedy}" for one in (*problems_of(state, now_ms), *unknowns_of(state, revision), *gaps)
    ]
    current = [(volume, current_backup(volume, backups)) for volume in sorted(volumes, key=claim_of)]
    replaced = [(claim_of(volume), files) for volume, _ in current for files in history_of(volume).replaced]
    if output == "json":
        shown = {
            "plan": state.plan.to_json(), "objects": state.objects.to_json(), "volumes": state.volumes.to_json(),
            "trials": {part: trial.to_json() for part, trial in state.trials.items()},
            "claims": {claim_of(volume): backup and backup.to_json() for volume, backup in current},
            "replaced": [{"claim": claim, **files.to_json()} for claim, files in replaced], "problems": problems,
        }  # fmt: skip
        click.echo(json.dumps(shown, indent=2))
    else:
        facts = summary_of(state, now_ms)
        lines = [f"location: {facts.pop('place')}", *(f"{heading}: {text}" for heading, text in facts.items())]
        rows = [(claim_of(volume), node_of(volume) or "-", *_cells(backup, now_ms)) for volume, backup in current]
        if rows:
            lines += ["", table(("CLAIM", "NODE", "RECOVERY POINT", "AGE", "SIZE", "CONSISTENCY"), rows)]
        if replaced:
            kept = [(claim, files.title, _kept_as(files)) for claim, files in replaced]
            lines += ["", table(("CLAIM", "REPLACED BY", "EARLIER FILES"), kept)]
        lines += [f"{subject}: {text}" for subject, text in state.volumes.progress.items()]
        lines += [f"{subject} {text}" for subject, text in state.volumes.notes.items()]
        click.echo(printable("\n".join([*lines, *(f"! {one}" for one in problems)]), keep="\n"))
    if check and problems:
        context.exit(EXIT_REFUSED)


def _kept_as(files: ReplacedFiles) -> str:
    directory = f"{files.handle} on {files.node}" if files.handle else ""
    return ", ".join(filter(None, (directory, f"snapshot {files.backup[-8:]}" if files.saved else "")))


def _cells(backup: VolumeBackup | None, now_ms: int) -> tuple[str, ...]:
    if backup is None:
        return ("none", "-", "-", "-")
    point_ms = backup.point_ms(now_ms)
    return (
        moment_text(backup.time_ms),
        span_text(now_ms - point_ms) if point_ms else "unknown",
        size_text(backup.size_bytes),
        _consistency(backup),
    )
