"""Plugins that select nodes by their names and labels.

A label requirement is evaluated once for each value of its label. So the cost depends on the number of values, not on
the number of nodes.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import NamedTuple

from controlplane.kube.labels import Requirement, compile_requirement
from controlplane.pb.k8s import core_v1_pb2
from controlplane.pb.k8s.core_v1_pb2 import NodeSelectorTerm
from controlplane.scheduler.nodesets import Planes, add, levels, points
from controlplane.scheduler.plugins.base import Exclusion, PendingPod, Plugin, PluginContext, Scores, as_key
from controlplane.scheduler.snapshot import LabelIndex, Snapshot

__all__ = ["NodeAffinity", "NodeName", "VolumeBinding", "matching"]

_NO_LABEL = LabelIndex()


class NodeName(Plugin[str]):
    """Exclude all nodes but the one in the pod's ``nodeName``, or the one to which the pod moves."""

    @staticmethod
    def pod_key(pod: PendingPod) -> str | None:
        return pod.spec.nodeName or pod.moves_to or None

    def filter(self, nodes: int) -> Iterator[Exclusion]:
        row = self.snapshot.rows.get(self.key)
        yield "node(s) didn't match the requested node name", nodes if row is None else nodes & ~(1 << row)


class _Selection(NamedTuple):
    node_selector: tuple[tuple[str, str], ...]
    node_affinity: bytes


class NodeAffinity(Plugin[_Selection]):
    """Exclude nodes that do not match the node selector and one of the required terms. Prefer nodes by the total weight
    of the preferred terms that they match."""

    weight = 2

    def __init__(self, key: _Selection, context: PluginContext) -> None:
        super().__init__(key, context)
        self._affinity = core_v1_pb2.NodeAffinity.FromString(key.node_affinity)

    @staticmethod
    def pod_key(pod: PendingPod) -> _Selection | None:
        spec = pod.spec
        if not (spec.HasField("affinity") or spec.nodeSelector):
            return None
        affinity = spec.affinity.nodeAffinity.SerializeToString(deterministic=True)
        return _Selection(tuple(sorted(spec.nodeSelector.items())), affinity)

    def filter(self, nodes: int) -> Iterator[Exclusion]:
        selected = nodes
        for key, value in self.key.node_selector:
            selected &= self.snapshot.labels.get(key, _NO_LABEL).values.get(value, 0)
        if self._affinity.HasField("requiredDuringSchedulingIgnoredDuringExecution"):
            required = self._affinity.requiredDuringSchedulingIgnoredDuringExecution
            selected &= matching(self.snapshot, required.nodeSelectorTerms)
        yield "node(s) didn't match Pod's node affinity/selector", nodes & ~selected

    def score(self, nodes: int) -> Iterator[Scores]:
        present = self.snapshot.present
        weights: Planes = ()
        for preferred in self._affinity.preferredDuringSchedulingIgnoredDuringExecution:
            term = preferred.preference
            matches = _in_term(self.snapshot, term) if term.matchExpressions or term.matchFields else present
            weights = add(weights, matches, max(preferred.weight, 0))
        by_weight = levels(weights, present)
        yield points(by_weight, 0, max(by_weight, default=0))


_TermLists = tuple[tuple[bytes, ...], ...]


class VolumeBinding(Plugin[_TermLists]):
    """Exclude nodes that the pod's claims do not allow. ``volumes`` finds out which nodes they allow."""

    @staticmethod
    def pod_key(pod: PendingPod) -> _TermLists | None:
        return tuple(map(as_key, pod.claims.terms)) if pod.claims.terms else None

    def filter(self, nodes: int) -> Iterator[Exclusion]:
        for terms in self.key:
            allowed = matching(self.snapshot, map(NodeSelectorTerm.FromString, terms))
            yield "node(s) didn't match PersistentVolume's node affinity", nodes & ~allowed


def _having(snapshot: Snapshot, requirement: Requirement, index: LabelIndex) -> int:
    """Nodes that match a requirement, given the label values of all nodes."""
    if requirement.operator in ("In", "NotIn"):
        listed = 0
        for value in requirement.values:
            listed |= index.values.get(value, 0)
        return listed if requirement.operator == "In" else snapshot.present & ~listed
    if requirement.operator == "Exists":
        return index.nodes
    predicate = compile_requirement(requirement)
    nodes = snapshot.present & ~index.nodes if predicate({}) else 0
    for value, there in index.values.items():
        if predicate({requirement.key: value}):
            nodes |= there
    return nodes


def _in_field(snapshot: Snapshot, requirement: Requirement) -> int:
    """Nodes that match a requirement in ``matchFields``. The only supported field is metadata.name."""
    if requirement.key != "metadata.name":
        return 0
    names = LabelIndex()
    names.nodes = snapshot.present
    names.values = {name: 1 << snapshot.rows[name] for name in requirement.values if name in snapshot.rows}
    return _having(snapshot, requirement, names)


def _in_term(snapshot: Snapshot, term: NodeSelectorTerm) -> int:
    """Nodes that match all requirements of a term. An empty term matches no node."""
    if not term.matchExpressions and not term.matchFields:
        return 0
    nodes = snapshot.present
    for requirement in term.matchExpressions:
        nodes &= _having(snapshot, requirement, snapshot.labels.get(requirement.key, _NO_LABEL))
    for requirement in term.matchFields:
        nodes &= _in_field(snapshot, requirement)
    return nodes


def matching(snapshot: Snapshot, terms: Iterable[NodeSelectorTerm]) -> int:
    """Nodes that match at least one of the terms."""
    either = 0
    for term in terms:
        either |= _in_term(snapshot, term)
    return either
