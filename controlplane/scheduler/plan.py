"""Choose a node for each pending pod. All functions are pure: they compute placements and reasons from a snapshot and
pods.

Pods are placed one after the other in the given order. Each pod gets the best node that the pods before it have left.
Pods that all rules treat alike form a *class*. The nodes that fit a class are computed once, and after a placement only
the changed node is checked again. Constraints between pods (topology spread and pod affinity) are evaluated again for
every pod.

The score of a node is the weighted sum of its scores for each preference. The last preference is the load: the emptiest
or the fullest node. Nodes with equal scores for all other preferences form a *tier*, and only the nodes with the best
load in a good tier are examined.

The given ``Rand`` decides between equal nodes, so equal inputs give equal plans.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from enum import Enum

from controlplane.base.rand import Rand
from controlplane.base.work_marks import WorkMarks
from controlplane.kube.agent_support import unsupported_in_pod
from controlplane.kube.node_kinds import needs_host_programs
from controlplane.kube.objects import queue_key
from controlplane.pb.k8s.core_v1_pb2 import NodeSelectorTerm, Pod
from controlplane.scheduler import filters
from controlplane.scheduler.nodesets import draw, levels, points, rows_of
from controlplane.scheduler.resources import PODS
from controlplane.scheduler.table import FULL, Loads, PodFacts, Snapshot, load_of
from controlplane.scheduler.topology import Relations, SpreadNodes

__all__ = ["Candidate", "Failure", "Placement", "PodClass", "SchedulingPlan", "Strategy", "message_of", "plan"]

# Weights of the preferences. The weight of the load is 1.
_WEIGHT_SPREAD = 2
_WEIGHT_AFFINITY = 2
_WEIGHT_TAINTS = 3
_WEIGHT_RELATIONS = 2
#: Larger than all other weights together.
_WEIGHT_SERVING = 1000

_FEW_NODES = 100

UNSCHEDULABLE = "node(s) were unschedulable"
NOT_SERVING = "node(s) were not ready"
NODE_NAME = "node(s) didn't match the requested node name"
ONLY_IMAGES = "node(s) cannot run `image: host`"
OUR_AGENT = "node(s) run Quarterdeck's agent, which does not support"
NODE_AFFINITY = "node(s) didn't match Pod's node affinity/selector"
VOLUME_AFFINITY = "node(s) didn't match PersistentVolume's node affinity"
NODE_PORTS = "node(s) didn't have free ports for the requested pod ports"
TOO_MANY_PODS = "Too many pods"

_NEVER = " preemption: not eligible due to preemptionPolicy=Never."


class Strategy(Enum):
    """Which nodes are preferred: the emptiest, to spread load, or the fullest, so that other nodes can be removed."""

    LEAST_ALLOCATED = "LeastAllocated"
    MOST_ALLOCATED = "MostAllocated"


@dataclass(frozen=True, slots=True)
class Candidate:
    """A pod to place, with the data that is computed from it once. ``class_key`` is equal for pods that all rules in
    this module treat alike.

    Attributes:
        unsupported: the field of the pod or of its volumes that our agents cannot run; empty if there is none.
        volume_terms: the nodes that the pod's claims allow. A node must match one term of each list.
    """

    pod: Pod
    facts: PodFacts
    class_key: tuple[object, ...]
    unsupported: str = ""
    volume_terms: Sequence[Sequence[NodeSelectorTerm]] = ()

    @staticmethod
    def of(pod: Pod) -> Candidate:
        """Compute the data of a pod."""
        facts = PodFacts.of(pod)
        spec = pod.spec
        unsupported = unsupported_in_pod(spec)
        class_key = (
            facts.group,
            tuple(sorted(facts.requests.items())),
            facts.scoring_cpu,
            facts.scoring_memory,
            facts.host_ports,
            spec.nodeName,
            needs_host_programs(spec),
            unsupported,
            tuple(sorted(spec.nodeSelector.items())),
            spec.affinity.SerializeToString(deterministic=True),
            tuple(t.SerializeToString(deterministic=True) for t in spec.tolerations),
            tuple(c.SerializeToString(deterministic=True) for c in spec.topologySpreadConstraints),
        )
        return Candidate(pod, facts, class_key, unsupported)

    def with_claims(self, volume_terms: Sequence[Sequence[NodeSelectorTerm]], unsupported: str) -> Candidate:
        """Add the constraints of the pod's claims."""
        terms_key = tuple(tuple(t.SerializeToString(deterministic=True) for t in terms) for terms in volume_terms)
        class_key = (*self.class_key, terms_key, unsupported)
        return Candidate(self.pod, self.facts, class_key, self.unsupported or unsupported, volume_terms)

    @property
    def related(self) -> bool:
        """Whether changes of other pods can make room for this pod in ways other than freeing resources."""
        spec = self.pod.spec
        affinity = spec.affinity
        return (
            bool(spec.topologySpreadConstraints)
            or affinity.HasField("podAffinity")
            or affinity.HasField("podAntiAffinity")
        )


@dataclass(frozen=True, slots=True)
class Placement:
    """The node that was chosen for a pod."""

    candidate: Candidate
    node_name: str


@dataclass(frozen=True, slots=True)
class Failure:
    """A pod that fits no node, with the number of nodes for each reason. A node may count under several resources."""

    candidate: Candidate
    node_count: int
    reasons: Mapping[str, int]

    @property
    def message(self) -> str:
        never = self.candidate.pod.spec.preemptionPolicy == "Never"
        return message_of(self.node_count, self.reasons) + (_NEVER if never else "")


@dataclass(frozen=True, slots=True)
class SchedulingPlan:
    """The placements to bind and the failures to report, each in the order of the pods."""

    placements: tuple[Placement, ...]
    failures: tuple[Failure, ...]


def mark_of(candidate: Candidate) -> str:
    """The name by which :class:`WorkMarks` identifies a pending pod."""
    return f"scheduler|{queue_key(candidate.pod)}"


def message_of(node_count: int, reasons: Mapping[str, int]) -> str:
    """The message that Kubernetes uses: ``0/3 nodes are available: 1 Insufficient cpu, 2 node(s) were
    unschedulable.``"""
    if node_count == 0:
        return "no nodes available to schedule pods"
    parts = sorted(f"{count} {reason}" for reason, count in reasons.items() if count)
    return f"0/{node_count} nodes are available: {', '.join(parts)}."


def plan(
    snapshot: Snapshot,
    candidates: Sequence[Candidate],
    rand: Rand,
    strategy: Strategy = Strategy.LEAST_ALLOCATED,
    nominated: Mapping[str, tuple[PodFacts, str]] | None = None,
    marks: WorkMarks | None = None,
) -> SchedulingPlan:
    """Place the pods in order. This modifies the snapshot, so each plan needs a new one.

    ``nominated`` has pending pods by uid, with the nodes where other pods are evicted for them. The room on such a node
    is reserved for the nominated pod and for pods of higher priority. So nominated pods are placed before other pods of
    the same priority, and on their node if they fit there. ``marks`` records which pod is being placed.
    """
    marks = marks or WorkMarks()
    if nominated:
        candidates = sorted(candidates, key=lambda one: (-one.facts.priority, one.facts.uid not in nominated))
    classes: dict[tuple[object, ...], PodClass] = {}
    changed: list[int] = []
    room = _KeptRoom(snapshot, changed, nominated or {}, candidates)
    placements: list[Placement] = []
    failures: list[Failure] = []
    for candidate in candidates:
        marks.set(mark_of(candidate))
        room.keep_from(candidate)
        own = room.give_to(candidate)
        pod_class = classes.get(candidate.class_key)
        if pod_class is None:
            pod_class = classes[candidate.class_key] = PodClass(snapshot, candidate, strategy)
        row = own if own is not None and pod_class.fits(own) else pod_class.best_row(changed, rand)
        if row is None:
            failures.append(Failure(candidate, snapshot.node_count, pod_class.reasons()))
            if own is not None:
                room.keep(candidate.facts, own)
            continue
        snapshot.place(candidate.facts, row)
        changed.append(row)
        placements.append(Placement(candidate, snapshot.names[row]))
        if own not in (None, row):
            classes.clear()  # cached classes exclude nodes that became full, but this node has room again
    marks.clear()
    return SchedulingPlan(tuple(placements), tuple(failures))


class _KeptRoom:
    """Reserve room for pods that wait for evictions, by counting them as placed."""

    def __init__(
        self,
        snapshot: Snapshot,
        changed: list[int],
        nominated: Mapping[str, tuple[PodFacts, str]],
        candidates: Iterable[Candidate],
    ) -> None:
        self._snapshot = snapshot
        self._changed = changed
        # Use the facts of the planned pods, even if a label has changed since. A class caches groups, so the groups of
        # a pod must not change during a plan.
        planned = {one.facts.uid: one.facts for one in candidates} if nominated else {}
        rooms = [(planned.get(uid, facts), node_name) for uid, (facts, node_name) in nominated.items()]
        self._later = sorted(rooms, key=lambda one: one[0].priority)
        self._kept: dict[str, tuple[PodFacts, int]] = {}

    def keep_from(self, candidate: Candidate) -> None:
        """Reserve room for all nominated pods whose priority is at least that of ``candidate``."""
        while self._later and self._later[-1][0].priority >= candidate.facts.priority:
            facts, node_name = self._later.pop()
            row = self._snapshot.rows.get(node_name)
            if row is not None:
                self.keep(facts, row)

    def keep(self, facts: PodFacts, row: int) -> None:
        self._kept[facts.uid] = facts, row
        self._snapshot.place(facts, row)
        self._changed.append(row)

    def give_to(self, candidate: Candidate) -> int | None:
        """Release the room that is reserved for this pod, and return its row."""
        kept = self._kept.pop(candidate.facts.uid, None)
        if kept is None:
            return None
        self._snapshot.remove(*kept)
        return kept[1]


class PodClass:
    """The fitting nodes and their scores for a class of pods."""

    def __init__(self, snapshot: Snapshot, candidate: Candidate, strategy: Strategy) -> None:
        self._snapshot = snapshot
        self._facts = facts = candidate.facts
        self._spreads = strategy is Strategy.LEAST_ALLOCATED
        spec = candidate.pod.spec
        present = snapshot.present
        hard_taints, soft_taints = filters.untolerated(snapshot, spec.tolerations)
        # Constraints that exclude a node regardless of the pods on it. Every other constraint on
        # nodes belongs in one of these lists too.
        tainted = [
            (UNSCHEDULABLE, filters.cordoned(snapshot, spec.tolerations)),
            *(
                (f"node(s) had untolerated taint {{{key}: {value}}}", nodes)
                for (key, value, _), nodes in hard_taints.items()
            ),
            (NOT_SERVING, filters.not_serving(snapshot, spec.tolerations)),
        ]
        unsuited = [
            (ONLY_IMAGES, snapshot.only_images if needs_host_programs(spec) else 0),
            (f"{OUR_AGENT} {candidate.unsupported}", snapshot.agents if candidate.unsupported else 0),
        ]
        selected = filters.affinity_nodes(snapshot, spec)
        self._static_failing: list[tuple[str, int]] = [
            (NODE_NAME, present & ~filters.requested_node(snapshot, spec.nodeName)),
            *tainted,
            (NODE_AFFINITY, present & ~selected),
            *unsuited,
            *((VOLUME_AFFINITY, present & ~filters.matching(snapshot, terms)) for terms in candidate.volume_terms),
        ]
        # A node that has only just missed heartbeats still counts, as it would in Kubernetes.
        tolerated = present & ~_union(tainted) | snapshot.suspect & snapshot.schedulable
        self._eligible = SpreadNodes(present & ~_union(unsuited), selected, tolerated)
        self._requests = [(name, amount) for name, amount in facts.requests.items() if amount > 0]
        self._relations = Relations(candidate.pod)
        weights = levels(filters.preferred_weights(snapshot, spec), present)
        taints = levels(soft_taints, present)
        most = max(taints, default=0)
        self._wishes: list[tuple[int, Mapping[int, int]]] = [
            (_WEIGHT_AFFINITY, points(weights, 0, max(weights, default=0))),
            (_WEIGHT_TAINTS, points({most - count: nodes for count, nodes in taints.items()}, 0, most)),
            (_WEIGHT_SERVING, {100: snapshot.serving} if snapshot.state_taints else {}),
        ]
        #: How much the pod increases the load of a node of each shape.
        self._load = {shape: load_of(shape, facts.scoring_cpu, facts.scoring_memory) for shape in snapshot.loads}
        self._fit = self._static_fit = present & ~_union(self._static_failing)
        self._seen = -1  # number of placements that ``_fit`` includes; -1 means that no pods are included yet
        self._tied = 0
        self._tied_valid_at = -1
        self._reasons: tuple[int, Mapping[str, int]] | None = None

    def best_row(self, changed: Sequence[int], rand: Rand) -> int | None:
        """The row of the best node for the next pod of the class, or None if it fits no node. The caller places the pod
        there.

        ``changed`` lists the rows of all placements of the plan so far.
        """
        related = self._relations.matter(self._snapshot)
        if len(changed) != self._tied_valid_at or related or (not self._tied and self._fit):
            self._fit_again(changed)
            self._tied = self._best(related)
            self._tied_valid_at = len(changed)
        if not self._tied:
            return None
        row = draw(self._tied, rand)
        # The other best nodes remain the best for the next pod of this class, as long as only pods of this class are
        # placed. Each placement lowers the score of its own node or keeps it, and improves no other node. With
        # MOST_ALLOCATED, a placement can improve the score of its node, so every pod needs a new search.
        self._tied = self._tied & ~(1 << row) if self._spreads else 0
        self._tied_valid_at = len(changed) + 1
        return row

    def may_run_on(self) -> int:
        """Nodes that would accept the pod if no other pods ran there."""
        return self._static_fit

    def fits(self, row: int) -> bool:
        """Whether the pod fits the node in the current state of the snapshot. Pods may have been removed from it."""
        snapshot, node = self._snapshot, 1 << row
        for name, amount in (*self._requests, (PODS, 1)):
            if name not in snapshot.left or snapshot.left[name].left[row] < amount:
                return False
        if not self._static_fit & node or filters.port_conflicts(snapshot, self._facts.host_ports) & node:
            return False
        if not self._relations.matter(snapshot):
            return True
        return not _union(self._relations.judge(snapshot, self._eligible).failing) & node

    def _fit_again(self, changed: Sequence[int]) -> None:
        if self._seen < 0:
            self._fit = self._static_fit & ~_union(self._short(self._static_fit))
        else:
            resources = self._snapshot.left
            amounts = [
                (resources[name].left, amount) for name, amount in (*self._requests, (PODS, 1)) if name in resources
            ]
            for row in changed[self._seen :]:
                if any(left[row] < amount for left, amount in amounts):
                    self._fit &= ~(1 << row)
        if self._facts.host_ports and len(changed) != self._seen:
            self._fit &= ~filters.port_conflicts(self._snapshot, self._facts.host_ports)
        self._seen = len(changed)

    def _best(self, related: bool) -> int:
        """The nodes with the highest score."""
        fit, wishes = self._fit, [*self._wishes]
        if related:
            verdict = self._relations.judge(self._snapshot, self._eligible)
            fit &= ~_union(verdict.failing)
            wishes.extend((_WEIGHT_RELATIONS, scores) for scores in verdict.scores)
        tiers: dict[float, int] = {0: fit} if fit else {}
        for weight, scores in wishes:
            tiers = _refine(tiers, weight, scores)
        siblings = self._snapshot.controllers.get(self._facts.group.controller_uid, ()) if self._spreads else ()
        if siblings:  # 100 points for a node without pods of the same controller, 50 with one, 33 with two, and so on
            together = {100 / (1 + count): nodes for count, nodes in levels(siblings, fit).items()}
            tiers = _refine(tiers, _WEIGHT_SPREAD, together)
        best, found = -1.0, 0
        for bonus in sorted(tiers, reverse=True):
            if bonus + 100 < best:
                break
            tier = tiers[bonus]
            for shape, loads in self._snapshot.loads.items():
                more = self._load[shape]
                for load in self._worth_a_look(loads, tier):
                    fullness = min(load + more, FULL) * 100 / FULL
                    score = bonus + (100 - fullness if self._spreads else fullness)
                    if score < best:
                        break
                    nodes = loads.nodes[load] & tier
                    if nodes:
                        found = found | nodes if score == best else nodes
                        best = score
        return found

    def _worth_a_look(self, loads: Loads, tier: int) -> Iterable[int]:
        """The loads of nodes of one shape, the best first. If the tier has few nodes, only their loads are returned.
        Otherwise each pod of a DaemonSet, which fits only one node, would search all loads."""
        if tier.bit_count() > _FEW_NODES:
            return loads.order if self._spreads else reversed(loads.order)
        own = {self._snapshot.load[row] for row in rows_of(tier)}
        return sorted(own & loads.nodes.keys(), reverse=not self._spreads)

    def reasons(self) -> Mapping[str, int]:
        """Why the pod fits no node. Each node counts under the first rule that excludes it."""
        if self._reasons is not None and self._reasons[0] == self._seen:
            return self._reasons[1]
        snapshot = self._snapshot
        left = snapshot.present
        counts: dict[str, int] = {}

        def rule_out(reason: str, nodes: int) -> None:
            nonlocal left
            counts[reason] = counts.get(reason, 0) + (left & nodes).bit_count()
            left &= ~nodes

        for reason, nodes in self._static_failing:
            rule_out(reason, nodes)
        rule_out(NODE_PORTS, filters.port_conflicts(snapshot, self._facts.host_ports))
        short = self._short(left)
        for reason, nodes in short:
            counts[reason] = nodes.bit_count()
        left &= ~_union(short)
        if self._relations.matter(snapshot):
            for reason, nodes in self._relations.judge(snapshot, self._eligible).failing:
                rule_out(reason, nodes)
        self._reasons = (self._seen, {reason: count for reason, count in counts.items() if count})
        return self._reasons[1]

    def _short(self, nodes: int) -> list[tuple[str, int]]:
        """The nodes in ``nodes`` that have too little of a resource, for each resource."""
        left = self._snapshot.left
        return [
            (TOO_MANY_PODS, nodes & ~left[PODS].at_least(1, nodes)),
            *(
                (f"Insufficient {name}", nodes & ~left[name].at_least(amount, nodes) if name in left else nodes)
                for name, amount in self._requests
            ),
        ]


def _union(sets: Iterable[tuple[str, int]]) -> int:
    union = 0
    for _, nodes in sets:
        union |= nodes
    return union


def _refine(
    tiers: Mapping[float, int], weight: int, scores: Mapping[float, int] | Mapping[int, int]
) -> dict[float, int]:
    """Add the weighted scores of one more preference to the nodes' total scores."""
    if not scores:
        return dict(tiers)
    refined: dict[float, int] = {}
    for bonus, nodes in tiers.items():
        for score, there in scores.items():
            both = nodes & there
            if both:
                refined[bonus + weight * score] = refined.get(bonus + weight * score, 0) | both
                nodes ^= both
        if nodes:
            refined[bonus] = refined.get(bonus, 0) | nodes
    return refined
