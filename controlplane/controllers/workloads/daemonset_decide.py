"""Decide which pods of a DaemonSet to create and delete, from the set, the nodes and its pods. All functions are pure.

Each pod is created for one node: its node affinity names the node, and the scheduler binds the pod there. A terminating
pod still occupies its node, so its replacement is created only when that pod is gone, unless the set allows a surge.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field
from typing import Final

from controlplane.api.rules.apps import template_generation
from controlplane.base.event_loop.cooperative import Parts
from controlplane.controllers.cluster_time import Age
from controlplane.controllers.nodes.nodelifecycle_decide import SUSPECT_TAINT
from controlplane.controllers.workloads.replicaset_decide import pod_of
from controlplane.controllers.workloads.revisions import HASH_LABEL
from controlplane.controllers.workloads.rollout_decide import resolve_count
from controlplane.kube.agent_support import unsupported_in_pod
from controlplane.kube.node_kinds import needs_host_programs, runs_only_images, runs_our_agent
from controlplane.kube.node_selection import selects_node
from controlplane.kube.objects import pod_is_finished, pod_is_ready
from controlplane.kube.protections import demands_of, refusal_on
from controlplane.kube.tolerations import tolerates
from controlplane.pb.k8s.apps_v1_pb2 import DaemonSet, DaemonSetStatus
from controlplane.pb.k8s.core_v1_pb2 import Node, Pod, PodSpec

__all__ = ["DaemonStep", "decide", "fits", "new_pod", "node_of"]

_NAME_FIELD: Final = "metadata.name"
#: Minimum age of a failed pod before it is replaced, so that a pod that always fails costs little.
_FAILED_AGE_S: Final = 10
_NAME_MAX: Final = 57

#: Taints that every pod of a DaemonSet tolerates: those of Kubernetes, and our taint for a node
#: that has just missed heartbeats.
_TOLERATED: Final[tuple[tuple[str, str], ...]] = (
    ("node.kubernetes.io/not-ready", "NoExecute"),
    ("node.kubernetes.io/unreachable", "NoExecute"),
    ("node.kubernetes.io/disk-pressure", "NoSchedule"),
    ("node.kubernetes.io/memory-pressure", "NoSchedule"),
    ("node.kubernetes.io/pid-pressure", "NoSchedule"),
    ("node.kubernetes.io/unschedulable", "NoSchedule"),
    SUSPECT_TAINT,
)


# -- node eligibility ------------------------------------------------------------------------------------------------


def new_pod(daemon_set: DaemonSet, node: str, revision: str, suffix: str) -> Pod:
    """The pod of the DaemonSet for a node."""
    pod = pod_of(daemon_set, daemon_set.spec.template, f"{daemon_set.metadata.name[:_NAME_MAX]}-{suffix}")
    pod.metadata.labels[HASH_LABEL] = revision
    pod.metadata.labels["pod-template-generation"] = str(template_generation(daemon_set))
    terms = pod.spec.affinity.nodeAffinity.requiredDuringSchedulingIgnoredDuringExecution.nodeSelectorTerms
    if not terms:
        terms.add()
    for term in terms:
        del term.matchFields[:]
        term.matchFields.add(key=_NAME_FIELD, operator="In", values=[node])
    _tolerate(pod.spec)
    return pod


def _tolerate(spec: PodSpec) -> None:
    wanted = _TOLERATED
    if spec.hostNetwork:
        wanted = (*wanted, ("node.kubernetes.io/network-unavailable", "NoSchedule"))
    there = {(t.key, t.effect) for t in spec.tolerations if t.operator == "Exists"}
    for key, effect in wanted:
        if (key, effect) not in there:
            spec.tolerations.add(key=key, operator="Exists", effect=effect)


def node_of(pod: Pod) -> str:
    """The node that a pod is bound to or was created for."""
    if pod.spec.nodeName:
        return pod.spec.nodeName
    affinity = pod.spec.affinity.nodeAffinity.requiredDuringSchedulingIgnoredDuringExecution
    for term in affinity.nodeSelectorTerms:
        for requirement in term.matchFields:
            if requirement.key == _NAME_FIELD and requirement.values:
                return requirement.values[0]
    return ""


def fits(spec: PodSpec, node: Node) -> tuple[bool, bool]:
    """Whether a pod with this spec should run on the node, and whether an existing pod may stay there."""
    if spec.nodeName not in ("", node.metadata.name) or not selects_node(spec, node):
        return False, False
    if (runs_only_images(node) and needs_host_programs(spec)) or (runs_our_agent(node) and unsupported_in_pod(spec)):
        return False, False
    refused = [t.effect for t in node.spec.taints if not tolerates(spec.tolerations, (t.key, t.value, t.effect))]
    return not {"NoSchedule", "NoExecute"} & set(refused), "NoExecute" not in refused


# -- decisions -------------------------------------------------------------------------------------------------------


@dataclass(slots=True)
class DaemonStep:
    """The next actions for a DaemonSet: nodes that need a pod, pods to delete, the new status, and the delay until the
    next reconcile if nothing changes."""

    status: DaemonSetStatus
    create: list[str] = field(default_factory=list)
    delete: list[Pod] = field(default_factory=list)
    recheck_s: float | None = None

    def again_in(self, seconds: float) -> None:
        """Reconcile again after at most this many seconds."""
        self.recheck_s = seconds if self.recheck_s is None else min(self.recheck_s, seconds)


@dataclass(slots=True)
class _Place:
    """A node that should have a pod or has one, with its pods of the current revision and of older revisions."""

    node: str
    is_wanted: bool
    new: Pod | None = None
    old: Pod | None = None
    #: A finished pod delays the next one.
    has_finished: bool = False


def decide(
    daemon_set: DaemonSet,
    revision: str,
    nodes: Iterable[Node],
    pods: Sequence[Pod],
    *,
    node_is_up: Callable[[str], bool],
    ready_for_s: Callable[[Pod], float],
    age_s: Age,
) -> Parts[DaemonStep]:
    """Decide the next step for a DaemonSet that is not being deleted. Yields for each node, so that other tasks can
    run.

    Args:
        revision: the revision of the current template.
        pods: the pods that the DaemonSet owns.
        node_is_up: whether a node sends heartbeats.
        ready_for_s: for how many seconds a pod has been ready.
        age_s: tells the age of a stored timestamp.
    """
    status = DaemonSetStatus(
        observedGeneration=daemon_set.metadata.generation,
        desiredNumberScheduled=0,
        currentNumberScheduled=0,
        numberMisscheduled=0,
        numberReady=0,
        collisionCount=daemon_set.status.collisionCount or None,
        conditions=daemon_set.status.conditions,
    )
    step = DaemonStep(status)
    template = PodSpec()
    template.CopyFrom(daemon_set.spec.template.spec)
    _tolerate(template)
    demands = list(demands_of(daemon_set.spec.template.metadata.annotations, template))
    by_node: dict[str, list[Pod]] = {}
    for pod in pods:
        if not (pod_is_finished(pod) and pod.metadata.HasField("deletionTimestamp")):
            by_node.setdefault(node_of(pod), []).append(pod)
    surges = _surge(daemon_set, 1) > 0
    places: list[_Place] = []

    known: dict[str, bool] = {}

    def is_available(pod: Pod | None) -> bool:
        if pod is None:
            return False
        found = known.get(pod.metadata.name)
        if found is None:
            found = known[pod.metadata.name] = look(pod)
        return found

    def look(pod: Pod) -> bool:
        if not pod_is_ready(pod) or not node_is_up(node_of(pod)):
            return False
        missing_s = daemon_set.spec.minReadySeconds - ready_for_s(pod)
        if daemon_set.spec.minReadySeconds and missing_s > 0:
            step.again_in(missing_s)
            return False
        return True

    for node in sorted(nodes, key=lambda one: one.metadata.name):
        yield
        here = sorted(by_node.pop(node.metadata.name, []), key=lambda pod: _seniority(pod, revision))
        wanted, may_stay = fits(template, node)
        running = _tidy(step, here, age_s)
        # A node that would refuse a new pod keeps its old one, and the rollout stays incomplete.
        refuses = wanted and bool(refusal_on(node, demands))
        if refuses:
            wanted = bool(running)
        status.desiredNumberScheduled += wanted
        status.numberMisscheduled += bool(here) and not wanted
        if wanted and here:
            # Only the oldest pod counts, so a node is not updated while an old pod makes it available.
            status.currentNumberScheduled += 1
            status.numberReady += pod_is_ready(here[0]) and node_is_up(node.metadata.name)
            status.numberAvailable += is_available(here[0])
            status.updatedNumberScheduled += _is_updated(here[0], revision)
        if not may_stay:
            step.delete += running
            running = []
        if (wanted or here) and not refuses:
            places.append(place := _Place(node.metadata.name, wanted, has_finished=any(map(pod_is_finished, here))))
            step.delete += _assign(place, running, revision, surges=surges)
            if wanted and not (running or place.has_finished or (here and not surges)):
                step.create.append(place.node)
    for strays in by_node.values():  # pods of removed nodes
        step.delete += [pod for pod in strays if not pod.metadata.HasField("deletionTimestamp")]
    status.numberUnavailable = status.desiredNumberScheduled - status.numberAvailable
    strategy, total = daemon_set.spec.updateStrategy, status.desiredNumberScheduled
    if surge := _surge(daemon_set, total):
        _roll_with_surge(step, places, surge, is_available)
    elif strategy.type != "OnDelete":
        _roll(step, places, resolve_count(strategy.rollingUpdate.maxUnavailable, total, round_up=True), is_available)
    return step


def _tidy(step: DaemonStep, pods: Sequence[Pod], age_s: Age) -> list[Pod]:
    """The active pods of a node. Finished pods are deleted after a short delay."""
    running: list[Pod] = []
    for pod in pods:
        if pod.metadata.HasField("deletionTimestamp"):
            continue
        if not pod_is_finished(pod):
            running.append(pod)
        elif (left_s := _FAILED_AGE_S - age_s(pod.metadata.creationTimestamp.seconds)) > 0:
            step.again_in(left_s)
        else:
            step.delete.append(pod)
    return running


def _is_updated(pod: Pod, revision: str) -> bool:
    return pod.metadata.labels.get(HASH_LABEL) == revision


def _seniority(pod: Pod, revision: str) -> tuple[bool, int, bool, str]:
    """Sort bound pods first, and then older ones. Times have only seconds, so an old revision counts as older."""
    return not pod.spec.nodeName, pod.metadata.creationTimestamp.seconds, _is_updated(pod, revision), pod.metadata.name


def _assign(place: _Place, running: list[Pod], revision: str, *, surges: bool) -> list[Pod]:
    """Keep the first pod or, with a surge, the first old one and the first new one. Return the other pods."""
    for pod in reversed(running if surges else running[:1]):
        setattr(place, "new" if _is_updated(pod, revision) else "old", pod)
    return [pod for pod in running if pod is not place.new and pod is not place.old]


def _surge(daemon_set: DaemonSet, total: int) -> int:
    strategy = daemon_set.spec.updateStrategy
    return resolve_count(strategy.rollingUpdate.maxSurge, total, round_up=True) if strategy.type != "OnDelete" else 0


def _roll(step: DaemonStep, places: Sequence[_Place], allowed: int, is_available: Callable[[Pod | None], bool]) -> None:
    """Delete the unavailable old pods, and others until ``allowed`` nodes are unavailable."""
    old = [place.old for place in places if place.old is not None]
    unavailable = sum(not is_available(place.new or place.old) for place in places)
    step.delete += [pod for pod in old if not is_available(pod)]
    step.delete += list(filter(is_available, old))[: max(0, allowed - unavailable)]


def _roll_with_surge(
    step: DaemonStep, places: Sequence[_Place], surge: int, is_available: Callable[[Pod | None], bool]
) -> None:
    """Start new pods beside old ones on ``surge`` nodes, and wherever the old pod is unavailable. An available pod
    that gets no successor is deleted only if enough others are available."""
    waiting: list[str] = []
    unwanted: list[Pod] = []
    for place in places:
        if place.old is None:
            continue
        if place.new is not None and (is_available(place.new) or not pod_is_ready(place.old)):
            step.delete.append(place.old)
        elif place.new is not None or place.has_finished:
            surge -= 1
        elif place.is_wanted:
            (waiting if is_available(place.old) else step.create).append(place.node)
        else:
            (unwanted if is_available(place.old) else step.delete).append(place.old)
    spare = sum(is_available(place.old or place.new) for place in places) - step.status.desiredNumberScheduled
    step.create += waiting[: max(0, surge)]
    step.delete += unwanted[: max(0, spare)]
