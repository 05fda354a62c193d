"""Predict the Node that a new machine of a group would register. All functions are pure."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from typing import Final

from controlplane.base.event_loop.cooperative import let_others_run
from controlplane.cloud.node_marks import CANDIDATE_TAINT, closed_at_s
from controlplane.cloud.provider import NodeGroup
from controlplane.controllers.cluster_time import Age
from controlplane.kube.objects import REMOVAL_TAINT, SUSPECT_TAINT, node_is_ready, node_is_silent
from controlplane.pb.k8s.core_v1_pb2 import Node, Pod
from controlplane.scheduler.resources import PODS, pod_requests

__all__ = ["guessed_template", "is_starting", "learned_template", "new_node", "template_of", "zones_of"]

_ZONE: Final = "topology.kubernetes.io/zone"
_HOSTNAME: Final = "kubernetes.io/hostname"
#: The name of a template. A label with this value gets the name of each new node.
_OWN_NAME: Final = "<name>"
#: The labels that agents and the cloud controllers give to every node.
_AUTOMATIC_LABELS: Final = (
    "kubernetes.io/arch",
    "kubernetes.io/os",
    "node.kubernetes.io/instance-type",
    "topology.kubernetes.io/region",
)
#: Prefixes of the taints that a node has only until it is set up.
_STARTUP_TAINTS: Final = (
    "ignore-taint.cluster-autoscaler.kubernetes.io/",
    "startup-taint.cluster-autoscaler.kubernetes.io/",
    "node.cloudprovider.kubernetes.io/uninitialized",
    "node.kubernetes.io/network-unavailable",
    "node.kubernetes.io/not-ready",
)
#: Prefixes of the taints that show a state of one node.
_STATE_TAINTS: Final = (
    *_STARTUP_TAINTS,
    "status-taint.cluster-autoscaler.kubernetes.io/",
    "node.cloudprovider.kubernetes.io/",
    "node.kubernetes.io/",
    SUSPECT_TAINT[0],
    CANDIDATE_TAINT,
    REMOVAL_TAINT,
)
#: The annotation by which ``node_kinds`` recognizes a kubelet.
_KUBELET: Final = "volumes.kubernetes.io/controller-managed-attach-detach"
_PLENTY: Final = "1P"


def is_starting(node: Node, group: NodeGroup, age_s: Age) -> bool:
    """Whether a new node has registered, but is not set up yet."""
    let_others_run()
    is_young = age_s(node.metadata.creationTimestamp.seconds) < group.max_node_provision_time_s
    if not is_young or node_is_silent(node) or node.spec.unschedulable or closed_at_s(node) is not None:
        return False
    lacks_zone = bool(group.zones) and _ZONE not in node.metadata.labels
    return lacks_zone or not node_is_ready(node) or any(one.key.startswith(_STARTUP_TAINTS) for one in node.spec.taints)


def learned_template(nodes: Sequence[Node]) -> Node:
    """The last of these nodes, without the labels, taints and resources that any other one lacks."""
    sample, made = nodes[-1], Node()
    labels, resources = set(sample.metadata.labels), set(sample.status.allocatable or sample.status.capacity)
    taints = {(one.key, one.value, one.effect) for one in sample.spec.taints if not one.key.startswith(_STATE_TAINTS)}
    for node in nodes:
        let_others_run()
        labels.intersection_update(node.metadata.labels)
        resources.intersection_update(node.status.allocatable or node.status.capacity)
        taints.intersection_update((one.key, one.value, one.effect) for one in node.spec.taints)
    for key in labels:
        value = sample.metadata.labels[key]
        made.metadata.labels[key] = _OWN_NAME if value == sample.metadata.name else value
    for key, value, effect in sorted(taints):
        made.spec.taints.add(key=key, value=value, effect=effect)
    for name in resources:
        made.status.allocatable[name].CopyFrom((sample.status.allocatable or sample.status.capacity)[name])
    made.status.nodeInfo.containerRuntimeVersion = sample.status.nodeInfo.containerRuntimeVersion
    made.status.nodeInfo.kubeletVersion = sample.status.nodeInfo.kubeletVersion
    made.status.declaredFeatures.extend(sample.status.declaredFeatures)
    if _KUBELET in sample.metadata.annotations:
        made.metadata.annotations[_KUBELET] = "true"
    return made


def guessed_template(others: Sequence[Node], waiting: Iterable[Pod]) -> Node:
    """A template for a group that has never had a node: a machine that runs the same program as the other nodes, and
    has all resources and labels that the pods ask for."""
    made = learned_template(others) if others else Node()
    del made.spec.taints[:]
    made.status.allocatable[PODS].string = _PLENTY
    for pod in waiting:
        made.metadata.labels.update(pod.spec.nodeSelector)
        for name in pod_requests(pod):
            made.status.allocatable[name].string = _PLENTY
    return made


def template_of(group: NodeGroup, learned: Node) -> Node:
    """Replace the parts of a learned or guessed template that the provider knows."""
    if (given := group.template) is None:
        return learned
    made = Node()
    made.CopyFrom(learned)
    for key, value in learned.metadata.labels.items():
        if key not in _AUTOMATIC_LABELS and value != _OWN_NAME:
            del made.metadata.labels[key]
    made.metadata.labels.update(given.metadata.labels)
    made.spec.CopyFrom(given.spec)
    if given.status.allocatable:
        made.status.ClearField("allocatable")
    made.status.MergeFrom(given.status)
    return made


def zones_of(group: NodeGroup, nodes: Mapping[str, Node]) -> Sequence[str]:
    """The zones that the machines get in turn, by their position in the group. If the provider does not say, the next
    machines are expected in the zones that have the fewest."""
    if group.zones:
        return group.zones
    counts = Counter(nodes[name].metadata.labels.get(_ZONE, "") for name in group.nodes if name in nodes)
    found = sorted(filter(None, counts), key=lambda zone: (counts[zone], zone))
    registered = counts.total()
    return [found[(position - registered) % len(found)] for position in range(len(found))]


def new_node(template: Node, name: str, position: int, zones: Sequence[str]) -> Node:
    """The ready Node of the machine with this position in its group."""
    made = Node()
    made.CopyFrom(template)
    made.metadata.name = name
    labels = made.metadata.labels
    labels.update({key: name for key, value in labels.items() if value == _OWN_NAME} | {_HOSTNAME: name})
    if zones:
        labels[_ZONE] = zones[position % len(zones)]
    del made.status.conditions[:]
    made.status.conditions.add(type="Ready", status="True")
    return made
