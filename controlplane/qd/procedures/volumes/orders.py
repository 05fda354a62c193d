"""Follows restore orders, which the backup controller carries out."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Collection
from typing import Final

import click

from controlplane.client.backup_objects import list_backups, list_local_volumes
from controlplane.kube.backups import (
    RESTORED,
    BackupReport,
    claim_of,
    moment_text,
    node_of,
    open_orders,
    order_of,
    repeated_failure,
)
from controlplane.pb.k8s.core_v1_pb2 import PersistentVolume
from controlplane.qd.cli_common.common import Client, err, fail
from controlplane.qd.procedures.backups.progress import POLL_S, ProgressLines, current_status

__all__ = ["follow_orders", "wait_until_detached"]

_DETACH_S: Final = 60.0
#: The volumes are listed when the report changes, and after this time. Constant listing would slow restic down.
_LIST_S: Final = 0.5


async def wait_until_detached(client: Client, names: Collection[str]) -> None:
    """Wait until no new pod can use the old directories of these volumes."""
    deadline = time.monotonic() + _DETACH_S
    while True:
        orders = open_orders(await list_local_volumes(client))
        if all(orders[name].step for name in names if name in orders):
            return
        if time.monotonic() >= deadline:
            fail("the backup controller has not begun the restore; see `qd status`, then repeat the command")
        await asyncio.sleep(POLL_S)


async def follow_orders(client: Client, names: Collection[str], order_id: str = "") -> None:
    """Print the progress and the result of the orders of these volumes. End the command unless all volumes have got
    their files, from the order ``order_id`` if that is given."""
    lines, waiting, failures = ProgressLines(), set(names), []
    seen, listed_s = BackupReport(), 0.0
    try:
        while waiting:
            await asyncio.sleep(POLL_S)
            status = await current_status(client)
            if status.volumes == seen and time.monotonic() - listed_s < _LIST_S:
                continue
            seen, listed_s = status.volumes, time.monotonic()
            volumes = {one.metadata.name: one for one in await list_local_volumes(client)}
            orders = open_orders(volumes.values())
            for name in sorted(waiting):
                claim = claim_of(volumes[name]) if name in volumes else name
                if name not in volumes:
                    failures.append(f"the volume {name} was deleted")
                elif name not in orders:
                    failures += await _show_result(client, volumes[name], order_id, status.plan.place_id)
                elif (why := seen.failures.get(claim, "")).startswith(repeated_failure(orders[name])):
                    failures.append(f"{claim}: {why}")
                else:
                    text = why if why.startswith("the restore cannot") else seen.progress.get(claim)
                    lines.show({claim: text} if text else {})
                    continue
                waiting.remove(name)
    except asyncio.CancelledError:
        err.print("the cluster goes on with the restore; see `qd backup status`")
        raise
    if failures:
        fail("\n".join(failures))


async def _show_result(client: Client, volume: PersistentVolume, order_id: str, place_id: str) -> list[str]:
    """Print the result of an order that has ended, or return its failure."""
    claim, ended = claim_of(volume), order_of(volume, RESTORED)
    if ended is None or order_id not in ("", ended.id):
        return [f"{claim}: the order was removed, or another one has followed it; see `qd backup status`"]
    if ended.error:
        return [f"{claim} keeps its old files: {ended.error}"]
    backup = next((one for one in await list_backups(client, place_id) if one.name == ended.backup), None)
    if ended.undoes and not ended.group.get(volume.metadata.name):
        click.echo(f"{claim}: has its earlier directory on {node_of(volume)} again")
    else:
        click.echo(f"{claim}: restored on {node_of(volume)}{f' as of {moment_text(backup.time_ms)}' if backup else ''}")
    return []
