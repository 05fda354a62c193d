"""Match taints and tolerations. The scheduler, the controllers and the agents share this logic. All functions are
pure."""

from __future__ import annotations

import math
from collections.abc import Iterable, Sequence
from itertools import pairwise
from typing import Final

from controlplane.kube.objects import TaintKey, state_taint
from controlplane.pb.k8s.core_v1_pb2 import Node, Toleration

__all__ = [
    "FAILED_NODE_S",
    "HARD_EFFECTS",
    "NOT_READY",
    "UNREACHABLE",
    "UNSCHEDULABLE",
    "TaintKey",
    "patient_toleration_s",
    "tolerated_s",
    "tolerates",
    "tolerates_node",
]

#: Effects that keep a pod off a node. The third effect, PreferNoSchedule, only lowers the score of the node.
HARD_EFFECTS: Final = frozenset({"NoSchedule", "NoExecute"})
#: The taint of a cordoned node.
UNSCHEDULABLE: Final[TaintKey] = ("node.kubernetes.io/unschedulable", "", "NoSchedule")
#: The keys of the taints of failed nodes, and how long Kubernetes keeps a pod on such a node by default.
NOT_READY: Final = "node.kubernetes.io/not-ready"
UNREACHABLE: Final = "node.kubernetes.io/unreachable"
FAILED_NODE_S: Final = 300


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


def patient_toleration_s(tolerations: Sequence[Toleration], taint: TaintKey) -> float:
    """Like :func:`tolerated_s`, but with Kubernetes' default for the taints of failed nodes. That default applies to a
    pod without a toleration, and to a pod with the pair of tolerations that the API adds for a quick eviction."""
    if taint[0] in (NOT_READY, UNREACHABLE) and not tolerates(tolerations, taint):
        return FAILED_NODE_S
    limits = ((one.key, one.tolerationSeconds if one.HasField("tolerationSeconds") else None) for one in tolerations)
    if taint[0] == UNREACHABLE and ((NOT_READY, FAILED_NODE_S), (UNREACHABLE, 0)) in pairwise(limits):
        return FAILED_NODE_S
    return tolerated_s(tolerations, taint)


def _matches(toleration: Toleration, taint: TaintKey) -> bool:
    key, value, effect = taint
    if toleration.effect and toleration.effect != effect:
        return False
    if toleration.operator == "Exists":
        return toleration.key in ("", key)
    return toleration.key == key and toleration.value == value
