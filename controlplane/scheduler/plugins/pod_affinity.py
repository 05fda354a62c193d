"""The plugin for pod affinity and anti-affinity."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from functools import lru_cache
from itertools import islice
from typing import NamedTuple

from controlplane.kube.labels import Labels, Predicate, compile_selector
from controlplane.pb.k8s.core_v1_pb2 import PodAffinity, PodAffinityTerm, PodAntiAffinity
from controlplane.scheduler.nodesets import Planes, add, counted, levels, points
from controlplane.scheduler.plugins.base import (
    Exclusion,
    PendingPod,
    Plugin,
    PluginContext,
    PluginInput,
    Scores,
    as_key,
)
from controlplane.scheduler.plugins.domains import Census, by_pods, domains_of, matches_nothing, with_pods
from controlplane.scheduler.snapshot import AntiTerm, Group, PodFacts

__all__ = ["InterPodAffinity"]


@dataclass(frozen=True, slots=True)
class _Term:
    """A pod affinity term. It applies to matching pods in certain namespaces, and to the domains of one topology
    key."""

    namespaces: frozenset[str]
    #: Matches the labels of additional namespaces.
    selects_namespace: Predicate
    matches: Predicate
    topology_key: str
    #: The ``matchLabels`` of the selector. They exclude most pods faster than ``matches``.
    needed: frozenset[tuple[str, str]]

    @staticmethod
    def of(term: PodAffinityTerm, own_namespace: str) -> _Term:
        """Compile a term. If it has neither namespaces nor a namespace selector, it applies to the pod's own
        namespace."""
        has_selector = term.HasField("namespaceSelector")
        return _Term(
            frozenset(term.namespaces or (() if has_selector else (own_namespace,))),
            compile_selector(term.namespaceSelector) if has_selector else matches_nothing,
            # A missing selector matches no pod; an empty one matches every pod.
            compile_selector(term.labelSelector) if term.HasField("labelSelector") else matches_nothing,
            term.topologyKey,
            frozenset(term.labelSelector.matchLabels.items()),
        )

    def covers(self, namespace: str, labels: Labels, namespaces: Mapping[str, Labels]) -> bool:
        """Whether the term applies to a pod with these labels in this namespace. ``namespaces`` has the labels of each
        namespace."""
        return self._covers_namespace(namespace, namespaces) and self.matches(labels)

    def covers_group(self, group: Group, namespaces: Mapping[str, Labels]) -> bool:
        """Like :meth:`covers`, but for a group of pods."""
        return self.needed <= group.labels and self.covers(group.namespace, group.label_map, namespaces)

    def _covers_namespace(self, name: str, namespaces: Mapping[str, Labels]) -> bool:
        return name in self.namespaces or self.selects_namespace(namespaces.get(name, {}))


@lru_cache(maxsize=4096)
def _foreign_term(anti: AntiTerm) -> _Term:
    return _Term.of(PodAffinityTerm.FromString(anti.term), anti.namespace)


class _Affinities(NamedTuple):
    namespace: str
    labels: frozenset[tuple[str, str]]
    affinity: bytes = b""
    anti_affinity: bytes = b""


class InterPodAffinity(Plugin[_Affinities]):
    """Exclude the nodes where the pod would violate its own required terms, or the anti-affinity of a placed pod.
    Prefer nodes by the pod's preferred terms."""

    reads = PluginInput.ALL_PODS
    weight = 2

    def __init__(self, key: _Affinities, context: PluginContext) -> None:
        super().__init__(key, context)
        self._near: list[_Term] = []
        self._apart: list[tuple[_Term, Census]] = []
        self._preferred: list[tuple[int, _Term, Census]] = []
        if key.affinity:
            near = PodAffinity.FromString(key.affinity)
            self._near = [_Term.of(term, key.namespace) for term in near.requiredDuringSchedulingIgnoredDuringExecution]
            self._prefer(near, 1)
        if key.anti_affinity:
            apart = PodAntiAffinity.FromString(key.anti_affinity)
            self._apart = [self._counted(term) for term in apart.requiredDuringSchedulingIgnoredDuringExecution]
            self._prefer(apart, -1)
        self._labels = dict(key.labels)
        self._partners = Census(self._is_partner)
        #: The terms of placed pods that apply to this pod, and the number of terms that were examined.
        self._foreign: list[tuple[AntiTerm, _Term]] = []
        self._foreign_seen = 0

    @staticmethod
    def pod_key(pod: PendingPod) -> _Affinities:
        group = pod.facts.group
        if not pod.spec.HasField("affinity"):
            return _Affinities(group.namespace, group.labels)
        affinity = pod.spec.affinity
        return _Affinities(group.namespace, group.labels, *as_key((affinity.podAffinity, affinity.podAntiAffinity)))

    @staticmethod
    def waits_for_pods(key: _Affinities) -> bool:
        return bool(key.affinity or key.anti_affinity)

    def applies(self) -> bool:
        snapshot = self.snapshot
        if self._foreign_seen < len(snapshot.anti_terms):
            namespace, labels = self.key.namespace, self.key.labels
            for anti in islice(snapshot.anti_terms, self._foreign_seen, None):
                term = _foreign_term(anti)
                if term.needed <= labels and term.covers(namespace, self._labels, snapshot.namespaces):
                    self._foreign.append((anti, term))
            self._foreign_seen = len(snapshot.anti_terms)
        return bool(self._near or self._apart or self._preferred or self._foreign)

    def involves(self, other: PodFacts) -> bool:
        terms = (*self._near, *(term for term, _ in self._apart))
        is_covered = any(term.covers_group(other.group, self.snapshot.namespaces) for term in terms)
        return is_covered or any(anti in other.anti_terms for anti, _ in self._foreign)

    def filter(self, nodes: int) -> Iterator[Exclusion]:
        snapshot = self.snapshot
        if self._near:
            yield "node(s) didn't match pod affinity rules", nodes & ~self._near_nodes()
        for term, census in self._apart:
            taken = with_pods(domains_of(snapshot, term.topology_key), census.take(snapshot))
            yield "node(s) didn't match pod anti-affinity rules", taken
        for anti, term in self._foreign:
            taken = with_pods(domains_of(snapshot, term.topology_key), snapshot.anti_terms.get(anti, ()))
            yield "node(s) didn't satisfy existing pods anti-affinity rules", taken

    def score(self, nodes: int) -> Iterator[Scores]:
        if not self._preferred:
            return
        snapshot = self.snapshot
        wishes: Planes = ()
        for weight, term, census in self._preferred:
            by_count = by_pods(domains_of(snapshot, term.topology_key), census.take(snapshot))
            # Planes cannot store negative numbers, but only differences matter. So for negative weights, nodes get
            # points for each missing pod.
            most = max(by_count, default=0) if weight < 0 else 0
            without = snapshot.present
            for count, there in by_count.items():
                wishes = add(wishes, there, abs(weight) * abs(most - count))
                without &= ~there
            wishes = add(wishes, without, abs(weight) * most)
        by_wish = levels(wishes, snapshot.present)
        yield points(by_wish, min(by_wish, default=0), max(by_wish, default=0))

    def _prefer(self, terms: PodAffinity | PodAntiAffinity, sign: int) -> None:
        for weighted in terms.preferredDuringSchedulingIgnoredDuringExecution:
            self._preferred.append((sign * weighted.weight, *self._counted(weighted.podAffinityTerm)))

    def _counted(self, message: PodAffinityTerm) -> tuple[_Term, Census]:
        term = _Term.of(message, self.key.namespace)
        return term, Census(term.covers_group)

    def _is_partner(self, group: Group, namespaces: Mapping[str, Labels]) -> bool:
        """Whether pods satisfy the required affinity. As in kube-scheduler, one pod must match all its terms."""
        return all(term.covers_group(group, namespaces) for term in self._near)

    def _near_nodes(self) -> int:
        snapshot = self.snapshot
        pods = self._partners.take(snapshot)
        topologies = [domains_of(snapshot, term.topology_key) for term in self._near]
        # The first pod of a group with affinity to itself may go to any domain.
        is_first = not any(counted(pods) & domains.nodes for domains in topologies) and all(
            term.covers(self.key.namespace, self._labels, snapshot.namespaces) for term in self._near
        )
        near = snapshot.present
        for domains in topologies:
            near &= domains.nodes if is_first else with_pods(domains, pods)
        return near
