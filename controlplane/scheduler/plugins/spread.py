"""Plugins that spread pods over nodes and topology domains."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from functools import partial
from typing import Final, NamedTuple

from controlplane.kube.labels import Labels, Predicate, compile_spread_selector
from controlplane.pb.k8s.core_v1_pb2 import TopologySpreadConstraint
from controlplane.scheduler.nodesets import levels, points
from controlplane.scheduler.plugins.base import (
    Exclusion,
    PendingPod,
    Plugin,
    PluginContext,
    PluginInput,
    Scores,
    Strategy,
    as_key,
)
from controlplane.scheduler.plugins.domains import Census, by_pods, domains_of
from controlplane.scheduler.plugins.node_affinity import NodeAffinity
from controlplane.scheduler.plugins.node_program import NodeProgram
from controlplane.scheduler.plugins.node_state import NodeReady, NodeUnschedulable, TaintToleration, suspect
from controlplane.scheduler.snapshot import Group, PodFacts

__all__ = ["PodTopologySpread", "SelectorSpread"]

_SPREAD: Final = "node(s) didn't match pod topology spread constraints"
_TEMPLATE_HASH: Final = "pod-template-hash"


@dataclass(frozen=True, slots=True)
class _Spread:
    max_skew: int
    topology_key: str
    matches: Predicate
    min_domains: int
    hard: bool
    honours_affinity: bool
    honours_taints: bool
    #: The ``matchLabels`` of the selector. They exclude most pods faster than ``matches``.
    needed: frozenset[tuple[str, str]]

    @staticmethod
    def of(constraint: TopologySpreadConstraint, labels: Labels) -> _Spread:
        return _Spread(
            max_skew=constraint.maxSkew or 1,
            topology_key=constraint.topologyKey,
            matches=compile_spread_selector(constraint, labels),
            min_domains=constraint.minDomains or 1,
            hard=constraint.whenUnsatisfiable != "ScheduleAnyway",
            honours_affinity=constraint.nodeAffinityPolicy != "Ignore",
            honours_taints=constraint.nodeTaintsPolicy == "Honor",
            needed=frozenset(constraint.labelSelector.matchLabels.items()),
        )


class _Constraints(NamedTuple):
    namespace: str
    labels: frozenset[tuple[str, str]]
    constraints: tuple[bytes, ...]


class PodTopologySpread(Plugin[_Constraints]):
    """Exclude the nodes where the pod would violate a hard topology spread constraint. For each soft constraint, prefer
    the domains with few matching pods.

    During a rollout, also prefer the domains with few pods of the same revision. The old pods are about to go, so a
    domain that has only them would end up empty.
    """

    reads = PluginInput.ALL_PODS
    weight = 2

    def __init__(self, key: _Constraints, context: PluginContext) -> None:
        super().__init__(key, context)
        self._labels = dict(key.labels)
        spreads = [_Spread.of(TopologySpreadConstraint.FromString(one), self._labels) for one in key.constraints]
        self._spreads = [
            (spread, Census(partial(self._is_sibling, spread)), self._eligible(spread, spreads)) for spread in spreads
        ]
        self._revision = Census(self._is_same_revision)

    @staticmethod
    def pod_key(pod: PendingPod) -> _Constraints | None:
        constraints, group = pod.spec.topologySpreadConstraints, pod.facts.group
        return _Constraints(group.namespace, group.labels, as_key(constraints)) if constraints else None

    def involves(self, other: PodFacts) -> bool:
        return any(spread.hard and self._is_sibling(spread, other.group, {}) for spread, _, _ in self._spreads)

    def read_nodes(self) -> None:
        spreads = [spread for spread, _, _ in self._spreads]
        self._spreads = [(spread, census, self._eligible(spread, spreads)) for spread, census, _ in self._spreads]

    def filter(self, nodes: int) -> Iterator[Exclusion]:
        for spread, census, eligible in self._spreads:
            if not spread.hard:
                continue
            domains = domains_of(self.snapshot, spread.topology_key)
            yield f"{_SPREAD} (missing required label)", nodes & ~domains.nodes
            by_count, counts = self._count(spread, census, eligible)
            if not counts:
                continue
            least = min(counts)
            if spread.min_domains > 1:
                here = sum(1 for there in domains.values.values() if there & eligible)
                least = least if here >= spread.min_domains else 0
            own = 1 if spread.matches(self._labels) else 0
            too_many = 0
            for count, there in by_count.items():
                if count + own - least > spread.max_skew:
                    too_many |= there
            yield _SPREAD, too_many

    def score(self, nodes: int) -> Iterator[Scores]:
        for spread, census, eligible in self._spreads:
            if not spread.hard:
                yield self._prefer_few(spread, census, eligible)
            is_revision = _TEMPLATE_HASH in self._labels and spread.matches(self._labels)
            if is_revision and census.take(self.snapshot) != self._revision.take(self.snapshot):
                yield self._prefer_few(spread, self._revision, eligible)

    def _prefer_few(self, spread: _Spread, census: Census, eligible: int) -> Scores:
        by_count, counts = self._count(spread, census, eligible)
        least = min(counts, default=0)
        most = max(counts, default=0)
        return points({most - count: there for count, there in by_count.items()}, 0, most - least)

    def _count(self, spread: _Spread, census: Census, eligible: int) -> tuple[Mapping[int, int], list[int]]:
        """Group the nodes by the number of matching pods in their domain. Also return the numbers of those domains that
        have an eligible node."""
        pods = tuple(plane & eligible for plane in census.take(self.snapshot))
        by_count = by_pods(domains_of(self.snapshot, spread.topology_key), pods)
        return by_count, [count for count, there in by_count.items() if there & eligible]

    def _eligible(self, spread: _Spread, spreads: list[_Spread]) -> int:
        """The nodes that count under the policies of a constraint. Nodes whose program cannot run the pod never do."""
        excluded_by = self.context.excluded_by
        nodes = self.snapshot.present & ~excluded_by.get(NodeProgram, 0)
        if spread.honours_affinity:
            nodes &= ~excluded_by.get(NodeAffinity, 0)
        if spread.honours_taints:
            tainted = excluded_by[NodeUnschedulable] | excluded_by[TaintToleration] | excluded_by[NodeReady]
            # A node that has only just missed heartbeats still counts, as it would in Kubernetes.
            nodes &= ~tainted | suspect(self.snapshot)
        for other in spreads:  # a node needs the labels of all hard, or of all soft constraints
            if other.hard == spread.hard:
                nodes &= domains_of(self.snapshot, other.topology_key).nodes
        return nodes

    def _is_sibling(self, spread: _Spread, group: Group, _namespaces: Mapping[str, Labels]) -> bool:
        is_near = spread.needed <= group.labels and group.namespace == self.key.namespace
        return is_near and not group.going and spread.matches(group.label_map)

    def _is_same_revision(self, group: Group, _namespaces: Mapping[str, Labels]) -> bool:
        return (group.namespace, group.labels) == (self.key.namespace, self.key.labels) and not group.going


class SelectorSpread(Plugin[str]):
    """Prefer nodes with few pods of the same controller: 100 points for none, 50 for one, 33 for two, and so on."""

    reads = PluginInput.PODS_ON_NODE
    weight = 2

    @staticmethod
    def pod_key(pod: PendingPod) -> str | None:
        return pod.facts.group.controller_uid or None

    def score(self, nodes: int) -> Iterator[Scores]:
        siblings = self.snapshot.controllers.get(self.key)
        if siblings and self.context.strategy is Strategy.LEAST_ALLOCATED:
            yield {100 / (1 + count): there for count, there in levels(siblings, nodes).items()}
