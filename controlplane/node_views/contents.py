"""The parts of objects that views contain. A change of any other part reaches no node. The functions are pure."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final, NamedTuple

from controlplane.kube.encoding.originals import copy_of
from controlplane.kube.ingresses import INGRESS_CLASSES, INGRESSES
from controlplane.kube.kinds import info_of
from controlplane.kube.movable_addresses import NAMESPACE
from controlplane.kube.network_policies import NETWORK_POLICIES
from controlplane.kube.objects import SUSPECT_CONDITION
from controlplane.network.plan import ADDRESS_ANNOTATION
from controlplane.pb.k8s.certificates_v1_pb2 import ClusterTrustBundle
from controlplane.pb.k8s.core_v1_pb2 import Namespace, Node, Service
from controlplane.pb.k8s.discovery_v1_pb2 import EndpointSlice

__all__ = [
    "CARRIED", "INGRESS_SECRETS", "KINDS", "NODES", "OWN_NODE", "POD_OBJECTS", "POLICIES", "SHARED_PARTS",
    "TRUST_BUNDLES", "CarriedKey", "own_part_of_node",
]  # fmt: skip

NODES: Final = info_of(Node).resource
#: The topic with the Node of the follower.
OWN_NODE: Final = "own node"
#: The resource for which a node gets the topics of ``policies``.
POLICIES: Final[str] = NETWORK_POLICIES.resource
#: A node asks for this to get the objects of its pods. An empty topic with this name shows that the replica sends them.
POD_OBJECTS: Final = "objects of pods"
#: The resources of these objects.
CARRIED: Final = ("configmaps", "secrets")
#: The topic with the resource version of each Secret that a served Ingress names, by ``CarriedKey.topic``. The version
#: is empty if the Secret does not exist. A node asks for the topic by its name.
INGRESS_SECRETS: Final = "secrets of ingresses"
TRUST_BUNDLES: Final = info_of(ClusterTrustBundle).resource


class CarriedKey(NamedTuple):
    """A ConfigMap or Secret. Its topic has one entry with an empty key, or none if the object does not exist. The entry
    is an ``Object``, or empty if the replica cannot read the object."""

    resource: str
    namespace: str
    name: str

    @property
    def topic(self) -> str:
        return f"{self.resource} {self.namespace}/{self.name}"


def _without_bookkeeping(obj: Any) -> Any:
    part = copy_of(obj)
    for name in ("resourceVersion", "generation", "managedFields", "ownerReferences"):
        part.metadata.ClearField(name)
    return part


def _part_of_slice(whole: EndpointSlice) -> EndpointSlice:
    part: EndpointSlice = _without_bookkeeping(whole)
    for endpoint in part.endpoints[:]:
        target = endpoint.targetRef
        if uid := target.uid:
            target.Clear()
            target.uid = uid
    return part


def _part_of_node(whole: Node) -> Node:
    part, meta, status = Node(), whole.metadata, whole.status
    part.metadata.name, part.metadata.creationTimestamp.seconds = meta.name, meta.creationTimestamp.seconds
    if address := meta.annotations.get(ADDRESS_ANNOTATION):
        part.metadata.annotations[ADDRESS_ANNOTATION] = address
    part.spec.podCIDR = whole.spec.podCIDR
    part.status.addresses.extend(one for one in status.addresses if one.type == "InternalIP")
    part.status.daemonEndpoints.CopyFrom(status.daemonEndpoints)
    for one in status.conditions:
        if one.type in ("Ready", SUSPECT_CONDITION) and one.status == "True":
            part.status.conditions.add(type=one.type, status=one.status)
    return part


def own_part_of_node(whole: Node) -> Node:
    """Return what a node gets of its own Node."""
    part = _part_of_node(whole)
    part.metadata.labels.update(whole.metadata.labels)
    part.spec.unschedulable = whole.spec.unschedulable
    return part


_PARTS: Final[dict[Any, Callable[[Any], Any]]] = {
    Node: _part_of_node,
    Service: _without_bookkeeping,
    EndpointSlice: _part_of_slice,
    INGRESSES: _without_bookkeeping,
    INGRESS_CLASSES: _without_bookkeeping,
    info_of(ClusterTrustBundle).as_type: _without_bookkeeping,
    Namespace: lambda one: _without_bookkeeping(one) if one.metadata.name == NAMESPACE else None,
}
#: The kinds that all nodes share, by their resource. That is also the name of their topic.
KINDS: Final = {info_of(kind).resource: kind for kind in _PARTS}
#: For each of these resources, the function that returns the part of an object, or None if nodes do not need it.
SHARED_PARTS: Final = {resource: _PARTS[kind] for resource, kind in KINDS.items()}
