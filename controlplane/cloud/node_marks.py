"""The marks by which a Node object shows how far its removal has come. All functions are pure.

A node is *unneeded*, then *closed* while it is drained, and then its *removal is requested*. Each mark has its time, so
a new leader continues where the last one stopped. The taints are those of cluster-autoscaler.
"""

from __future__ import annotations

import math
from collections.abc import Collection
from typing import Final

from controlplane.kube.objects import REMOVAL_TAINT
from controlplane.pb.k8s.core_v1_pb2 import Node

__all__ = [
    "CANDIDATE_TAINT",
    "closed",
    "closed_at_s",
    "is_marked_by_us",
    "opened",
    "removal_requested",
    "removal_requested_at_s",
    "unneeded",
    "unneeded_at_s",
    "without_taints",
]

CANDIDATE_TAINT: Final = "DeletionCandidateOfClusterAutoscaler"
#: Tells our taints from those of cluster-autoscaler, and our cordon from that of a user.
_STEP: Final = "quarterdeck.dev/scale-down"
_UNNEEDED, _CORDONED_BY_US, _CORDONED_BEFORE = "unneeded", "cordoned", "cordoned-before"
_REQUESTED: Final = "quarterdeck.dev/removal-requested"


def unneeded_at_s(node: Node) -> int | None:
    """Since when the node is unneeded, or None."""
    return next((_time_s(one.value) for one in node.spec.taints if one.key == CANDIDATE_TAINT), None)


def closed_at_s(node: Node) -> int | None:
    """When the drain of the node began, or None."""
    return next((_time_s(one.value) for one in node.spec.taints if one.key == REMOVAL_TAINT), None)


def removal_requested_at_s(node: Node) -> int | None:
    """When a leader last prepared to call the provider's ``remove``, or None."""
    annotations = node.metadata.annotations
    return _time_s(annotations[_REQUESTED]) if _REQUESTED in annotations else None


def is_marked_by_us(node: Node) -> bool:
    """Whether the marks come from this module, and not from cluster-autoscaler."""
    return _STEP in node.metadata.annotations


def unneeded(node: Node, now_s: float) -> Node:
    """A copy that the scheduler avoids if it can."""
    changed = opened(node)
    changed.spec.taints.add(key=CANDIDATE_TAINT, value=str(math.ceil(now_s)), effect="PreferNoSchedule")
    changed.metadata.annotations[_STEP] = _UNNEEDED
    return changed


def closed(node: Node, now_s: float) -> Node:
    """A tainted and cordoned copy. The cordon also keeps away new volumes, load balancers and movable addresses."""
    changed = opened(node)
    changed.spec.taints.add(key=REMOVAL_TAINT, value=str(int(now_s)), effect="NoSchedule")
    changed.metadata.annotations[_STEP] = _CORDONED_BEFORE if changed.spec.unschedulable else _CORDONED_BY_US
    changed.spec.unschedulable = True
    return changed


def removal_requested(node: Node, now_s: float) -> Node:
    """A copy that warns later leaders that the machine may vanish at any moment."""
    changed = without_taints(node, ())
    changed.metadata.annotations[_REQUESTED] = str(int(now_s))
    return changed


def opened(node: Node) -> Node:
    """A copy without the marks. A user's cordon stays."""
    changed = without_taints(node, (CANDIDATE_TAINT, REMOVAL_TAINT))
    changed.metadata.annotations.pop(_REQUESTED, None)
    if changed.metadata.annotations.pop(_STEP, None) == _CORDONED_BY_US:
        changed = without_taints(changed, ("node.kubernetes.io/unschedulable",))
        changed.spec.ClearField("unschedulable")
    return changed


def without_taints(node: Node, keys: Collection[str]) -> Node:
    """A copy without the taints that have these keys."""
    changed = Node()
    changed.CopyFrom(node)
    del changed.spec.taints[:]
    changed.spec.taints.extend(one for one in node.spec.taints if one.key not in keys)
    return changed


def _time_s(text: str) -> int:
    """Parse a Unix time. Other text, such as the empty value that release 0.5.0 writes, means long ago."""
    return int(text) if text.isdecimal() and len(text) < 19 else 0
