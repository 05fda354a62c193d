"""The rules for node groups of release 0.5.0. They are kept only for programs that import them: Quarterdeck uses none
of them, so do not extend them. ``scaler`` scales the groups.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Final

from controlplane.client.storage_objects import StorageObjects
from controlplane.cloud.provider import NodeGroup
from controlplane.cloud.view import waits
from controlplane.kube.agent_support import unsupported_in_claim, unsupported_in_pod, unsupported_in_volume
from controlplane.kube.node_kinds import runs_our_agent
from controlplane.kube.node_selection import selects_node
from controlplane.kube.objects import REMOVAL_TAINT, node_is_ready, pod_is_finished
from controlplane.kube.pod_amounts import amounts, of_pod
from controlplane.kube.protections import demands_of, unmet
from controlplane.kube.volumes import LOCAL_PROVISIONER, claims_of, class_of, volume_allows
from controlplane.pb.k8s.core_v1_pb2 import Node, PersistentVolume, Pod

__all__ = [
    "COMING_S",
    "IDLE_S",
    "REMOVAL_TAINT",
    "WAITED_S",
    "GroupPlan",
    "StableSince",
    "absent",
    "decide",
    "needs_kubelet",
    "nodes_with_data",
    "occupies",
    "waits",
]

WAITED_S: Final = 10.0
COMING_S: Final = 120.0
IDLE_S: Final = 600.0


@dataclass(frozen=True, slots=True)
class GroupPlan:
    """The next actions for a group: whether to add a machine, and which nodes to close for pods, to open again, and to
    remove."""

    grow: bool = False
    close: tuple[str, ...] = ()
    open: tuple[str, ...] = ()
    remove: tuple[str, ...] = ()


class StableSince:
    """Track for how long a condition has held for each key, with the clock of this process."""

    def __init__(self) -> None:
        self._since_s: dict[str, float] = {}

    def at_least(self, now_s: float, keys: Sequence[str], seconds: float) -> set[str]:
        """Update the keys for which the condition holds now. Returns those for which it has held at every check for at
        least ``seconds``. All other keys are forgotten."""
        self._since_s = {key: self._since_s.get(key, now_s) for key in keys}
        return {key for key, since_s in self._since_s.items() if now_s - since_s >= seconds}


def needs_kubelet(pod: Pod, storage: StorageObjects) -> bool:
    """Whether our agents cannot run the pod, or cannot mount the volume of one of its claims."""
    for name in claims_of(pod):
        if (claim := storage.claims.get(f"{pod.metadata.namespace}/{name}")) is None:
            continue
        volume, storage_class = (
            storage.volumes.get(claim.spec.volumeName),
            storage.classes.get(class_of(claim)),
        )
        if unsupported_in_claim(claim, storage_class) if volume is None else unsupported_in_volume(volume):
            return True
    return bool(unsupported_in_pod(pod.spec) or unmet(demands_of(pod.metadata.annotations, pod.spec)))


def nodes_with_data(volumes: Iterable[PersistentVolume], nodes: Mapping[str, Node]) -> frozenset[str]:
    """Nodes whose own disks contain the data of volumes. Removing such a machine would destroy the data."""
    found = set[str]()
    for volume in volumes:
        source = volume.spec.persistentVolumeSource
        if source.csi.driver == LOCAL_PROVISIONER:
            found.add(source.csi.volumeAttributes.get("node", ""))
        elif source.HasField("local"):
            found |= {name for name, node in nodes.items() if volume_allows(volume, node)}
    return frozenset(found)


def occupies(pod: Pod) -> bool:
    """Whether the pod needs its node. Finished pods and pods of DaemonSets do not."""
    return not pod_is_finished(pod) and not any(owner.kind == "DaemonSet" for owner in pod.metadata.ownerReferences)


def absent(group: NodeGroup, nodes: Mapping[str, Node]) -> list[str]:
    """Names of the machines in the group that cannot run pods, because they are new or dead."""
    return [name for name in group.nodes if name not in nodes or not node_is_ready(nodes[name])]


def decide(
    group: NodeGroup,
    nodes: Mapping[str, Node],
    waiting: Sequence[Pod],
    *,
    busy: frozenset[str],
    idle: frozenset[str],
    lost: frozenset[str],
    for_kubelets: frozenset[str] = frozenset(),
) -> GroupPlan:
    """Decide how to scale a group.

    Args:
        nodes: all Nodes, by name.
        waiting: pods that have waited for at least ``WAITED_S``.
        busy: names of nodes that pods or data need.
        idle: names of nodes that have not been busy for at least ``IDLE_S``.
        lost: names of machines that have been absent for at least ``COMING_S``.
        for_kubelets: uids of the waiting pods that our agents cannot run.
    """
    there = [nodes[name] for name in group.nodes if name in nodes]
    # A group without machines is assumed to be like the other nodes. Otherwise it would grow and shrink for ever.
    if (alike := there or nodes.values()) and all(map(runs_our_agent, alike)):
        waiting = [pod for pod in waiting if pod.metadata.uid not in for_kubelets]
    closed = {node.metadata.name for node in there if any(taint.key == REMOVAL_TAINT for taint in node.spec.taints)}
    size = len(group.nodes)
    if waiting and closed:
        return GroupPlan(open=tuple(sorted(closed)))
    coming = not lost.issuperset(absent(group, nodes))
    if not coming and size < group.size_max and any(_would_fit(pod, there) for pod in waiting):
        return GroupPlan(grow=True)
    spare = max(0, size - group.size_min)
    removed = sorted(closed - busy)[:spare]
    # Close the newest machines first, so that the original ones stay.
    closing = [name for name in reversed(group.nodes) if name in idle and name not in closed]
    return GroupPlan(
        close=tuple(closing[: spare - len(removed)]) if not waiting else (),
        open=tuple(sorted(closed - set(removed))),
        remove=tuple(removed),
    )


def _would_fit(pod: Pod, alike: Sequence[Node]) -> bool:
    """Whether an empty machine like one of these would fit the pod. If the group has no machines, the answer is yes,
    because nothing is known about them."""
    asked = of_pod(pod.spec, "requests")
    for node in alike:
        room = amounts(node.status.allocatable)
        if all(amount <= room.get(name, 0) for name, amount in asked.items()) and selects_node(pod.spec, node):
            return True
    return not alike
