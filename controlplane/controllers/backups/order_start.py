"""Prepares a new restore order: finds the volumes of its group, and the source of their files."""

from __future__ import annotations

from dataclasses import replace
from typing import Final

from controlplane.controllers.backups.term import BackupTerm, VolumeGroup
from controlplane.kube.backups import OrderCause, RestoreOrder, handle_of, node_of
from controlplane.kube.volume_history import history_of, retired_handle
from controlplane.pb.k8s.core_v1_pb2 import PersistentVolume

__all__ = ["HOSTNAME", "copy_prefix", "group_of", "own_order", "with_undo_source"]

HOSTNAME: Final = "kubernetes.io/hostname"


def copy_prefix(volume: PersistentVolume) -> str:
    """The start of the names of the directories that are restored from backups."""
    return f"{volume.metadata.name[:200]}.copy-"


def group_of(term: BackupTerm, volume: PersistentVolume, order: RestoreOrder) -> dict[str, str]:
    """Return the group of an order: the one that it names, or else the volumes of the pod that are in its snapshot."""
    name, backups = volume.metadata.name, term.catalog.backups
    if order.group:
        return {name: order.backup} | order.group
    named = ([one.metadata.name for one in group] for group in term.groups())
    names = next((group for group in named if name in group), [name])
    if not order.backup:
        return dict.fromkeys(names, "")
    snapshot = backups[order.backup].snapshot if order.backup in backups else ""
    parts = {one.volume: key for key, one in backups.items() if one.snapshot == snapshot and one.volume in names}
    return parts | {name: order.backup}


def with_undo_source(term: BackupTerm, volumes: VolumeGroup, order: RestoreOrder) -> RestoreOrder | None:
    """Let an undo use the replaced directories if all can be reached, and else their backups. If neither is possible,
    the result has an error. Return None while the node of the directories is ready, but has not answered."""
    replaced = {one.metadata.name: files for one in volumes if (files := history_of(one).find(order.undoes))}
    if len(replaced) < len(volumes):
        return replace(order, error=f"the files that {order.undoes} has replaced are not kept any more")
    first = next(iter(replaced.values()))
    if all(
        term.has_directory(first.node, files.handle) or term.has_directory(first.node, retired_handle(name, files))
        for name, files in replaced.items()
    ):
        return replace(order, node=first.node, group=dict.fromkeys(replaced, ""))
    # A backup that lacks the last writes is used only if the order names it.
    usable = {files.backup for name, files in replaced.items() if files.saved or order.group[name] == files.backup}
    if len(usable & term.catalog.backups.keys()) == len(replaced):
        node = node_of(volumes[0])
        group = {name: files.backup for name, files in replaced.items()}
        return replace(order, node=node if term.inventory.is_ready(node) else "", group=group)
    if first.handle and term.inventory.is_ready(first.node) and first.node not in term.agents.handles:
        return None
    why = f"{first.node} is not ready or has lost the replaced files; `qd backup list` shows their last backup"
    return replace(order, error=why)


def own_order(term: BackupTerm, volume: PersistentVolume, order: RestoreOrder) -> RestoreOrder:
    """Add the old and the new directory of one volume to the order of its group."""
    name = volume.metadata.name
    terms = volume.spec.nodeAffinity.required.nodeSelectorTerms
    values = (one.values for selector in terms for one in selector.matchExpressions if one.key == HOSTNAME)
    order = replace(
        order, backup=order.group[name], old_node=node_of(volume), old_handle=handle_of(volume),
        old_hostname=next((names[0] for names in values if names), ""),
        new_handle=copy_prefix(volume) + term.env.rand.token(4).hex(),
    )  # fmt: skip
    if order.cause == OrderCause.UNDO and not order.backup and (files := history_of(volume).find(order.undoes)):
        return replace(order, new_handle=retired_handle(name, files))
    return order
