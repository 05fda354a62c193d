"""Choose the pods of a Deployment to move, and their new nodes. The module has no side effects.

A pod moves only to a node that has at least two pods of its ReplicaSet fewer than its own node. So each move lowers the
sum of the squares of these numbers, and every plan ends.

The scheduler's rules must allow the new pod on that node twice: beside the old pod, and after the old pod has gone. The
soft preferences of the pod must rate the new node at least as high as the old one.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Final

from controlplane.controllers.ownership import controller_of, is_a
from controlplane.controllers.workloads.deployment_decide import TEMPLATE_HASH_LABEL
from controlplane.controllers.workloads.replicaset_decide import deletion_cost, is_active
from controlplane.controllers.workloads.rollout_decide import bounds_of
from controlplane.kube.labels import compile_selector
from controlplane.kube.objects import pod_is_ready
from controlplane.kube.pod_mobility import is_interchangeable, persistent_volume_of
from controlplane.pb.k8s.apps_v1_pb2 import Deployment, ReplicaSet
from controlplane.pb.k8s.core_v1_pb2 import Namespace, Node, Pod
from controlplane.pb.k8s.policy_v1_pb2 import PodDisruptionBudget
from controlplane.scheduler.nodesets import rows_of
from controlplane.scheduler.plan import Candidate, PodClass, Strategy
from controlplane.scheduler.plugins import node_state
from controlplane.scheduler.scheduler import DEFAULT_SCHEDULER
from controlplane.scheduler.snapshot import PodFacts, Snapshot
from controlplane.scheduler.table import NodeTable

__all__ = ["Blocked", "Move", "Workload", "concentrated", "plan_moves", "snapshot_of"]

#: The annotation by which a pod tells the cluster autoscaler, and this module, to leave it alone.
_SAFE_TO_EVICT: Final = "cluster-autoscaler.kubernetes.io/safe-to-evict"
#: How many of the most crowded nodes are examined for one move.
_SOURCES_MAX: Final = 20


@dataclass(frozen=True, slots=True)
class Workload:
    """A Deployment with its ReplicaSets, the pods of ``replica_set``, and the budgets of its namespace."""

    deployment: Deployment
    replica_set: ReplicaSet
    other_sets: Sequence[ReplicaSet]
    pods: Sequence[Pod]
    budgets: Sequence[PodDisruptionBudget]

    @property
    def why_not_now(self) -> str:
        """Why the Deployment may not get an additional pod, or an empty string."""
        deployment, bounds = self.deployment, bounds_of(self.deployment.spec)
        if deployment.metadata.HasField("deletionTimestamp") or self.replica_set.metadata.HasField("deletionTimestamp"):
            return "it is being deleted"
        if not bounds.max_surge:
            return "its strategy allows no additional pod; use RollingUpdate with a maxSurge above 0"
        if deployment.spec.paused:
            return "it is paused"
        is_seen = deployment.status.observedGeneration >= deployment.metadata.generation
        if not is_seen or any(one.spec.replicas for one in self.other_sets):
            return "a rollout is in progress"
        return "" if self.replica_set.spec.replicas == bounds.desired else "it is being scaled"


@dataclass(frozen=True, slots=True)
class Move:
    """Replace ``pod`` by a new pod on ``node``."""

    pod: Pod
    node: str


@dataclass(frozen=True, slots=True)
class Blocked:
    """The pods are not spread evenly, but none of them can move."""

    reason: str


def snapshot_of(nodes: Iterable[Node], pods: Iterable[Pod], namespaces: Iterable[Namespace] = ()) -> Snapshot:
    """The scheduler's view of these objects."""
    table = NodeTable()
    for namespace in namespaces:
        table.set_namespace(namespace.metadata.name, dict(namespace.metadata.labels))
    for node in nodes:
        table.set_node(node)
    for pod in pods:
        table.set_pod(pod)
    return table.snapshot()


def plan_moves(
    workload: Workload, snapshot: Snapshot, *, deletes_empty_dirs: bool = False, avoided: Collection[str] = ()
) -> Iterator[Move | Blocked]:
    """Yield the moves that spread the pods, in their order, and an obstacle if they stay uneven. The snapshot shows a
    move when the next one is requested. No pod moves to the ``avoided`` nodes."""
    active = [pod for pod in workload.pods if is_active(pod)]
    serving, open_nodes = node_state.serving(snapshot), _open_nodes(snapshot, avoided)
    on_row: defaultdict[int, list[Pod]] = defaultdict(list)
    for pod in sorted(active, key=lambda one: (deletion_cost(one.metadata.annotations), one.metadata.name)):
        if pod_is_ready(pod) and (row := snapshot.rows.get(pod.spec.nodeName)) is not None and serving >> row & 1:
            on_row[row].append(pod)
    counts = Counter({row: len(pods) for row, pods in on_row.items()})
    wanted, why_not = workload.replica_set.spec.replicas, workload.why_not_now
    if not why_not and not counts.total() == len(active) == wanted:
        why_not = f"it wants {wanted} pods, and {counts.total()} of its {len(active)} pods are ready"
    while sources := _crowded(counts, open_nodes, snapshot):
        if why_not:
            yield Blocked(why_not)
            return
        reasons: list[str] = []
        for source, emptier in sources:
            pod_or_why = _choose_pod(workload, on_row[source], deletes_empty_dirs=deletes_empty_dirs)
            target = pod_or_why if isinstance(pod_or_why, str) else _choose_node(pod_or_why, emptier, counts, snapshot)
            if isinstance(pod_or_why, Pod) and isinstance(target, int):
                yield Move(pod_or_why, snapshot.names[target])
                facts = PodFacts.of(pod_or_why)
                snapshot.remove(facts, source)
                snapshot.place(facts, target)
                on_row[source].remove(pod_or_why)
                counts.update({source: -1, target: 1})
                break
            reasons.append(str(target))
        else:
            yield Blocked(reasons[0])
            return


def concentrated(nodes: Sequence[Node], pods: Sequence[Pod]) -> Iterator[tuple[str, str, int]]:
    """Yield the Deployments that have several ready pods, all on one node, although another node could take one. Each
    is given as ``namespace/name``, the node, and the number of pods."""
    by_deployment: defaultdict[str, list[Pod]] = defaultdict(list)
    for pod in pods:
        owner, suffix = controller_of(pod.metadata), pod.metadata.labels.get(TEMPLATE_HASH_LABEL)
        if suffix and owner is not None and is_a(owner, ReplicaSet) and is_active(pod) and pod_is_ready(pod):
            by_deployment[f"{pod.metadata.namespace}/{owner.name.removesuffix(f'-{suffix}')}"].append(pod)
    snapshot = None
    for key, ready in sorted(by_deployment.items()):
        first = ready[0]
        if len(ready) < 2 or any(pod.spec.nodeName != first.spec.nodeName for pod in ready):
            continue
        snapshot = snapshot or snapshot_of(nodes, pods)
        row = snapshot.rows.get(first.spec.nodeName)
        if row is not None and is_interchangeable(first):
            others = _open_nodes(snapshot, (first.spec.nodeName,))
            if isinstance(_choose_node(first, others, {}, snapshot), int):
                yield key, first.spec.nodeName, len(ready)


def _open_nodes(snapshot: Snapshot, avoided: Collection[str]) -> int:
    """The nodes that are ready and not cordoned, even if a pod tolerates others."""
    nodes = node_state.serving(snapshot) & node_state.usable(snapshot)
    return nodes & ~sum(1 << snapshot.rows[name] for name in avoided if name in snapshot.rows)


def _crowded(counts: Mapping[int, int], open_nodes: int, snapshot: Snapshot) -> list[tuple[int, int]]:
    """The rows that should lose a pod, the fullest first, each with the nodes that have at least two pods fewer."""
    found = []
    for row in sorted(counts, key=lambda one: (-counts[one], snapshot.names[one]))[:_SOURCES_MAX]:
        emptier = open_nodes & ~sum(1 << other for other, count in counts.items() if count > counts[row] - 2)
        if counts[row] >= 2 and emptier:
            found.append((row, emptier))
    return found


def _choose_pod(workload: Workload, pods: Sequence[Pod], *, deletes_empty_dirs: bool) -> Pod | str:
    """The first pod that may move, or why the first one may not."""
    first = ""
    for pod in pods:
        if not (why := _why_stays(workload, pod, deletes_empty_dirs=deletes_empty_dirs)):
            return pod
        first = first or f"pod {pod.metadata.name} {why}"
    return first or "the remaining pods have just moved"


def _why_stays(workload: Workload, pod: Pod, *, deletes_empty_dirs: bool) -> str:
    template = workload.replica_set.spec.template
    if volume := persistent_volume_of(pod):
        return f"keeps data in the volume {volume}"
    if not deletes_empty_dirs and any(one.volumeSource.HasField("emptyDir") for one in pod.spec.volumes):
        return "has an emptyDir volume; use --delete-emptydir-data to delete its data"
    if pod.metadata.annotations.get(_SAFE_TO_EVICT) == "false":
        return f"has the annotation {_SAFE_TO_EVICT}=false"
    if template.spec.nodeName:
        return "is tied to its node by nodeName"
    if (pod.spec.schedulerName or DEFAULT_SCHEDULER) != DEFAULT_SCHEDULER:
        return f"belongs to the scheduler {pod.spec.schedulerName}"
    for budget in workload.budgets:
        selects, status = compile_selector(budget.spec.selector), budget.status
        if budget.spec.HasField("selector") and selects(pod.metadata.labels):
            healthy_afterwards = status.currentHealthy - 1 + selects(template.metadata.labels)
            if healthy_afterwards < status.desiredHealthy or status.observedGeneration < budget.metadata.generation:
                return f"is needed by the PodDisruptionBudget {budget.metadata.name}"
    return ""


def _choose_node(pod: Pod, nodes: int, counts: Mapping[int, int], snapshot: Snapshot) -> int | str:
    """The row of the best of these nodes for a pod's replacement, or why there is none."""
    unbound = Pod(metadata=pod.metadata, spec=pod.spec)
    unbound.spec.ClearField("nodeName")
    unbound.metadata.ClearField("annotations")
    candidate, source = Candidate.of(unbound), snapshot.rows[pod.spec.nodeName]
    fitting, reasons = PodClass(snapshot, candidate, Strategy.LEAST_ALLOCATED).check(nodes)
    if fitting:
        afterwards = snapshot.copy()
        afterwards.remove(PodFacts.of(pod), source)
        rules = PodClass(afterwards, candidate, Strategy.LEAST_ALLOCATED)
        fitting, reasons = rules.check(fitting)
    if not fitting:
        return f"no emptier node fits: {', '.join(sorted(f'{count} {why}' for why, count in reasons.items()))}"
    tiers = rules.preferences()
    present = next(score for score, there in tiers.items() if there >> source & 1)
    choices = [
        (counts.get(row, 0), -score, snapshot.load[row], snapshot.names[row], row)
        for score, there in tiers.items()
        if score >= present
        for row in rows_of(there & fitting)
    ]
    if not choices:
        return f"soft affinities, spread constraints or taints prefer {pod.spec.nodeName}"
    return min(choices)[-1]
