"""Decide what a ReplicaSet or ReplicationController does about its lost pods. All functions are pure.

A lost pod (``kube.pod_mobility``) does not count as a replica, so the set creates a replacement. When the pod serves
again, the set first deletes the replacement, and then removes the mark. The objects hold the whole state.

Invariants:

- The oldest ``spec.replicas`` pods are the originals. A return deletes none of them.
- A return deletes no more ready pods than have returned ready.
- A lost pod that has not returned is deleted here only if the set wants no pod at all.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Final

from controlplane.controllers.cluster_time import Age
from controlplane.controllers.workloads.replicaset_decide import Replicated, is_active
from controlplane.kube.objects import pod_is_ready
from controlplane.kube.pod_mobility import lost_mark
from controlplane.pb.k8s.core_v1_pb2 import Pod

__all__ = ["LostPodsPlan", "decide_lost_pods"]

#: A returned pod must be ready for this long, so that it gets traffic before its replacement goes.
_SETTLE_S: Final = 2.0
#: This long after its loss, a returned pod counts even if it is not ready, unless its replacement is ready. Otherwise
#: each outage would add pods to a set whose pods are never ready.
_UNREADY_S: Final = 600


@dataclass(frozen=True, slots=True)
class LostPodsPlan:
    """The pods that count for the size and the status of the set, the replacements to delete, the pods whose mark
    ends, and the seconds after which to decide again."""

    counted: Sequence[Pod]
    delete: Sequence[Pod] = ()
    returned: Sequence[Pod] = ()
    recheck_s: float | None = None


def decide_lost_pods(
    rs: Replicated,
    pods: Sequence[Pod],
    node_serves: Callable[[str], bool],
    ready_for_s: Callable[[Pod], float],
    age_s: Age,
) -> LostPodsPlan:
    """Decide about the pods that the set owns. ``age_s`` tells the age of a stored timestamp."""
    active = sorted(
        filter(is_active, pods), key=lambda pod: (pod.metadata.creationTimestamp.seconds, pod.metadata.name)
    )
    lost = [(pod, mark) for pod in active if (mark := lost_mark(pod)) is not None]
    reachable = [(pod, mark) for pod, mark in lost if node_serves(pod.spec.nodeName)]
    if not rs.spec.replicas or rs.spec.template.spec.nodeName:  # a replacement would be useless
        return LostPodsPlan(pods, returned=[pod for pod, _ in reachable])
    settle_s = max(_SETTLE_S, rs.spec.minReadySeconds)
    ready = [(pod, settle_s - ready_for_s(pod)) for pod, _ in reachable if pod_is_ready(pod)]
    unready = [
        (pod, _UNREADY_S - age_s(mark.lastTransitionTime.seconds)) for pod, mark in reachable if not pod_is_ready(pod)
    ]
    replacements = active[rs.spec.replicas :][::-1]
    serving = sum(map(pod_is_ready, replacements))
    returned = [pod for pod, left_s in ready if left_s <= 0]
    returned += [pod for pod, left_s in unready if left_s <= 0][max(0, serving - len(returned)) :]
    away = {pod.metadata.uid for pod, _ in lost} - {pod.metadata.uid for pod in returned}
    counted = [pod for pod in pods if pod.metadata.uid not in away]
    replacements = sorted((pod for pod in replacements if pod.metadata.uid not in away), key=pod_is_ready)
    surplus = max(0, len(active) - len(away) - rs.spec.replicas)
    delete = replacements[: min(surplus, len(returned))]
    recheck_s = min((left_s for _, left_s in (*ready, *unready) if left_s > 0), default=None)
    return LostPodsPlan(counted, delete, () if delete else returned, recheck_s)
