"""``qd backup now`` and ``qd backup trial`` ask the cluster for work, and follow it."""

from __future__ import annotations

import time
from dataclasses import asdict

import click

from controlplane.base.formats.text import printable
from controlplane.kube.backups import VolumeBackup, moment_text, size_text, span_text
from controlplane.qd.cli_common.common import coroutine, err, fail, settings_of
from controlplane.qd.cli_common.options import Seconds, output_option, print_json, print_report
from controlplane.qd.procedures.backups.requests import run_trial, save_objects, save_volumes

__all__ = ["now", "trial"]

_TIMEOUT = click.option(
    "--timeout", "timeout_s", type=Seconds(), default="6h", show_default=True, help="Stop waiting after this time."
)


def _describe(backup: VolumeBackup) -> str:
    how = {"hooks": "with hooks", "unchanged": "no pause needed"}.get(backup.method, "")
    pause = f"paused for {span_text(backup.pause_ms)}" if backup.pause_ms else ""
    facts = (f"{size_text(backup.size_bytes)}, {size_text(backup.added_bytes)} new", how, pause)
    return f"{backup.claim}: {moment_text(backup.time_ms)}, {', '.join(filter(None, facts))}"


@click.command()
@_TIMEOUT
@output_option
@click.pass_context
@coroutine
async def now(context: click.Context, timeout_s: float, output: str) -> None:
    """Back up all volumes, then save a snapshot of the objects. The exit code is 1 if any of this fails."""
    began = time.monotonic()
    async with settings_of(context).connected() as client:
        made, report = await save_volumes(client, timeout_s)
        for backup in made:
            click.echo(_describe(backup), err=output == "json")
        for subject, note in report.notes.items():
            err.print(f"{subject} {note}")
        failures = {**report.failures, **await save_objects(client)}
    if output == "json":
        print_json({"volumes": [asdict(one) for one in made], "failures": failures})
    if failures:
        fail("\n".join(["the backup is incomplete", *(f"! {subject}: {why}" for subject, why in failures.items())]))
    err.print(f"done in {time.monotonic() - began:.1f} s")


@click.command()
@_TIMEOUT
@output_option
@click.pass_context
@coroutine
async def trial(context: click.Context, timeout_s: float, output: str) -> None:
    """Restore the newest backup into a temporary control plane, and read back a sample of each volume.

    The cluster also does this on a schedule. The exit code is 1 if the trial fails.
    """
    async with settings_of(context).connected() as client:
        status = await run_trial(client, timeout_s)
    trials = status.trials.items()
    lines = [printable(f"{part}: {one.outcome} in {span_text(one.took_ms)}: {one.result}") for part, one in trials]
    print_report(output, {part: asdict(one) for part, one in trials}, "\n".join(lines))
    if not all(one.passed for one in status.trials.values()):
        fail("the trial restore failed, so a real restore would fail too")
