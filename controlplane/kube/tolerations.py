"""Match taints and tolerations. The scheduler, the controllers and the agents share this logic. All functions are
pure."""

from __future__ import annotations

import math
from collections.abc import Iterable, Sequence
from typing import Final

from controlplane.kube.objects import TaintKey, state_taint
from controlplane.pb.k8s.core_v1_pb2 import Node, Toleration

__all__ = ["HARD_EFFECTS", "UNSCHEDULABLE", "TaintKey", "tolerated_s", "tolerates", "tolerates_node"]

#: Effects that keep a pod off a node. The third effect, PreferNoSchedule, only lowers the score of the node.
HARD_EFFECTS: Final = frozenset({"NoSchedule", "NoExecute"})
#: The taint of a cordoned node.
UNSCHEDULABLE: Final[TaintKey] = ("node.kubernetes.io/unschedulable", "", "NoSchedule")


def tolerates(tolerations: Iterable[Toleration], taint: TaintKey) -> bool:
    """Whether a pod with these tolerations can be placed on a node with this taint."""
    return any(_matches(toleration, taint) for toleration in tolerations)


def tolerates_node(tolerations: Sequence[Toleration], node: Node) -> bool:
    """Whether the taints and the state of a node allow a pod with these tolerations."""
    taints = [(taint.key, taint.value, taint.effect) for taint in node.spec.taints if taint.effect in HARD_EFFECTS]
    if node.spec.unschedulable:
        taints.append(UNSCHEDULABLE)
    if (state := state_taint(node)) is not None:
        taints.append(state)
    return all(tolerates(tolerations, taint) for taint in taints)


def tolerated_s(tolerations: Iterable[Toleration], taint: TaintKey) -> float:
    """How many seconds a pod may stay on a node with this taint: 0, a limited time, or infinity. As in Kubernetes, the
    first matching toleration decides."""
    for toleration in tolerations:
        if _matches(toleration, taint):
            return max(0.0, toleration.tolerationSeconds) if toleration.HasField("tolerationSeconds") else math.inf
    return 0.0


def _matches(toleration: Toleration, taint: TaintKey) -> bool:
    key, value, effect = taint
    if toleration.effect and toleration.effect != effect:
        return False
    if toleration.operator == "Exists":
        return toleration.key in ("", key)
    return toleration.key == key and toleration.value == value
