"""Decide the next step of a ReplicaSet or ReplicationController, from its pods. All functions are pure.

This module decides which pods belong to the set, how many to create, which to delete first, and the status. The caller
measures how long pods have been ready, with its own clock.

The visible behaviour is that of the Kubernetes ReplicaSet controller, with four additions. Among pods of equal phase,
those on nodes that do not serve (Suspect or NotReady) are deleted first, because deleting them costs least. Pods that
are ready but not available yet go before available ones, because a rollout counts on that. The pods that remain stay
spread (``spread_decide``). And one surplus pod is tolerated while it is the new pod of a move (``kube.pod_moves``) and
not available yet.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any

from controlplane.base.event_loop.cooperative import Parts
from controlplane.controllers.ownership import controller_of, controller_reference, selector_of
from controlplane.controllers.workloads.spread_decide import NO_SURROUNDINGS, Surroundings, keep_spread
from controlplane.kube.labels import compile_selector
from controlplane.kube.objects import pod_is_finished, pod_is_ready
from controlplane.kube.pod_moves import REPLACES
from controlplane.pb.k8s.apps_v1_pb2 import ReplicaSet, ReplicaSetStatus
from controlplane.pb.k8s.core_v1_pb2 import Pod, PodTemplateSpec, ReplicationController, ReplicationControllerStatus
from controlplane.pb.k8s.meta_v1_pb2 import LabelSelector

__all__ = [
    "BURST_REPLICAS",
    "PodCountChange",
    "PodOwnership",
    "ReplicaSetStatusPlan",
    "Replicated",
    "claim_pods",
    "decide_scale",
    "decide_status",
    "deletion_cost",
    "deletion_order",
    "deletion_rank",
    "is_active",
    "new_pod",
    "pod_name",
    "pod_of",
    "slow_start_batches",
]

#: Maximum number of pods that one reconcile creates or deletes.
BURST_REPLICAS = 500

#: Annotation with an integer. Pods with a lower value are deleted first. A missing or invalid value counts as 0.
DELETION_COST = "controller.kubernetes.io/pod-deletion-cost"

#: Kinds that keep a number of identical pods. They differ only in the form of their selector.
Replicated = ReplicaSet | ReplicationController

#: A pod name must be a DNS label of at most 63 characters, and the suffix needs 6 of them.
_BASE_NAME_MAX = 57
_PHASE_RANK = {"Pending": 0, "Unknown": 1}


@dataclass(frozen=True, slots=True)
class PodOwnership:
    """The pods that the set owns, the pods to adopt, and the pods to release."""

    owned: tuple[Pod, ...]
    adopt: tuple[Pod, ...]
    release: tuple[Pod, ...]


def claim_pods(rs: Any, pods: Sequence[Pod], *, adopts_finished: bool = False) -> Parts[PodOwnership]:
    """Decide which pods a controlling object of any kind owns, adopts and releases. Yields for each pod, so that other
    tasks can run.

    Orphans that match the selector are adopted, unless the pod or the set is being deleted. Owned pods that no longer
    match are released, and continue to run without a controller. Finished orphans are adopted only with
    ``adopts_finished``. A ReplicaSet releases only active pods.
    """
    matches = compile_selector(selector_of(rs))
    deleting = rs.metadata.HasField("deletionTimestamp")
    may_be_adopted = _stays if adopts_finished else is_active
    owned: list[Pod] = []
    adopt: list[Pod] = []
    release: list[Pod] = []
    for pod in pods:
        yield
        owner = controller_of(pod.metadata)
        fits = matches(pod.metadata.labels)
        if owner is not None and owner.uid == rs.metadata.uid:
            if fits:
                owned.append(pod)
            elif not deleting and (is_active(pod) or not isinstance(rs, Replicated)):
                release.append(pod)
        elif owner is None and fits and not deleting and may_be_adopted(pod):
            adopt.append(pod)
    return PodOwnership(tuple(owned), tuple(adopt), tuple(release))


def _stays(pod: Pod) -> bool:
    return not pod.metadata.HasField("deletionTimestamp")


def is_active(pod: Pod) -> bool:
    """Whether the pod counts as a replica: it is neither finished nor being deleted."""
    return not pod_is_finished(pod) and not pod.metadata.HasField("deletionTimestamp")


@dataclass(frozen=True, slots=True)
class PodCountChange:
    """The number of pods to create, or the pods to delete. Only one of them is set."""

    create: int = 0
    delete: tuple[Pod, ...] = ()


def decide_scale(
    rs: Replicated,
    pods: Sequence[Pod],
    node_serves: Callable[[str], bool],
    ready_for_s: Callable[[Pod], float] = lambda pod: 0.0,
    around: Surroundings = NO_SURROUNDINGS,
) -> Parts[PodCountChange]:
    """Decide how to reach ``spec.replicas`` active pods, with at most BURST_REPLICAS creations or deletions at once.
    Yields for each pod, so that other tasks can run.

    Args:
        rs: the set, which is not being deleted.
        pods: the pods that the set owns.
        node_serves: whether traffic may go to pods of the named node.
        ready_for_s: for how many seconds a pod has been ready.
        around: the other pods and the nodes, for topology spread constraints.
    """
    active = [p for p in pods if is_active(p)]
    missing = rs.spec.replicas - len(active)
    if missing >= 0:
        return PodCountChange(create=min(missing, BURST_REPLICAS))
    surplus = min(-missing, BURST_REPLICAS)
    replaced = ""

    def is_available(pod: Pod) -> bool:
        return pod_is_ready(pod) and ready_for_s(pod) >= rs.spec.minReadySeconds

    if surplus == 1 and (new := next((p for p in active if REPLACES in p.metadata.annotations), None)) is not None:
        replaced = new.metadata.annotations[REPLACES]
        if not is_available(new) and any(p.metadata.name == replaced for p in active):
            return PodCountChange()
    order = yield from deletion_order(active, node_serves, ready_for_s, replaced, is_available)
    cost = partial(deletion_rank, node_serves=node_serves, replaced=replaced, is_available=is_available)
    return PodCountChange(delete=tuple((yield from keep_spread(order, surplus, cost, rs.spec.template, around))))


def deletion_order(
    pods: Sequence[Pod],
    node_serves: Callable[[str], bool],
    ready_for_s: Callable[[Pod], float] = lambda pod: 0.0,
    replaced: str = "",
    is_available: Callable[[Pod], bool] = pod_is_ready,
) -> Parts[list[Pod]]:
    """Sort pods so that the first ones are the cheapest to delete. Yields for each pod, so that other tasks can run.

    The criteria are, in this order: :func:`deletion_rank`, more ready pods left on the same node, ready for a shorter
    time, more restarts, and newer. The name decides between equal pods.
    """
    ready_on = Counter(p.spec.nodeName for p in pods if pod_is_ready(p))
    ranked = []
    for pod in pods:
        yield
        restarts = sum(s.restartCount for s in pod.status.containerStatuses)
        age = ready_for_s(pod), -restarts, -pod.metadata.creationTimestamp.seconds, pod.metadata.name
        ranked.append((deletion_rank(pod, node_serves, replaced, is_available), age, pod))
    crowded = []
    for rank, age, pod in sorted(ranked):
        yield
        crowded.append((rank, -ready_on[pod.spec.nodeName], age, pod))
        ready_on[pod.spec.nodeName] -= pod_is_ready(pod)  # the next pod of this node is deleted after this one
    return [pod for *_, pod in sorted(crowded)]


def deletion_rank(
    pod: Pod, node_serves: Callable[[str], bool], replaced: str = "", is_available: Callable[[Pod], bool] = pod_is_ready
) -> tuple[int, ...]:
    """The criteria that count more than the spread of pods. They are, in this order: not assigned to a node, pending,
    on a node that does not serve, not ready, not available, named ``replaced``, and a lower deletion cost."""
    return (
        bool(pod.spec.nodeName),
        _PHASE_RANK.get(pod.status.phase, 2),
        not pod.spec.nodeName or node_serves(pod.spec.nodeName),
        pod_is_ready(pod),
        is_available(pod),
        pod.metadata.name != replaced,
        deletion_cost(pod.metadata.annotations),
    )


def deletion_cost(annotations: Mapping[str, str]) -> int:
    """The deletion cost in a pod's annotations."""
    try:
        return int(annotations.get(DELETION_COST, "0"))
    except ValueError:
        return 0


def slow_start_batches(count: int) -> list[int]:
    """Split ``count`` into batches of 1, 2, 4, and so on. With growing batches, an exceeded quota or an invalid
    template causes one error instead of ``count`` errors."""
    batches: list[int] = []
    size = 1
    while count > 0:
        batches.append(min(size, count))
        count -= batches[-1]
        size *= 2
    return batches


@dataclass(frozen=True, slots=True)
class ReplicaSetStatusPlan:
    """The status to write, and the seconds until a ready pod reaches ``minReadySeconds`` (None if no pod is waiting for
    that)."""

    status: ReplicaSetStatus | ReplicationControllerStatus
    recheck_s: float | None


def decide_status(
    rs: Replicated,
    pods: Sequence[Pod],
    ready_for_s: Callable[[Pod], float],
    failure: str = "",
    now_s: int = 0,
) -> Parts[ReplicaSetStatusPlan]:
    """Compute the status, with the same counts as in Kubernetes. Yields for each pod, so that other tasks can run.

    Args:
        rs: the set with its current status.
        pods: the pods that the set owns, including terminating ones.
        ready_for_s: for how many seconds a pod has been ready.
        failure: why creating or deleting pods just failed, or empty.
        now_s: the time in seconds since 1970, used as the transition time of a changed condition.
    """
    matches_template = compile_selector(LabelSelector(matchLabels=rs.spec.template.metadata.labels))
    min_ready_s = rs.spec.minReadySeconds
    status: Any = type(rs.status)(observedGeneration=rs.metadata.generation)
    terminating = 0
    recheck_s: float | None = None
    for pod in pods:
        yield
        if pod_is_finished(pod):
            continue
        if pod.metadata.HasField("deletionTimestamp"):
            terminating += 1
            continue
        status.replicas += 1
        if matches_template(pod.metadata.labels):
            status.fullyLabeledReplicas += 1
        if not pod_is_ready(pod):
            continue
        status.readyReplicas += 1
        wait_s = min_ready_s and min_ready_s - ready_for_s(pod)
        if wait_s <= 0:
            status.availableReplicas += 1
        elif recheck_s is None or wait_s < recheck_s:
            recheck_s = wait_s
    if isinstance(status, ReplicaSetStatus):
        status.terminatingReplicas = terminating
    status.conditions.extend(c for c in rs.status.conditions if c.type != "ReplicaFailure")
    before = next((c for c in rs.status.conditions if c.type == "ReplicaFailure"), None)
    if failure and before is not None:
        # Keep the old message, because each failure names another pod. A changed status would enqueue the set again at
        # once and so bypass the back-off.
        status.conditions.append(before)
    elif failure:
        reason = "FailedDelete" if status.replicas > rs.spec.replicas else "FailedCreate"
        status.conditions.add(type="ReplicaFailure", status="True", reason=reason, message=failure)
        status.conditions[-1].lastTransitionTime.seconds = now_s
    return ReplicaSetStatusPlan(status, recheck_s)


def pod_name(rs: Replicated, suffix: str) -> str:
    """The name of a new pod of the set. The suffix has five characters."""
    return f"{rs.metadata.name[:_BASE_NAME_MAX]}-{suffix}"


def new_pod(rs: Replicated, name: str) -> Pod:
    """Create a pod from the template of the set, with this name."""
    return pod_of(rs, rs.spec.template, name)


def pod_of(owner: Any, template: PodTemplateSpec, name: str) -> Pod:
    """Create a pod from a template, with this name and with ``owner`` as its controller."""
    pod = Pod()
    pod.metadata.name = name
    pod.metadata.generateName = f"{owner.metadata.name}-"
    pod.metadata.namespace = owner.metadata.namespace
    pod.metadata.labels.update(template.metadata.labels)
    pod.metadata.annotations.update(template.metadata.annotations)
    pod.metadata.finalizers.extend(template.metadata.finalizers)
    pod.metadata.ownerReferences.append(controller_reference(owner))
    pod.spec.CopyFrom(template.spec)
    return pod
