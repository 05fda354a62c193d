"""Evaluate constraints between pods: topology spread, pod affinity and anti-affinity. All functions are pure and return
sets of nodes.

A domain is the set of nodes with the same value of a topology label. Nodes without the label belong to no domain.
Placing one pod can change the result for many nodes, so these constraints are evaluated again for every pod.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from functools import lru_cache, partial
from itertools import islice

from controlplane.kube.labels import Labels, Predicate, compile_selector
from controlplane.pb.k8s.core_v1_pb2 import Pod, PodAffinityTerm, TopologySpreadConstraint
from controlplane.scheduler.nodesets import Planes, add, counted, levels, plus, points
from controlplane.scheduler.table import AntiTerm, Group, LabelIndex, Snapshot

__all__ = ["MISSING_LABEL", "Relations", "SpreadNodes", "TopologyVerdict"]

SPREAD = "node(s) didn't match pod topology spread constraints"
MISSING_LABEL = "node(s) didn't match pod topology spread constraints (missing required label)"
AFFINITY = "node(s) didn't match pod affinity rules"
ANTI_AFFINITY = "node(s) didn't match pod anti-affinity rules"
EXISTING_ANTI_AFFINITY = "node(s) didn't satisfy existing pods anti-affinity rules"

_NO_DOMAINS = LabelIndex()


@dataclass(frozen=True, slots=True)
class _Term:
    """A pod affinity term. It applies to matching pods in certain namespaces, and to the domains of one topology
    key."""

    namespaces: frozenset[str]
    #: Matches the labels of additional namespaces.
    selects_namespace: Predicate
    matches: Predicate
    topology_key: str

    @staticmethod
    def of(term: PodAffinityTerm, own_namespace: str) -> _Term:
        """Compile a term. If it has neither namespaces nor a namespace selector, it applies to the pod's own
        namespace."""
        has_selector = term.HasField("namespaceSelector")
        return _Term(
            frozenset(term.namespaces or (() if has_selector else (own_namespace,))),
            compile_selector(term.namespaceSelector) if has_selector else _nothing,
            # A missing selector matches no pod; an empty one matches every pod.
            compile_selector(term.labelSelector) if term.HasField("labelSelector") else _nothing,
            term.topologyKey,
        )

    def covers(self, namespace: str, labels: Labels, namespaces: Mapping[str, Labels]) -> bool:
        """Whether the term applies to a pod with these labels in this namespace. ``namespaces`` has the labels of each
        namespace."""
        return self._covers_namespace(namespace, namespaces) and self.matches(labels)

    def covers_group(self, group: Group, namespaces: Mapping[str, Labels]) -> bool:
        """Like :meth:`covers`, but for a group of pods."""
        return self._covers_namespace(group.namespace, namespaces) and self.matches(group.label_map)

    def _covers_namespace(self, name: str, namespaces: Mapping[str, Labels]) -> bool:
        return name in self.namespaces or self.selects_namespace(namespaces.get(name, {}))


def _nothing(labels: Labels) -> bool:
    return False


@dataclass(frozen=True, slots=True)
class SpreadNodes:
    """The nodes that may form the domains over which a pod is spread.

    Attributes:
        able: the nodes whose program can run the pod. Other nodes never count.
        selected: the nodes that match the pod's node selector and node affinity, for ``nodeAffinityPolicy: Honor``.
        tolerated: the nodes whose taints the pod tolerates, for ``nodeTaintsPolicy: Honor``.
    """

    able: int
    selected: int
    tolerated: int


@dataclass(frozen=True, slots=True)
class _Spread:
    max_skew: int
    topology_key: str
    matches: Predicate
    min_domains: int
    hard: bool
    honours_affinity: bool
    honours_taints: bool

    @staticmethod
    def of(constraint: TopologySpreadConstraint, labels: Labels) -> _Spread:
        selector = constraint.labelSelector
        keys = [k for k in constraint.matchLabelKeys if k in labels]
        # As in kube-scheduler, and unlike in pod affinity, an empty selector counts no pods.
        counts_pods = constraint.HasField("labelSelector") and (keys or selector.ByteSize())
        base = compile_selector(selector) if counts_pods else _nothing

        def matches(other: Labels) -> bool:
            return base(other) and all(other.get(k) == labels[k] for k in keys)

        return _Spread(
            max_skew=constraint.maxSkew or 1,
            topology_key=constraint.topologyKey,
            matches=matches,
            min_domains=constraint.minDomains or 1,
            hard=constraint.whenUnsatisfiable != "ScheduleAnyway",
            honours_affinity=constraint.nodeAffinityPolicy != "Ignore",
            honours_taints=constraint.nodeTaintsPolicy == "Honor",
        )

    def eligible(self, nodes: SpreadNodes) -> int:
        """The nodes that count under the policies of this constraint."""
        found = nodes.able & nodes.selected if self.honours_affinity else nodes.able
        return found & nodes.tolerated if self.honours_taints else found


@lru_cache(maxsize=4096)
def _foreign_term(anti: AntiTerm) -> _Term:
    return _Term.of(PodAffinityTerm.FromString(anti.term), anti.namespace)


class _Census:
    """Count the pods on every node that match a predicate."""

    def __init__(self, covers: Callable[[Group, Mapping[str, Labels]], bool]) -> None:
        self._covers = covers
        self._groups: list[Group] = []
        self._seen = 0

    def take(self, snapshot: Snapshot) -> Planes:
        """Count the matching pods in the snapshot. Only new groups are checked against the predicate; this relies on
        the insertion order of dicts."""
        if len(snapshot.groups) > self._seen:
            new = islice(snapshot.groups, self._seen, None)
            self._groups.extend(group for group in new if self._covers(group, snapshot.namespaces))
            self._seen = len(snapshot.groups)
        total: Planes = ()
        for group in self._groups:
            total = plus(total, snapshot.groups.get(group, ()))
        return total


@dataclass(slots=True)
class TopologyVerdict:
    """The result for all nodes.

    ``failing`` has the excluded nodes for each reason, in the order of evaluation. ``scores`` has the nodes by score
    for each preference. Scores range from 0 to 100, higher is better, and nodes that are not listed have 0.
    """

    failing: list[tuple[str, int]]
    scores: list[Mapping[int, int]]


class Relations:
    """The constraints between one pod and other pods, compiled for one snapshot. Groups that the snapshot has at the
    beginning may disappear and return."""

    def __init__(self, pod: Pod) -> None:
        self._namespace = pod.metadata.namespace
        self._labels = dict(pod.metadata.labels)
        affinity = pod.spec.affinity
        self._spread = [
            (spread, _Census(partial(self._is_sibling, spread)))
            for spread in (_Spread.of(c, self._labels) for c in pod.spec.topologySpreadConstraints)
        ]
        self._near = [
            _Term.of(term, self._namespace)
            for term in affinity.podAffinity.requiredDuringSchedulingIgnoredDuringExecution
        ]
        self._partners = _Census(self._is_partner)
        self._apart = self._terms(affinity.podAntiAffinity.requiredDuringSchedulingIgnoredDuringExecution)
        self._preferred = [
            (sign * weighted.weight, *self._counted(weighted.podAffinityTerm))
            for sign, terms in (
                (1, affinity.podAffinity.preferredDuringSchedulingIgnoredDuringExecution),
                (-1, affinity.podAntiAffinity.preferredDuringSchedulingIgnoredDuringExecution),
            )
            for weighted in terms
        ]
        self._own = bool(self._spread or self._near or self._apart or self._preferred)
        self._foreign: list[tuple[AntiTerm, _Term]] = []
        self._foreign_seen = 0

    def _is_sibling(self, spread: _Spread, group: Group, _namespaces: Mapping[str, Labels]) -> bool:
        return group.namespace == self._namespace and not group.going and spread.matches(group.label_map)

    def _is_partner(self, group: Group, namespaces: Mapping[str, Labels]) -> bool:
        """Whether pods satisfy the required affinity. As in kube-scheduler, one pod must match all its terms."""
        return all(term.covers_group(group, namespaces) for term in self._near)

    def _terms(self, terms: Iterable[PodAffinityTerm]) -> list[tuple[_Term, _Census]]:
        return [self._counted(term) for term in terms]

    def _counted(self, message: PodAffinityTerm) -> tuple[_Term, _Census]:
        term = _Term.of(message, self._namespace)
        return term, _Census(term.covers_group)

    def matter(self, snapshot: Snapshot) -> bool:
        """Whether any other pods constrain this one."""
        if self._foreign_seen < len(snapshot.anti_terms):
            for anti in islice(snapshot.anti_terms, self._foreign_seen, None):
                term = _foreign_term(anti)
                if term.covers(self._namespace, self._labels, snapshot.namespaces):
                    self._foreign.append((anti, term))
            self._foreign_seen = len(snapshot.anti_terms)
        return self._own or bool(self._foreign)

    def judge(self, snapshot: Snapshot, nodes: SpreadNodes) -> TopologyVerdict:
        """Evaluate the constraints for every node."""
        verdict = TopologyVerdict([], [])
        for spread, census in self._spread:
            eligible = spread.eligible(nodes)
            for other, _ in self._spread:  # a node needs the labels of all hard, or of all soft constraints
                if other.hard == spread.hard:
                    eligible &= _domains(snapshot, other.topology_key).nodes
            self._judge_spread(snapshot, spread, census.take(snapshot), eligible, verdict)
        if self._near:
            verdict.failing.append((AFFINITY, snapshot.present & ~self._near_nodes(snapshot)))
        for term, census in self._apart:
            taken = _with_pods(_domains(snapshot, term.topology_key), census.take(snapshot))
            verdict.failing.append((ANTI_AFFINITY, taken))
        for anti, term in self._foreign:
            taken = _with_pods(_domains(snapshot, term.topology_key), snapshot.anti_terms.get(anti, ()))
            verdict.failing.append((EXISTING_ANTI_AFFINITY, taken))
        if self._preferred:
            verdict.scores.append(self._judge_preferred(snapshot))
        return verdict

    def _near_nodes(self, snapshot: Snapshot) -> int:
        pods = self._partners.take(snapshot)
        topologies = [_domains(snapshot, term.topology_key) for term in self._near]
        # The first pod of a group with affinity to itself may go to any domain.
        is_first = not any(counted(pods) & domains.nodes for domains in topologies) and all(
            term.covers(self._namespace, self._labels, snapshot.namespaces) for term in self._near
        )
        near = snapshot.present
        for domains in topologies:
            near &= domains.nodes if is_first else _with_pods(domains, pods)
        return near

    def _judge_spread(
        self, snapshot: Snapshot, spread: _Spread, pods: Planes, eligible: int, verdict: TopologyVerdict
    ) -> None:
        domains = _domains(snapshot, spread.topology_key)
        if spread.hard:
            verdict.failing.append((MISSING_LABEL, snapshot.present & ~domains.nodes))
        by_pods = _by_pods(domains, tuple(plane & eligible for plane in pods))
        counts = [count for count, nodes in by_pods.items() if nodes & eligible]
        if not counts:
            return
        least, most = min(counts), max(counts)
        if spread.hard:
            if spread.min_domains > 1:
                here = sum(1 for nodes in domains.values.values() if nodes & eligible)
                least = least if here >= spread.min_domains else 0
            own = 1 if spread.matches(self._labels) else 0
            too_many = 0
            for count, nodes in by_pods.items():
                if count + own - least > spread.max_skew:
                    too_many |= nodes
            verdict.failing.append((SPREAD, too_many))
        elif most > least:
            verdict.scores.append(points({most - count: nodes for count, nodes in by_pods.items()}, 0, most - least))

    def _judge_preferred(self, snapshot: Snapshot) -> Mapping[int, int]:
        wishes: Planes = ()
        for weight, term, census in self._preferred:
            by_pods = _by_pods(_domains(snapshot, term.topology_key), census.take(snapshot))
            # Planes cannot store negative numbers, but only differences matter. So for negative weights, nodes get
            # points for each missing pod.
            most = max(by_pods, default=0) if weight < 0 else 0
            without = snapshot.present
            for count, nodes in by_pods.items():
                wishes = add(wishes, nodes, abs(weight) * abs(most - count))
                without &= ~nodes
            wishes = add(wishes, without, abs(weight) * most)
        by_wish = levels(wishes, snapshot.present)
        return points(by_wish, min(by_wish, default=0), max(by_wish, default=0))


def _domains(snapshot: Snapshot, topology_key: str) -> LabelIndex:
    return snapshot.labels.get(topology_key) or _NO_DOMAINS


def _with_pods(domains: LabelIndex, pods: Planes) -> int:
    """The nodes whose domain contains any of these pods."""
    there = counted(pods) & domains.nodes
    if not there or domains.one_each:
        return there
    found = 0
    for nodes in domains.values.values():
        if nodes & there:
            found |= nodes
    return found


def _by_pods(domains: LabelIndex, pods: Planes) -> dict[int, int]:
    """Group nodes by the number of these pods in their domain. Nodes without a domain are omitted."""
    if domains.one_each:
        return levels(pods, domains.nodes)
    found: dict[int, int] = {}
    for nodes in domains.values.values():
        count = sum((plane & nodes).bit_count() << digit for digit, plane in enumerate(pods))
        found[count] = found.get(count, 0) | nodes
    return found
