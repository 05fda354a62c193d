"""Decide which pods of a DaemonSet to create and delete, from the set, the nodes and its pods. All functions are pure.

Each pod is created for one node: its node affinity names the node, and the scheduler binds the pod there. A terminating
pod still occupies its node, so its replacement is created only when that pod is gone.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field
from typing import Final

from controlplane.api.rules.apps import template_generation
from controlplane.base.cooperative import Parts
from controlplane.controllers.nodes.nodelifecycle_decide import SUSPECT_TAINT
from controlplane.controllers.workloads.replicaset_decide import pod_of
from controlplane.controllers.workloads.revisions import HASH_LABEL
from controlplane.controllers.workloads.rollout_decide import resolve_count
from controlplane.kube.agent_support import unsupported_in_pod
from controlplane.kube.node_kinds import needs_host_programs, runs_only_images, runs_our_agent
from controlplane.kube.node_selection import selects_node
from controlplane.kube.objects import pod_is_finished, pod_is_ready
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
    """A node that should have a pod, with its pods of the current revision and of older revisions."""

    node: str
    new: Pod | None = None
    old: Pod | None = None
    busy: bool = False  # a pod is terminating


def decide(
    daemon_set: DaemonSet,
    revision: str,
    nodes: Iterable[Node],
    pods: Sequence[Pod],
    *,
    node_is_up: Callable[[str], bool],
    ready_for_s: Callable[[Pod], float],
    now_s: int,
) -> Parts[DaemonStep]:
    """Decide the next step for a DaemonSet that is not being deleted. Yields for each node, so that other tasks can
    run.

    Args:
        revision: the revision of the current template.
        pods: the pods that the DaemonSet owns.
        node_is_up: whether a node sends heartbeats.
        ready_for_s: for how many seconds a pod has been ready.
        now_s: the current time in seconds since 1970.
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
    by_node: dict[str, list[Pod]] = {}
    for pod in pods:
        by_node.setdefault(node_of(pod), []).append(pod)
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
        here = by_node.pop(node.metadata.name, [])
        wanted, may_stay = fits(template, node)
        running = _tidy(step, here, now_s)
        if not wanted:
            status.numberMisscheduled += bool(running)
            if not may_stay:
                step.delete += running
            continue
        place = _place(step, node.metadata.name, running, revision, surges=_surge(daemon_set, 1) > 0)
        place.busy = len(running) < len(here)
        places.append(place)
        _count(status, place, is_available, node_is_up)
    for strays in by_node.values():  # pods of removed nodes
        step.delete += [pod for pod in strays if not pod.metadata.HasField("deletionTimestamp")]
    status.numberUnavailable = status.desiredNumberScheduled - status.numberAvailable
    _roll(daemon_set, step, places, is_available)
    return step


def _tidy(step: DaemonStep, pods: Sequence[Pod], now_s: int) -> list[Pod]:
    """The active pods of a node. Finished pods are deleted after a short delay."""
    running: list[Pod] = []
    for pod in pods:
        if pod.metadata.HasField("deletionTimestamp"):
            continue
        if not pod_is_finished(pod):
            running.append(pod)
        elif (left_s := pod.metadata.creationTimestamp.seconds + _FAILED_AGE_S - now_s) > 0:
            step.again_in(min(left_s, _FAILED_AGE_S))
        else:
            step.delete.append(pod)
    return running


def _place(step: DaemonStep, node: str, running: list[Pod], revision: str, *, surges: bool) -> _Place:
    """Keep the oldest pod of each revision. An old pod may stay beside a new one only if the update strategy allows a
    surge."""
    place = _Place(node)
    for pod in sorted(running, key=lambda p: (p.metadata.creationTimestamp.seconds, p.metadata.name)):
        name = "new" if pod.metadata.labels.get(HASH_LABEL) == revision else "old"
        if getattr(place, name) is None:
            setattr(place, name, pod)
        else:
            step.delete.append(pod)
    if place.new is not None and place.old is not None and not surges:
        step.delete.append(place.old)
        place.old = None
    return place


def _count(
    status: DaemonSetStatus,
    place: _Place,
    is_available: Callable[[Pod | None], bool],
    node_is_up: Callable[[str], bool],
) -> None:
    pods = [pod for pod in (place.new, place.old) if pod is not None]
    status.desiredNumberScheduled += 1
    status.currentNumberScheduled += bool(pods)
    status.numberReady += any(pod_is_ready(pod) and node_is_up(place.node) for pod in pods)
    status.numberAvailable += any(is_available(pod) for pod in pods)
    status.updatedNumberScheduled += place.new is not None


def _surge(daemon_set: DaemonSet, total: int) -> int:
    strategy = daemon_set.spec.updateStrategy
    return resolve_count(strategy.rollingUpdate.maxSurge, total, round_up=True) if strategy.type != "OnDelete" else 0


def _roll(
    daemon_set: DaemonSet, step: DaemonStep, places: Sequence[_Place], is_available: Callable[[Pod | None], bool]
) -> None:
    """Create missing pods, and replace old pods as far as the update strategy allows. Old pods that are unavailable are
    replaced at once."""
    for place in places:
        if place.new is None and place.old is None and not place.busy:
            step.create.append(place.node)
    strategy = daemon_set.spec.updateStrategy
    if strategy.type == "OnDelete":
        return
    total = len(places)
    surge = _surge(daemon_set, total)
    old = [place for place in places if place.old is not None]
    if surge:
        step.delete += [place.old for place in old if place.old is not None and is_available(place.new)]
        waiting = [place for place in old if place.new is None and not place.busy]
        useless = [place for place in waiting if not is_available(place.old)]
        under_way = sum(1 for place in old if place.new is not None and not is_available(place.new))
        others = [place for place in waiting if is_available(place.old)]
        step.create += [place.node for place in (*useless, *others[: max(0, surge - under_way)])]
        return
    allowed = resolve_count(strategy.rollingUpdate.maxUnavailable, total, round_up=True)
    useful = [place for place in old if is_available(place.old)]
    unavailable = total - sum(1 for place in places if is_available(place.new) or is_available(place.old))
    step.delete += [place.old for place in old if place.old is not None and not is_available(place.old)]
    step.delete += [place.old for place in useful[: max(0, allowed - unavailable)] if place.old is not None]
