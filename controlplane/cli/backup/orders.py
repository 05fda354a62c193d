"""Follows restore orders, which the backup controller carries out."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Collection
from typing import Final

import click

from controlplane.cli.backup.common import POLL_S, ProgressLines, current_status
from controlplane.cli.common import Client, err, fail
from controlplane.client.backup_objects import list_backups, list_local_volumes
from controlplane.kube.backups import RESTORED, WAITS_FOR_POD, BackupReport, claim_of, moment_text, node_of, order_of

__all__ = ["follow_orders", "wait_until_detached"]

#: How long controllers get to create a claim's pod. After that, the command does not wait for the volume.
_POD_S: Final = 3.0
_DETACH_S: Final = 60.0
#: The volumes are listed when the report changes, and after this time. Constant listing would slow restic down.
_LIST_S: Final = 0.5


async def wait_until_detached(client: Client, names: Collection[str]) -> None:
    """Wait until no new pod can use the old directories of these volumes."""
    deadline = time.monotonic() + _DETACH_S
    while True:
        orders = [order_of(one) for one in await list_local_volumes(client) if one.metadata.name in names]
        if all(order is None or order.step for order in orders):
            return
        if time.monotonic() >= deadline:
            fail("the backup controller has not begun the restore; see `qd status`, then repeat the command")
        await asyncio.sleep(POLL_S)


async def follow_orders(client: Client, names: Collection[str]) -> None:
    """Print the progress and the result of the orders of these volumes. End the command if one fails."""
    lines, waiting, failures = ProgressLines(), set(names), []
    podless_since: dict[str, float] = {}
    seen, listed_s = BackupReport(), 0.0
    try:
        while waiting:
            await asyncio.sleep(POLL_S)
            status = await current_status(client)
            if status.volumes == seen and time.monotonic() - listed_s < _LIST_S:
                continue
            seen, listed_s = status.volumes, time.monotonic()
            volumes = {one.metadata.name: one for one in await list_local_volumes(client)}
            for name in sorted(waiting):
                volume = volumes.get(name)
                claim = claim_of(volume) if volume is not None else name
                text = status.volumes.progress.get(claim, "")
                podless_since[name] = (
                    podless_since.get(name, time.monotonic()) if text == WAITS_FOR_POD else time.monotonic()
                )
                if volume is None:
                    failures.append(f"the volume {name} was deleted")
                elif (order := order_of(volume)) is None:
                    ended = order_of(volume, RESTORED)
                    if ended is None or ended.error:
                        failures.append(
                            f"{claim} keeps its old files: {ended.error if ended else 'the order was removed'}"
                        )
                    else:
                        backups = {one.name: one for one in await list_backups(client, status.plan.place_id)}
                        point = (
                            f" as of {moment_text(backups[ended.backup].time_ms)}" if ended.backup in backups else ""
                        )
                        click.echo(f"{claim}: restored on {node_of(volume)}{point}")
                elif order.step == "restoring" and (why := status.volumes.failures.get(claim, "")).startswith(
                    "the restore"
                ):
                    failures.append(f"{claim}: {why}")
                elif time.monotonic() - podless_since[name] >= _POD_S:
                    click.echo(f"{claim}: {WAITS_FOR_POD}")
                else:
                    lines.show({claim: text} if text and text != WAITS_FOR_POD else {})
                    continue
                waiting.remove(name)
    except asyncio.CancelledError:
        err.print("the cluster goes on with the restore; see `qd backup status`")
        raise
    if failures:
        fail("\n".join(failures))
