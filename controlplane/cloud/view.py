"""What one scan of the node groups knows about the cluster, and the plan that it makes. This module does no I/O."""

from __future__ import annotations

import logging
from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from functools import cached_property
from typing import Any, Final

from google.protobuf.message import Message

from controlplane.base.event_loop.cooperative import let_others_run
from controlplane.cloud import node_marks
from controlplane.controllers.cluster_time import Age, ages_at
from controlplane.controllers.ownership import controller_of
from controlplane.kube.encoding.messages import as_message
from controlplane.kube.objects import (
    MIRROR_ANNOTATION,
    SUSPECT_CONDITION,
    SUSPECT_TAINT,
    node_is_suspect,
    pod_is_finished,
    queue_key,
)
from controlplane.kube.pod_mobility import is_lost
from controlplane.kube.storage_tables import StorageTables
from controlplane.pb.k8s.apps_v1_pb2 import DaemonSet, ReplicaSet, StatefulSet
from controlplane.pb.k8s.core_v1_pb2 import Namespace, Node, Pod
from controlplane.pb.k8s.discovery_v1_pb2 import EndpointSlice
from controlplane.pb.k8s.policy_v1_pb2 import PodDisruptionBudget
from controlplane.pb.quarterdeck.v1.api_pb2 import Unstructured
from controlplane.scheduler.preemption import DisruptionBudgets
from controlplane.scheduler.simulation import Simulation, replacement_of

__all__ = [
    "PREFIX",
    "CachedObjects",
    "ClusterView",
    "Notice",
    "ScalingPlan",
    "is_daemon",
    "is_expendable",
    "is_fixed",
    "waits",
]

log = logging.getLogger("quarterdeck.cloud")

#: The prefix of cluster-autoscaler's annotations.
PREFIX: Final = "cluster-autoscaler.kubernetes.io/"
#: Pods of a lower priority cause no growth, and need no other node. This is cluster-autoscaler's default.
_PRIORITY_MIN: Final = -10
#: The room of a terminating pod counts as free if its grace period ends, or has ended, within this time.
_ENDS_SOON_S: Final = 60


@dataclass(frozen=True, slots=True)
class CachedObjects:
    """The content of the caches at one moment."""

    nodes: Mapping[str, Node]
    pods: Sequence[Pod] = ()
    namespaces: Sequence[Namespace] = ()
    replica_sets: Sequence[ReplicaSet] = ()
    stateful_sets: Sequence[Unstructured] = ()
    daemon_sets: Sequence[Unstructured] = ()
    budgets: Sequence[Unstructured] = ()
    slices: Sequence[EndpointSlice] = ()
    storage: StorageTables = field(default_factory=StorageTables)


@dataclass(frozen=True, slots=True)
class Notice:
    """An Event about a state that may last for many scans."""

    regarding: Node | Pod
    reason: str
    message: str


@dataclass(slots=True)
class ScalingPlan:
    """The next actions. Nodes and groups are given by name.

    Attributes:
        grow: the number of new machines of each group.
        helped: the waiting pods for which each group grows.
        mark, unmark: the nodes that have become unneeded, or are needed again.
        close: the nodes whose drain begins.
        cancel: why a closed node is given back.
        fail: the same for a drain that cannot finish. The next attempt must wait.
        remove: the group of each node that is drained.
        is_draining: whether any drain is in progress.
    """

    grow: dict[str, int] = field(default_factory=dict)
    helped: dict[str, list[Pod]] = field(default_factory=dict)
    mark: list[str] = field(default_factory=list)
    unmark: list[str] = field(default_factory=list)
    close: list[str] = field(default_factory=list)
    cancel: dict[str, str] = field(default_factory=dict)
    fail: dict[str, str] = field(default_factory=dict)
    evict: list[Pod] = field(default_factory=list)
    remove: dict[str, str] = field(default_factory=dict)
    notices: list[Notice] = field(default_factory=list)
    is_draining: bool = False


def waits(pod: Pod) -> bool:
    """Whether the scheduler found no node for the pod. Pods with ResourceClaims do not count, because the devices of a
    new machine are unknown."""
    return (
        not pod.spec.nodeName
        and not pod.spec.resourceClaims
        and not pod.metadata.HasField("deletionTimestamp")
        and any(one.type == "PodScheduled" and one.reason == "Unschedulable" for one in pod.status.conditions)
    )


def is_daemon(pod: Pod) -> bool:
    """Whether the pod belongs to a DaemonSet, or says that it acts like such a pod."""
    owner = controller_of(pod.metadata)
    is_owned = owner is not None and owner.kind == "DaemonSet"
    return is_owned or pod.metadata.annotations.get(f"{PREFIX}daemonset-pod") == "true"


def is_fixed(pod: Pod) -> bool:
    """Whether the pod exists only for its node, and so needs no other one."""
    return is_daemon(pod) or MIRROR_ANNOTATION in pod.metadata.annotations


def is_expendable(pod: Pod) -> bool:
    """Whether the pod's priority says that it only uses spare room."""
    return pod.spec.priority < _PRIORITY_MIN


class ClusterView:
    """The cached objects by relation, and a simulation that the steps of one scan change in turn.

    Args:
        now_s: the wall clock.
        evicted: the uids of evicted pods, which the cache may not show as terminating yet.
        age_s: tells the age of a stored timestamp. None: it is the difference to ``now_s``.

    Attributes:
        on_node, of_owner: the unfinished pods by the name of their node, and by the uid of their controller.
        pending: the pods that need a node.
        arrived: the pods that the simulation has placed on each node.
    """

    def __init__(
        self, objects: CachedObjects, now_s: float, evicted: Collection[str] = (), age_s: Age | None = None
    ) -> None:
        self.age_s = age_s or ages_at(now_s)
        self.objects, self.nodes, self.now_s, self._evicted = objects, objects.nodes, now_s, evicted
        self.on_node: defaultdict[str, list[Pod]] = defaultdict(list)
        self.of_owner: defaultdict[str, list[Pod]] = defaultdict(list)
        self.arrived: defaultdict[str, list[Pod]] = defaultdict(list)
        self.pending: list[Pod] = []
        for pod in objects.pods:
            let_others_run()
            if pod_is_finished(pod):
                continue
            if (owner := controller_of(pod.metadata)) is not None:
                self.of_owner[owner.uid].append(pod)
            if pod.spec.nodeName:
                self.on_node[pod.spec.nodeName].append(pod)
            elif not (self.is_leaving(pod) or pod.spec.schedulingGates or is_expendable(pod)):
                self.pending.append(pod)
        self.pending.sort(key=lambda pod: pod.metadata.creationTimestamp.seconds)

    def is_leaving(self, pod: Pod) -> bool:
        """Whether the pod was deleted or evicted."""
        return pod.metadata.HasField("deletionTimestamp") or pod.metadata.uid in self._evicted

    def must_move(self, node_name: str) -> list[Pod]:
        """The pods that need another node if this one goes."""
        pods = self.on_node[node_name]
        return [pod for pod in pods if not (is_fixed(pod) or is_expendable(pod) or self.is_leaving(pod))]

    @cached_property
    def simulation(self) -> Simulation:
        """It is built on first use, because most scans find nothing to do. Nodes that have just missed a heartbeat
        count as serving, because all nodes may do that during an election."""
        nodes = (_trusted(node) if node_is_suspect(node) else node for node in self.nodes.values())
        pods = (pod for pods in list(self.on_node.values()) for pod in pods if self._takes_room(pod))
        return Simulation(nodes, pods, namespaces=self.objects.namespaces, storage=self.objects.storage)

    def _takes_room(self, pod: Pod) -> bool:
        meta = pod.metadata
        ends_soon = abs(meta.deletionTimestamp.seconds - self.now_s) <= _ENDS_SOON_S
        return not (is_expendable(pod) or is_lost(pod) or ends_soon or meta.uid in self._evicted)

    def place(self, pods: Sequence[Pod], *, preempts: bool = False) -> list[Pod]:
        """Place pods in the simulation for the rest of the scan. Returns the pods that fit nowhere."""
        if not pods:
            return []
        placed = self.simulation.place(pods, preempts=preempts).nodes
        self.note_arrivals(pods, placed)
        return [pod for pod in pods if pod.metadata.uid not in placed]

    def note_arrivals(self, pods: Iterable[Pod], nodes: Mapping[str, str]) -> None:
        """Remember the nodes that the simulation has chosen for some of the pods."""
        for pod in pods:
            if pod.metadata.uid in nodes:
                self.arrived[nodes[pod.metadata.uid]].append(pod)

    def vacate(self, name: str) -> str:
        """Close a node in the simulation, and move its pods away. If a pod fits nowhere else, change nothing and
        return the reason.

        The node stays in the simulation, because it still counts for spread constraints while it is drained.
        """
        simulation = self.simulation
        pods = [*map(replacement_of, self.must_move(name)), *(pod for pod in self.arrived[name] if not is_fixed(pod))]
        with simulation.trial() as trial:
            simulation.set_node(node_marks.closed(self.nodes[name], self.now_s))
            for pod in (*self.on_node[name], *self.arrived[name]):
                simulation.remove_pod(pod.metadata.uid)
            outcome = simulation.place(pods, preempts=False)
            for pod in pods:
                chosen = outcome.nodes.get(pod.metadata.uid)
                if chosen is None:
                    return f"pod {queue_key(pod)} fits on no other node: {outcome.failures[pod.metadata.uid]}"
                if chosen == name or simulation.is_down(chosen):
                    return f"the tolerations of pod {queue_key(pod)} let the scheduler choose {chosen}"
            trial.keep()
        del self.arrived[name]
        self.note_arrivals(pods, outcome.nodes)
        return ""

    @cached_property
    def daemon_sets(self) -> list[DaemonSet]:
        """The DaemonSets that would create a pod for a new node."""
        found = _parsed(self.objects.daemon_sets, DaemonSet)
        return [one for one in found if not one.metadata.HasField("deletionTimestamp")]

    @cached_property
    def pod_sets(self) -> dict[str, ReplicaSet | StatefulSet]:
        """The ReplicaSets and StatefulSets by uid."""
        found = (*self.objects.replica_sets, *_parsed(self.objects.stateful_sets, StatefulSet))
        return {one.metadata.uid: one for one in found}

    @cached_property
    def budgets(self) -> DisruptionBudgets:
        found = DisruptionBudgets()
        for budget in _parsed(self.objects.budgets, PodDisruptionBudget):
            found.put(budget)
        return found


def _trusted(node: Node) -> Node:
    changed = node_marks.without_taints(node, (SUSPECT_TAINT[0],))
    for condition in changed.status.conditions:
        if condition.type == SUSPECT_CONDITION:
            condition.status = "False"
    return changed


def _parsed(objects: Iterable[Unstructured], message: type[Message]) -> Iterator[Any]:
    for one in objects:
        let_others_run()
        try:
            yield as_message(one, message)
        except ValueError as error:  # the object's own controller reports this
            log.debug("event=unusable_object kind=%s key=%s reason=%s", one.kind, queue_key(one), error)
