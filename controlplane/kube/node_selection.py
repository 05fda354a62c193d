"""Match one node against node selectors and required node affinity. The scheduler has its own form of these rules,
which matches all nodes at once."""

from __future__ import annotations

from typing import Final

from controlplane.kube.labels import compile_requirement
from controlplane.pb.k8s.core_v1_pb2 import Node, NodeSelector, NodeSelectorTerm, PodSpec

__all__ = ["matches_node", "selects_node"]

_NAME_FIELD: Final = "metadata.name"


def selects_node(spec: PodSpec, node: Node) -> bool:
    """Return whether the node selector and the required node affinity of a pod allow a node."""
    labels, affinity = node.metadata.labels, spec.affinity.nodeAffinity
    if any(labels.get(key) != value for key, value in spec.nodeSelector.items()):
        return False
    if not affinity.HasField("requiredDuringSchedulingIgnoredDuringExecution"):
        return True
    return matches_node(affinity.requiredDuringSchedulingIgnoredDuringExecution, node)


def matches_node(selector: NodeSelector, node: Node) -> bool:
    """Return whether a node matches all requirements of at least one term. An empty term matches no node."""
    return any(_matches(term, node) for term in selector.nodeSelectorTerms)


def _matches(term: NodeSelectorTerm, node: Node) -> bool:
    if not term.matchExpressions and not term.matchFields:
        return False
    fields = {_NAME_FIELD: node.metadata.name}
    return all(compile_requirement(one)(node.metadata.labels) for one in term.matchExpressions) and all(
        one.key == _NAME_FIELD and compile_requirement(one)(fields) for one in term.matchFields
    )
