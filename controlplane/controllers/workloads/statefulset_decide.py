"""Decide the next step of a StatefulSet, from the set and its pods. All functions are pure.

Each pod has an ordinal, which is part of its name. **Two pods with the same ordinal never run at the same time.** A pod
is created only when no pod of its name exists, and a pod object is removed only when its node has stopped the pod or
somebody deleted it by force. So the pods of a disconnected node are not replaced
(``nodelifecycle_decide.waits_for_its_node``).

Pods are created from the lowest ordinal up and deleted from the highest down, one at a time. With
``podManagementPolicy: Parallel``, this order applies only to updates. ``maxUnavailable`` lets an update stop several
pods at once. They start again according to ``podManagementPolicy``.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Final

from controlplane.api.rules.apps import add_claims
from controlplane.controllers.workloads.replicaset_decide import pod_of
from controlplane.controllers.workloads.revisions import HASH_LABEL
from controlplane.controllers.workloads.rollout_decide import resolve_count
from controlplane.kube.objects import pod_is_finished, pod_is_ready
from controlplane.pb.k8s.apps_v1_pb2 import StatefulSet, StatefulSetStatus
from controlplane.pb.k8s.core_v1_pb2 import Pod, PodTemplateSpec

__all__ = ["SetStep", "decide", "new_pod", "ordinal_of", "wanted_ordinals"]

_NAME: Final = re.compile(r"(.+)-(0|[1-9][0-9]{0,9})")
#: Maximum number of pods that one reconcile creates.
PODS_PER_STEP: Final = 250


def ordinal_of(stateful_set: StatefulSet, name: str) -> int | None:
    """The ordinal in a pod name, or None if the name does not belong to a pod of this set."""
    match = _NAME.fullmatch(name)
    return int(match[2]) if match is not None and match[1] == stateful_set.metadata.name else None


def new_pod(stateful_set: StatefulSet, template: PodTemplateSpec, revision: str, ordinal: int) -> Pod:
    """Create the pod with this ordinal."""
    name = f"{stateful_set.metadata.name}-{ordinal}"
    pod = pod_of(stateful_set, template, name)
    pod.metadata.labels[HASH_LABEL] = revision
    pod.metadata.labels["statefulset.kubernetes.io/pod-name"] = name
    pod.metadata.labels["apps.kubernetes.io/pod-index"] = str(ordinal)
    pod.spec.hostname = name
    pod.spec.subdomain = stateful_set.spec.serviceName
    add_claims(pod.spec, stateful_set.spec, f"-{name}")
    return pod


@dataclass(slots=True)
class SetStep:
    """The next actions for a StatefulSet.

    Attributes:
        create: ordinals of the pods to create, each with the name of its revision.
        delete: pods to delete gracefully.
        recheck_s: seconds until the next reconcile if nothing changes.
    """

    status: StatefulSetStatus
    create: list[tuple[int, str]] = field(default_factory=list)
    delete: list[Pod] = field(default_factory=list)
    recheck_s: float | None = None


class _Pods:
    """The pods of a set by ordinal, with their health."""

    def __init__(
        self,
        stateful_set: StatefulSet,
        pods: Sequence[Pod],
        node_is_up: Callable[[str], bool],
        ready_for_s: Callable[[Pod], float],
    ) -> None:
        ordinals = ((ordinal_of(stateful_set, pod.metadata.name), pod) for pod in pods)
        self.by_ordinal = {ordinal: pod for ordinal, pod in ordinals if ordinal is not None}
        self._node_is_up = node_is_up
        self._ready_for_s = ready_for_s
        self._min_ready_s = stateful_set.spec.minReadySeconds
        self.recheck_s: float | None = None

    def is_ready(self, pod: Pod) -> bool:
        """Whether the pod is ready, and its node is up. It may be terminating."""
        return pod_is_ready(pod) and not pod_is_finished(pod) and self._node_is_up(pod.spec.nodeName)

    def is_available(self, pod: Pod) -> bool:
        return not pod.metadata.HasField("deletionTimestamp") and self.has_stayed_ready(pod)

    def has_stayed_ready(self, pod: Pod) -> bool:
        """Whether the pod has been ready for at least ``minReadySeconds``."""
        if not self.is_ready(pod):
            return False
        missing_s = self._min_ready_s - self._ready_for_s(pod)
        if self._min_ready_s and missing_s > 0:
            self.recheck_s = missing_s if self.recheck_s is None else min(self.recheck_s, missing_s)
            return False
        return True


def decide(
    stateful_set: StatefulSet,
    current: str,
    update: str,
    pods: Sequence[Pod],
    *,
    node_is_up: Callable[[str], bool],
    ready_for_s: Callable[[Pod], float],
) -> SetStep:
    """Decide the next step of a StatefulSet. One that is being deleted gets only a status.

    Args:
        current: the name of the revision for pods below the partition.
        update: the name of the revision of the current template.
        pods: the pods that the set owns, including terminating ones.
        node_is_up: whether a node sends heartbeats.
        ready_for_s: for how many seconds a pod has been ready.
    """
    known = _Pods(stateful_set, pods, node_is_up, ready_for_s)
    step = SetStep(_status(stateful_set, current, update, known))
    if stateful_set.metadata.HasField("deletionTimestamp"):
        return step
    if _scale(stateful_set, step, known, current, update) and stateful_set.spec.updateStrategy.type != "OnDelete":
        _roll(stateful_set, step, known, update)
    step.recheck_s = known.recheck_s
    return step


def wanted_ordinals(stateful_set: StatefulSet) -> range:
    """The ordinals of the pods that should exist."""
    start = stateful_set.spec.ordinals.start
    return range(start, start + stateful_set.spec.replicas)


def _lowest_new(stateful_set: StatefulSet) -> int:
    """The lowest ordinal that an update applies to."""
    return int(stateful_set.spec.ordinals.start + stateful_set.spec.updateStrategy.rollingUpdate.partition)


def _scale(stateful_set: StatefulSet, step: SetStep, known: _Pods, current: str, update: str) -> bool:
    """Create missing pods and delete surplus ones. Returns False if an update must wait."""
    ordered = stateful_set.spec.podManagementPolicy != "Parallel"
    wanted = wanted_ordinals(stateful_set)
    for ordinal in wanted:
        if len(step.create) == PODS_PER_STEP:
            return False  # there may be two billion more
        pod = known.by_ordinal.get(ordinal)
        if pod is None:
            step.create.append((ordinal, current if ordinal < _lowest_new(stateful_set) else update))
        elif pod.metadata.HasField("deletionTimestamp"):
            pass  # the node is stopping it
        elif pod_is_finished(pod):
            step.delete.append(pod)
        elif not ordered or known.is_available(pod):
            continue
        if ordered:
            return False
    # In an ordered set, an unavailable pod waits while a lower one is unavailable too.
    waiting = [ordinal for ordinal, pod in sorted(known.by_ordinal.items()) if not known.is_available(pod)][1:]
    for ordinal in sorted((n for n in known.by_ordinal if n not in wanted), reverse=True):
        pod = known.by_ordinal[ordinal]
        if not pod.metadata.HasField("deletionTimestamp") and not (ordered and ordinal in waiting):
            step.delete.append(pod)
        if ordered:
            return False
    return not step.create and not step.delete


def _roll(stateful_set: StatefulSet, step: SetStep, known: _Pods, update: str) -> None:
    """Replace pods of an old revision, from the highest ordinal down. The number of unavailable pods is limited; pods
    that are unavailable anyway may always be replaced."""
    rolling = stateful_set.spec.updateStrategy.rollingUpdate
    wanted = wanted_ordinals(stateful_set)
    old = [
        ordinal
        for ordinal in reversed(wanted)
        if ordinal >= _lowest_new(stateful_set)
        and known.by_ordinal[ordinal].metadata.labels.get(HASH_LABEL) != update
        and not known.by_ordinal[ordinal].metadata.HasField("deletionTimestamp")
    ]
    if not old:
        return
    down = {ordinal for ordinal in wanted if not known.is_available(known.by_ordinal[ordinal])}
    most = max(1, resolve_count(rolling.maxUnavailable, len(wanted), round_up=False))
    # Kubernetes stops all unavailable old pods at once, but they may still serve, as during ``minReadySeconds``.
    if most == 1 and any(ordinal >= _lowest_new(stateful_set) for ordinal in down.difference(old)):
        return
    for ordinal in old:
        if len(step.delete) < min(most, PODS_PER_STEP) and (ordinal in down or len(down) < most):
            step.delete.append(known.by_ordinal[ordinal])
            down.add(ordinal)


def _status(stateful_set: StatefulSet, current: str, update: str, known: _Pods) -> StatefulSetStatus:
    pods = list(known.by_ordinal.values())
    status = StatefulSetStatus(
        observedGeneration=stateful_set.metadata.generation,
        replicas=len(pods),
        readyReplicas=sum(map(known.is_ready, pods)),
        availableReplicas=sum(map(known.has_stayed_ready, pods)),
        updateRevision=update,
        collisionCount=stateful_set.status.collisionCount,
    )
    staying = [pod for pod in pods if not pod.metadata.HasField("deletionTimestamp")]
    status.updatedReplicas = sum(pod.metadata.labels.get(HASH_LABEL) == update for pod in staying)
    done = status.updatedReplicas == status.availableReplicas == status.replicas == stateful_set.spec.replicas
    status.currentRevision = update if done else current
    status.currentReplicas = sum(pod.metadata.labels.get(HASH_LABEL) == status.currentRevision for pod in staying)
    status.conditions.extend(stateful_set.status.conditions)
    return status
