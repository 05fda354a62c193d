"""Evaluate the constraints that depend only on nodes: node selectors, node affinity, taints and free host ports.

All functions are pure and return sets of nodes (``nodesets``). A label requirement is evaluated once for each value of
its label. So the cost depends on the number of values, not on the number of nodes.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence

from controlplane.kube.labels import Requirement, compile_requirement
from controlplane.kube.tolerations import HARD_EFFECTS, UNSCHEDULABLE, TaintKey, tolerates
from controlplane.pb.k8s.core_v1_pb2 import NodeSelectorTerm, PodSpec, Toleration
from controlplane.scheduler.nodesets import Planes, add, counted
from controlplane.scheduler.table import HostPort, LabelIndex, Snapshot

__all__ = [
    "affinity_nodes",
    "cordoned",
    "matching",
    "not_serving",
    "port_conflicts",
    "preferred_weights",
    "requested_node",
    "untolerated",
]

_NO_LABEL = LabelIndex()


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


def affinity_nodes(snapshot: Snapshot, spec: PodSpec) -> int:
    """Nodes that match the node selector and at least one of the required affinity terms."""
    nodes = snapshot.present
    for key, value in spec.nodeSelector.items():
        nodes &= snapshot.labels.get(key, _NO_LABEL).values.get(value, 0)
    if spec.affinity.nodeAffinity.HasField("requiredDuringSchedulingIgnoredDuringExecution"):
        nodes &= matching(
            snapshot, spec.affinity.nodeAffinity.requiredDuringSchedulingIgnoredDuringExecution.nodeSelectorTerms
        )
    return nodes


def cordoned(snapshot: Snapshot, tolerations: Sequence[Toleration]) -> int:
    """Cordoned nodes, or no nodes if the pod tolerates cordoning, as pods of DaemonSets do."""
    if tolerates(tolerations, UNSCHEDULABLE):
        return 0
    return snapshot.present & ~snapshot.schedulable


def not_serving(snapshot: Snapshot, tolerations: Sequence[Toleration]) -> int:
    """Nodes that are not ready or have just missed heartbeats, except those whose state taint the pod tolerates."""
    nodes = 0
    for taint, there in snapshot.state_taints.items():
        if not tolerates(tolerations, taint):
            nodes |= there
    return nodes


def requested_node(snapshot: Snapshot, node_name: str) -> int:
    """The node that the pod requests in ``nodeName``, or all nodes if it requests none."""
    if not node_name:
        return snapshot.present
    row = snapshot.rows.get(node_name)
    return 0 if row is None else 1 << row


def preferred_weights(snapshot: Snapshot, spec: PodSpec) -> Planes:
    """For every node, the total weight of the preferred terms that it matches."""
    weights: Planes = ()
    for preferred in spec.affinity.nodeAffinity.preferredDuringSchedulingIgnoredDuringExecution:
        term = preferred.preference
        matches = _in_term(snapshot, term) if term.matchExpressions or term.matchFields else snapshot.present
        weights = add(weights, matches, max(preferred.weight, 0))
    return weights


def untolerated(snapshot: Snapshot, tolerations: Sequence[Toleration]) -> tuple[Mapping[TaintKey, int], Planes]:
    """Taints that the pod does not tolerate.

    Returns the nodes with each hard taint, and for every node the number of its soft taints.
    """
    hard: dict[TaintKey, int] = {}
    soft: Planes = ()
    for taint in sorted(snapshot.taints):
        if tolerates(tolerations, taint):
            continue
        if taint[2] in HARD_EFFECTS:
            hard[taint] = snapshot.taints[taint]
        else:
            soft = add(soft, snapshot.taints[taint])
    return hard, soft


def port_conflicts(snapshot: Snapshot, ports: Iterable[HostPort]) -> int:
    """Nodes where one of the host ports is taken. An empty IP address conflicts with every address."""
    taken = 0
    for ip, protocol, number in ports:
        for (other_ip, other_protocol, other_number), pods in snapshot.host_ports.items():
            if (protocol, number) == (other_protocol, other_number) and (not ip or not other_ip or ip == other_ip):
                taken |= counted(pods)
    return taken
