"""Gives volumes the files back that a restore or a fail-over has replaced. Their present files are kept in turn."""

from __future__ import annotations

from collections import defaultdict
from dataclasses import dataclass

from controlplane.base.errors import ConfigError
from controlplane.client.backup_objects import give_order, list_local_volumes, list_objects
from controlplane.kube.backups import OrderCause, RestoreOrder, claim_of, open_orders
from controlplane.kube.objects import node_is_ready
from controlplane.kube.volume_history import ReplacedFiles, history_of
from controlplane.pb.k8s.core_v1_pb2 import Node, PersistentVolume
from controlplane.qd.cli_common.common import Client
from controlplane.qd.procedures.volumes.orders import follow_orders

__all__ = ["VolumeUndo", "list_replaced", "plan_volume_undo", "undo_volumes"]


@dataclass(frozen=True, slots=True)
class VolumeUndo:
    """The undo of the order ``id``, which ended at ``time_ms``. ``lines`` describe it. ``last_backups`` has, by
    volume, the backups that stand in for directories that are out of reach."""

    id: str
    time_ms: int
    lines: list[str]
    groups: list[list[PersistentVolume]]
    last_backups: dict[str, str]


async def list_replaced(
    client: Client, namespace: str, claim: str = ""
) -> list[tuple[PersistentVolume, ReplacedFiles]]:
    """List the replaced files of a namespace, the oldest first. With a claim, list only its files and the files that
    were replaced together with them."""
    volumes = (one for one in await list_local_volumes(client) if one.spec.claimRef.namespace == namespace)
    found = [(one, files) for one in volumes if one.status.phase == "Bound" for files in history_of(one).replaced]
    meant = {(files.id, files.group) for volume, files in found if claim in ("", volume.spec.claimRef.name)}
    chosen = ((volume, files) for volume, files in found if (files.id, files.group) in meant)
    return sorted(chosen, key=lambda pair: _rank(*pair))


def _rank(volume: PersistentVolume, files: ReplacedFiles) -> tuple[int, int, str]:
    """Sort by time, but keep the order of a volume's history, because the clock may have gone back."""
    replaced = history_of(volume).replaced
    position = replaced.index(files)
    return max(one.time_ms for one in replaced[: position + 1]), position, claim_of(volume)


async def plan_volume_undo(client: Client, namespace: str, claim: str = "", restore_id: str = "") -> VolumeUndo | None:
    """Plan the undo of the newest order of a namespace or a claim, or of the order ``restore_id``. Return None if
    there is none. Raises ConfigError if it cannot be undone now."""
    # Read the orders first. While one ends, only some volumes of its group have recorded their replaced files.
    orders = open_orders(await list_local_volumes(client))
    found = [pair for pair in await list_replaced(client, namespace, claim) if restore_id in ("", pair[1].id)]
    if not found:
        return None
    ready = {node.metadata.name for node in await list_objects(client, Node) if node_is_ready(node)}
    newest, groups, lines, last_backups = found[-1][1], defaultdict(list), [], {}
    for volume, files in (pair for pair in found if pair[1].id == newest.id):
        order = orders.get(volume.metadata.name)
        if order is not None and (not order.lost or order.id == files.id or order.step == "switching"):
            raise ConfigError(f"the claim {claim_of(volume)} is being restored or moved; see `qd backup status`")
        is_whole = files.saved or files.node in ready
        if not (is_whole or files.can_use_backup):
            raise ConfigError(
                f"the files that the {files.title} has replaced are only on {files.node}, which is not ready. Start "
                "that machine, and repeat the command. If it is lost for good, run `qd backup accept`"
            )
        source = "its files" if is_whole else f"its last backup, because {files.node} is not ready,"
        lines.append(
            f"give claim {claim_of(volume)} {source} from before the {files.title}; its present files are kept"
        )
        groups[files.group].append(volume)
        last_backups[volume.metadata.name] = "" if is_whole else files.backup
    return VolumeUndo(newest.id, newest.time_ms, lines, list(groups.values()), last_backups)


async def undo_volumes(client: Client, plan: VolumeUndo, restore_id: str) -> None:
    """Carry out an undo under the new id ``restore_id``. End the command if it fails."""
    for volumes in plan.groups:
        group = {one.metadata.name: plan.last_backups[one.metadata.name] for one in volumes}
        order = RestoreOrder(restore_id, lost=True, group=group, cause=OrderCause.UNDO, undoes=plan.id)
        await give_order(client, volumes[0], order)
    await follow_orders(client, list(plan.last_backups), restore_id)
