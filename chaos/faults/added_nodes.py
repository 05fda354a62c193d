"""Removes a node that a fault has added to a local cluster. Its folder, with all volumes, is deleted too.

Invariant: a node is removed only if, after its agent has stopped, no claim has selected it, no volume in any phase
names it, and its folder has no volume. If that cannot be checked, the node stays.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from typing import Any, Final

from chaos.cluster.cluster import TestCluster, run_in_thread
from chaos.cluster.undo import FaultError
from controlplane.base.errors import StatusError
from controlplane.client import NotFoundError
from controlplane.client.storage_objects import read
from controlplane.kube.backups import node_of, order_of
from controlplane.kube.kinds import info_of
from controlplane.kube.objects import queue_key
from controlplane.kube.volumes import SELECTED_NODE
from controlplane.pb.k8s.core_v1_pb2 import Node, PersistentVolume, PersistentVolumeClaim, Pod

__all__ = ["remove_unless_needed"]

#: Marks our cordon, so that the next attempt after a crash can tell it from the user's.
_CORDONED: Final = "quarterdeck.dev/cordoned-by-chaos"


async def remove_unless_needed(cluster: TestCluster, name: str, keeps: Callable[[Pod], bool] = lambda _: False) -> str:
    """Remove a node, or return a note that tells the user why it stays. ``keeps`` selects the pods that keep their
    node. Safe to repeat. Raises FaultError."""
    local, find_user = cluster.local, partial(user_of, cluster, name, keeps)
    exists, is_stopped = any(node.name == name for node in local.spec.nodes), False
    try:
        if not (user := await find_user()):
            await set_cordon(cluster, name, wanted=True)
            if not (user := await find_user()) and exists:
                await run_in_thread(local.stop, name)
                is_stopped, user = True, await find_user()  # the scheduler may have seen the cordon late
        if user and exists:
            if await set_cordon(cluster, name, wanted=False) or is_stopped:
                await run_in_thread(local.start, name)
            return f"keeping {name}, because {user} needs it; to remove it anyway: qd local remove-node {name}"
    except (StatusError, OSError) as error:
        if is_stopped:
            await run_in_thread(local.start, name)
        raise FaultError(f"{name} stays, because it may have volumes: {error}; try again: qd chaos heal") from error
    if exists:
        await run_in_thread(local.remove_node, name)
    with suppress(NotFoundError):
        await cluster.patiently(partial(cluster.client.delete, Node, name))
    return ""


async def set_cordon(cluster: TestCluster, name: str, *, wanted: bool) -> bool:
    """Set or remove our own cordon. Return whether the node was changed."""
    with suppress(NotFoundError):  # the agent has not registered its Node, or the node group has deleted it
        node = await cluster.patiently(partial(cluster.client.get, Node, name))
        must_change = not node.spec.unschedulable if wanted else _CORDONED in node.metadata.annotations
        if must_change:
            marks = {_CORDONED: "true" if wanted else None}
            patch = {"metadata": {"annotations": marks}, "spec": {"unschedulable": wanted or None}}
            await cluster.patiently(partial(cluster.client.patch, Node, name, patch))
            return True
    return False


async def user_of(cluster: TestCluster, node: str, keeps: Callable[[Pod], bool]) -> str | None:
    """Name a claim, volume, folder or pod that needs the node, or return None."""

    async def listed(kind: Any, selector: str = "") -> Sequence[Any]:
        call = partial(cluster.client.list, info_of(kind).as_type, field_selector=selector)
        return (await cluster.patiently(call)).items

    for one in await listed(PersistentVolume):
        if (volume := read(one, PersistentVolume)) is not None and node in _nodes_of(volume):
            return f"volume {one.metadata.name}"
    for claim in await listed(PersistentVolumeClaim):
        if claim.metadata.annotations.get(SELECTED_NODE) == node:
            return f"claim {queue_key(claim)}"
    with suppress(FileNotFoundError):  # files outlive the object of a retained volume, and a restore of the store
        for path in (cluster.local.node_dir(node) / "volumes").iterdir():
            if not path.name.startswith("."):
                return f"folder {path}"
    return next((f"pod {queue_key(pod)}" for pod in await listed(Pod, f"spec.nodeName={node}") if keeps(pod)), None)


def _nodes_of(volume: PersistentVolume) -> set[str]:
    """Return the nodes that have the volume's data, are to get it, or are named in its node affinity."""
    order, terms = order_of(volume), volume.spec.nodeAffinity.required.nodeSelectorTerms
    named = {value for term in terms for one in (*term.matchExpressions, *term.matchFields) for value in one.values}
    return {node_of(volume), *named, *((order.node, order.old_node) if order is not None else ())}
