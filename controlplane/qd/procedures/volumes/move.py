"""Moves volumes: those of a lost machine from their backups, and those of a living one for ``qd drain``."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

import click

from controlplane.base.clock import Clock, SystemClock
from controlplane.base.rand import SystemRand
from controlplane.client import NotFoundError
from controlplane.client.backup_objects import give_order, list_backups, list_groups, list_local_volumes
from controlplane.kube.backups import (
    DIRECTORY_MISSING,
    OrderCause,
    RestoreOrder,
    age_text,
    claim_of,
    current_backup,
    moment_text,
    order_of,
)
from controlplane.kube.objects import node_is_ready
from controlplane.kube.volume_groups import home_of
from controlplane.pb.k8s.core_v1_pb2 import Node, PersistentVolume
from controlplane.qd.cli_common.common import Client, err, fail
from controlplane.qd.cli_common.options import confirm
from controlplane.qd.cli_common.tables import table
from controlplane.qd.procedures.backups.progress import POLL_S, ProgressLines, current_status
from controlplane.qd.procedures.volumes.orders import follow_orders

__all__ = ["check_movable", "move_living", "move_lost", "volumes_on"]

#: The cluster asks an agent for its directories every 10 s, so it learns late that one is missing.
_REPORT_S: Final = 30.0


async def volumes_on(client: Client, node: str) -> list[PersistentVolume]:
    """Return the bound volumes whose only files are on a node."""
    volumes = (one for one in await list_local_volumes(client) if one.status.phase == "Bound")
    return sorted((one for one in volumes if home_of(one)[0] == node), key=claim_of)


async def _last_seen_ms(client: Client, name: str) -> int | None:
    """Return when a node has stopped being ready, or now if that is unknown. None if it is ready."""
    try:
        node = await client.get(Node, name)
    except NotFoundError:
        return SystemClock().wall_ms()
    if node_is_ready(node):
        return None
    since_s = next((one.lastTransitionTime.seconds for one in node.status.conditions if one.type == "Ready"), 0)
    return 1000 * (since_s + 1) if since_s else SystemClock().wall_ms()


async def _missing(
    client: Client, node: str, volumes: Sequence[PersistentVolume], clock: Clock
) -> list[PersistentVolume]:
    """Return the volumes whose directories a ready node lacks. If none is known, wait for the node's next report."""
    lines, deadline_s = ProgressLines(), clock.monotonic() + _REPORT_S
    while True:
        failures = (await current_status(client)).volumes.failures
        missing = [one for one in volumes if DIRECTORY_MISSING in failures.get(claim_of(one), "")]
        if missing or clock.monotonic() >= deadline_s:
            return missing
        lines.show({f"node {node}": f"is ready; waiting up to {_REPORT_S:g} s for it to report missing volumes"})
        await clock.sleep(POLL_S)


async def move_lost(client: Client, nodes: Sequence[str], *, dry_run: bool, yes: bool) -> None:
    """Restore the volumes of lost nodes from their last backups, after showing how much time is lost."""
    backups = await list_backups(client, (await current_status(client)).plan.place_id)
    rows, orders, without, order_id = [], [], [], SystemRand().token(4).hex()
    now_ms = SystemClock().wall_ms()
    for node in dict.fromkeys(name.removeprefix("node/") for name in nodes):
        seen_ms = await _last_seen_ms(client, node)
        lost = await _lost_volumes(client, node, is_ready=seen_ms is None)
        for group in await list_groups(client, backups):
            if lost.isdisjoint(one.metadata.name for one in group):
                continue
            saved = [(one, backup) for one in group if (backup := current_backup(one, backups))]
            names = {one.metadata.name: backup.name for one, backup in saved}
            without += [claim_of(one) for one in group if one.metadata.name in lost - names.keys()]
            if lost.isdisjoint(names):
                continue
            for volume, backup in saved:
                end_ms = seen_ms or now_ms
                loss = age_text(min(backup.point_ms(now_ms), end_ms), end_ms)
                rows.append((claim_of(volume), node, moment_text(backup.time_ms), f"up to {loss}"))
            order = RestoreOrder(order_id, saved[0][1].name, lost=True, group=names, cause=OrderCause.LOST_NODE)
            orders.append((saved[0][0], order))
    if rows:
        click.echo(table(("CLAIM", "NODE", "LAST BACKUP", "LOSES"), sorted(rows)))
    if orders and not dry_run:
        if not yes:
            question = "Are the machines switched off or wiped? Restore these volumes, and lose the later writes?"
            confirm(question, in_scripts=True)
        for volume, order in orders:
            await give_order(client, volume, order)
        await follow_orders(client, [name for _, order in orders for name in order.group], order_id)
    if without:
        fail(
            f"these volumes have no backup, so they were not moved: {', '.join(without)}. "
            "To start one empty, delete its claim and pod"
        )


async def _lost_volumes(client: Client, node: str, *, is_ready: bool) -> set[str]:
    volumes = await volumes_on(client, node)
    if not volumes:
        err.print(f"node {node} has no volumes")
    elif is_ready and not (volumes := await _missing(client, node, volumes, SystemClock())):
        fail(f"node {node} is ready and has its volumes; to move them, run `qd drain {node} --move-volumes`")
    return {one.metadata.name for one in volumes}


async def check_movable(client: Client, node: str) -> None:
    """End the command unless the volumes of a node can move without loss."""
    if not await volumes_on(client, node):
        return
    await current_status(client)
    if await _last_seen_ms(client, node) is not None:
        fail(
            f"node {node} is not ready, so its latest files cannot be read; if it is lost, run `qd backup move {node}`"
        )


async def move_living(client: Client, node: str) -> None:
    """Move the volumes of a cordoned node through the place of the backups, and wait for the end."""
    if not await volumes_on(client, node):
        return
    backups = await list_backups(client, (await current_status(client)).plan.place_id)
    groups = [group for group in await list_groups(client, backups) if home_of(group[0])[0] == node]
    for group in groups:
        if not any(map(order_of, group)):
            await give_order(client, group[0], RestoreOrder(group={one.metadata.name: "" for one in group}))
    await follow_orders(client, [one.metadata.name for group in groups for one in group])
    if staying := [one for group in await list_groups(client, backups) for one in group if home_of(one)[0] == node]:
        fail(f"{', '.join(map(claim_of, staying))} is still on {node}; repeat the command")
