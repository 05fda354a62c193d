"""``qd backup now`` and ``qd backup trial`` ask the cluster for work, and follow it."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Mapping
from dataclasses import asdict, replace
from typing import Final

import click

from controlplane.base.formats.text import printable
from controlplane.client import ConflictError
from controlplane.client.backup_objects import list_backups
from controlplane.kube.backups import (
    NAME,
    NAMESPACE,
    SUSPENDED,
    BackupStatus,
    VolumeBackup,
    moment_text,
    size_text,
    span_text,
)
from controlplane.pb.k8s.core_v1_pb2 import ConfigMap
from controlplane.qd.procedures.backups.progress import POLL_S, ProgressLines, current_status
from controlplane.qd.terminal.common import Client, coroutine, err, fail, settings_of
from controlplane.qd.terminal.options import Seconds, output_option, print_json, print_report

__all__ = ["now", "save_objects", "trial"]

_OBJECTS_S: Final = 600.0
_TIMEOUT = click.option(
    "--timeout", "timeout_s", type=Seconds(), default="6h", show_default=True, help="Stop waiting after this time."
)


async def _request(client: Client, part: str) -> int:
    """Raise a counter of ``BackupRequests``, and return its new value."""
    status = await current_status(client)
    if not status.plan.enabled:
        fail(f"backups are disabled; run `qd backup enable {status.plan.place}`")
    while True:
        stored = await client.get(ConfigMap, NAME, namespace=NAMESPACE)
        requests = BackupStatus.of(stored.data).requests
        number: int = getattr(requests, part) + 1
        data = {"requests": replace(requests, **{part: number}).encode()}
        try:
            patch = {"metadata": {"resourceVersion": stored.metadata.resourceVersion}, "data": data}
            await client.patch(ConfigMap, NAME, patch, namespace=NAMESPACE)
        except ConflictError:
            continue
        return number


async def _wait(client: Client, is_done: Callable[[BackupStatus], bool], timeout_s: float) -> BackupStatus:
    lines, deadline = ProgressLines(), time.monotonic() + timeout_s
    while not is_done(status := await current_status(client)):
        lines.show(status.volumes.progress)
        if not status.plan.enabled:
            fail("backups were disabled meanwhile")
        if time.monotonic() >= deadline:
            fail(f"not done after {timeout_s:g} s. The work continues; see `qd backup status`")
        await asyncio.sleep(POLL_S)
    return status


async def _check_active(client: Client) -> None:
    if why := (await current_status(client)).volumes.failures.get(SUSPENDED):
        fail(why)


async def save_objects(client: Client) -> Mapping[str, str]:
    """Let the leader save a snapshot in the place, and print the result. Return the failures."""
    number = await _request(client, "objects")
    report = (await _wait(client, lambda status: status.objects.request >= number, _OBJECTS_S)).objects
    if not report.failures:
        saved = f"revision {report.revision}, {moment_text(report.point_ms)}; later writes follow within a second"
        err.print(f"objects: {report.notes.get('objects', saved)}")
    return report.failures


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
        await _check_active(client)
        place_id = (await current_status(client)).plan.place_id
        known = {one.name for one in await list_backups(client, place_id)}
        number = await _request(client, "volumes")
        report = (await _wait(client, lambda status: status.volumes.request >= number, timeout_s)).volumes
        made = {one.volume: one for one in await list_backups(client, place_id) if one.name not in known}
        for backup in made.values():
            click.echo(_describe(backup), err=output == "json")
        for subject, note in report.notes.items():
            err.print(f"{subject} {note}")
        failures = {**report.failures, **await save_objects(client)}
    if output == "json":
        print_json({"volumes": [asdict(one) for one in made.values()], "failures": failures})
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
        await _check_active(client)
        number = await _request(client, "trial")
        status = await _wait(client, lambda now: all(one.request >= number for one in now.trials.values()), timeout_s)
    trials = status.trials.items()
    lines = [printable(f"{part}: {one.outcome} in {span_text(one.took_ms)}: {one.result}") for part, one in trials]
    print_report(output, {part: asdict(one) for part, one in trials}, "\n".join(lines))
    if not all(one.passed for one in status.trials.values()):
        fail("the trial restore failed, so a real restore would fail too")
