"""Follows restore orders, which the backup controller carries out."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Collection, Iterable
from itertools import product
from typing import Final

import click

from controlplane.cli.backup.common import POLL_S, ProgressLines, current_status
from controlplane.cli.common import Client, err, fail
from controlplane.client.backup_objects import list_backups, list_local_volumes, read_status
from controlplane.kube.backups import (
    NEXT_RESTORE,
    RESTORE,
    RESTORED,
    BackupReport,
    RestoreOrder,
    claim_of,
    moment_text,
    node_of,
    order_of,
    repeated_failure,
)
from controlplane.kube.volume_history import history_of
from controlplane.pb.k8s.core_v1_pb2 import PersistentVolume

__all__ = ["follow_orders", "wait_until_detached", "wait_until_settled"]

_DETACH_S: Final = 60.0
_SETTLE_S: Final = 30.0
#: The volumes are listed when the report changes, and after this time. Constant listing would slow restic down.
_LIST_S: Final = 0.5


def _open_orders(volumes: Iterable[PersistentVolume]) -> dict[str, RestoreOrder]:
    """The last order for each volume that has one. At first, only one volume of a group stores it."""
    orders: dict[str, RestoreOrder] = {}
    for volume, annotation in sorted(product(volumes, (RESTORE, NEXT_RESTORE)), key=lambda pair: pair[1] != RESTORE):
        if (order := order_of(volume, annotation)) is not None:
            for name in (volume.metadata.name, *order.group):
                if name not in orders or not order.step:
                    orders[name] = order
    return orders


async def wait_until_detached(client: Client, names: Collection[str]) -> None:
    """Wait until no new pod can use the old directories of these volumes."""
    deadline = time.monotonic() + _DETACH_S
    while True:
        orders = _open_orders(await list_local_volumes(client))
        if all(orders[name].step for name in names if name in orders):
            return
        if time.monotonic() >= deadline:
            fail("the backup controller has not begun the restore; see `qd status`, then repeat the command")
        await asyncio.sleep(POLL_S)


async def wait_until_settled(client: Client) -> bool:
    """Wait until the volumes would keep their directories if the objects were rewound. Return False if an order goes
    on, or the place cannot be reached."""
    lines, deadline = ProgressLines(), time.monotonic() + _SETTLE_S
    while (status := await read_status(client)) is not None:
        volumes = await list_local_volumes(client)
        if not _open_orders(volumes) and all(
            history_of(one).changed_ms <= status.volumes.settled_ms for one in volumes
        ):
            break
        if time.monotonic() >= deadline:
            return False
        lines.show({"volumes": f"waiting up to {_SETTLE_S:g} s until the place knows their directories"})
        await asyncio.sleep(_LIST_S)
    return True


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
            orders = _open_orders(volumes.values())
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
