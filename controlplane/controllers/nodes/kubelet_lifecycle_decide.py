"""Decide the conditions and taints of nodes without an agent, by the rules of Kubernetes' node lifecycle controller.
All functions are pure.

A kubelet, or a simulator such as KWOK, writes the conditions of such a node. They are changed here only when neither
the Lease nor the status has been renewed for 50 s. The taints follow from the conditions, and ``tainteviction`` deletes
the pods. kube-controller-manager makes the same decisions, so both can run at the same time.
"""

from __future__ import annotations

from collections.abc import Sequence
from enum import Enum
from typing import Final

from controlplane.controllers.nodes.nodelifecycle_decide import LEASE_GRACE_S, NOT_READY_TAINT, UNREACHABLE_TAINT
from controlplane.kube.objects import SUSPECT_CONDITION, SUSPECT_TAINT, node_is_ready
from controlplane.pb.k8s.core_v1_pb2 import Node, NodeCondition, NodeStatus, Taint

__all__ = ["Outage", "awaits_eviction", "is_healthy", "outage_of", "ready_condition", "wanted_status", "wanted_taints"]

#: How long a new node may take to post its first status.
_STARTUP_GRACE_S: Final = 60.0
_KUBELET_CONDITIONS: Final = ("Ready", "MemoryPressure", "DiskPressure", "PIDPressure")
#: (type, status) of a condition -> the key of the ``NoSchedule`` taint that it causes.
_TAINT_KEYS: Final = {
    ("Ready", "False"): NOT_READY_TAINT[0],
    ("Ready", "Unknown"): UNREACHABLE_TAINT[0],
    ("MemoryPressure", "True"): "node.kubernetes.io/memory-pressure",
    ("DiskPressure", "True"): "node.kubernetes.io/disk-pressure",
    ("PIDPressure", "True"): "node.kubernetes.io/pid-pressure",
    ("NetworkUnavailable", "True"): "node.kubernetes.io/network-unavailable",
}
_CORDONED: Final = ("node.kubernetes.io/unschedulable", "NoSchedule")
_EVICTING: Final = frozenset({NOT_READY_TAINT, UNREACHABLE_TAINT})
_MANAGED: Final = {(key, "NoSchedule") for key in _TAINT_KEYS.values()} | _EVICTING | {_CORDONED, SUSPECT_TAINT}
_DOWN_FRACTION: Final = 0.55
_DOWN_MIN: Final = 3


class Outage(Enum):
    """The share of nodes that are not ready. If it is large, the cause is probably not in the nodes."""

    #: Pods are evicted.
    NORMAL = "normal"
    #: No further node gets a taint that evicts pods.
    PARTIAL = "partial"
    #: No node is ready. The taints that evict pods are removed.
    FULL = "full"


def outage_of(nodes: Sequence[Node]) -> Outage:
    down = sum(1 for node in nodes if not node_is_ready(node))
    if down == len(nodes):
        return Outage.FULL
    return Outage.PARTIAL if down >= max(_DOWN_MIN, _DOWN_FRACTION * len(nodes)) else Outage.NORMAL


def ready_condition(node: Node) -> NodeCondition:
    """The condition Ready, or an empty condition if the node has never posted it."""
    return next((c for c in node.status.conditions if c.type == "Ready"), NodeCondition())


def wanted_status(node: Node, *, silent_s: float, wall_ms: int) -> NodeStatus | None:
    """The status that the node should have after this time without a heartbeat, or None if it has that status."""
    ready = ready_condition(node).status
    expired = ready != "Unknown" and silent_s > (LEASE_GRACE_S if ready else _STARTUP_GRACE_S)
    # The condition Suspect is left from a time when an agent had this node's name.
    kept = [c for c in node.status.conditions if c.type != SUSPECT_CONDITION]
    if not expired and len(kept) == len(node.status.conditions):
        return None
    status = NodeStatus()
    status.CopyFrom(node.status)
    del status.conditions[:]
    status.conditions.extend(kept)
    for name in _KUBELET_CONDITIONS if expired else ():
        condition = next((c for c in status.conditions if c.type == name), None)
        if condition is None:
            condition = status.conditions.add(
                type=name, reason="NodeStatusNeverUpdated", message="Kubelet never posted node status."
            )
            condition.lastHeartbeatTime.CopyFrom(node.metadata.creationTimestamp)
        else:
            condition.reason, condition.message = "NodeStatusUnknown", "Kubelet stopped posting node status."
        condition.status = "Unknown"
        condition.lastTransitionTime.seconds = wall_ms // 1000
    return status


def is_healthy(node: Node) -> bool:
    """Whether the node is ready, and needs no change as long as its Lease is renewed."""
    return (
        node_is_ready(node)
        and wanted_status(node, silent_s=0.0, wall_ms=0) is None
        and wanted_taints(node, evict=False, wall_ms=0) is None
    )


def awaits_eviction(node: Node) -> bool:
    """Whether the node is not ready, and has no taint yet that evicts its pods."""
    return _evicting(node) is not None and not any((t.key, t.effect) in _EVICTING for t in node.spec.taints)


def _evicting(node: Node) -> tuple[str, str] | None:
    return {"False": NOT_READY_TAINT, "Unknown": UNREACHABLE_TAINT}.get(ready_condition(node).status)


def wanted_taints(node: Node, *, evict: bool, wall_ms: int) -> list[Taint] | None:
    """The taints that the node's conditions cause and all foreign taints, or None if the node has exactly these."""
    if not ready_condition(node).status:
        return None
    keys = (_TAINT_KEYS.get((condition.type, condition.status)) for condition in node.status.conditions)
    wanted = {(key, "NoSchedule") for key in keys if key is not None}
    if node.spec.unschedulable:
        wanted.add(_CORDONED)
    if evict and (evicting := _evicting(node)) is not None:
        wanted.add(evicting)
    present = {(taint.key, taint.effect) for taint in node.spec.taints}
    if present & _MANAGED == wanted:
        return None
    taints = [taint for taint in node.spec.taints if (taint.key, taint.effect) not in _MANAGED - wanted]
    for key, effect in sorted(wanted - present):
        taints.append(Taint(key=key, effect=effect))
        taints[-1].timeAdded.seconds = wall_ms // 1000
    return taints
