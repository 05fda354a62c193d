"""Asks the cluster for a backup or a trial restore, and waits for the result."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Mapping
from dataclasses import replace
from typing import Final

from controlplane.client import ConflictError
from controlplane.client.backup_objects import list_backups
from controlplane.kube.backups import NAME, NAMESPACE, SUSPENDED, BackupReport, BackupStatus, VolumeBackup, moment_text
from controlplane.pb.k8s.core_v1_pb2 import ConfigMap
from controlplane.qd.cli_common.common import Client, err, fail
from controlplane.qd.procedures.backups.progress import POLL_S, ProgressLines, current_status

__all__ = ["run_trial", "save_objects", "save_volumes"]

_OBJECTS_S: Final = 600.0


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


async def save_volumes(client: Client, timeout_s: float) -> tuple[list[VolumeBackup], BackupReport]:
    """Let the agents back up all volumes. Return the newest backup of each, and the report."""
    await _check_active(client)
    place_id = (await current_status(client)).plan.place_id
    known = {one.name for one in await list_backups(client, place_id)}
    number = await _request(client, "volumes")
    report = (await _wait(client, lambda status: status.volumes.request >= number, timeout_s)).volumes
    made = {one.volume: one for one in await list_backups(client, place_id) if one.name not in known}
    return list(made.values()), report


async def run_trial(client: Client, timeout_s: float) -> BackupStatus:
    """Let the cluster make a trial restore, and return the status with its result."""
    await _check_active(client)
    number = await _request(client, "trial")
    return await _wait(client, lambda now: all(one.request >= number for one in now.trials.values()), timeout_s)
