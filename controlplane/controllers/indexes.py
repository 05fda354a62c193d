"""Names of the cache indexes that several controllers share. The manager adds them once, before the informers start."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any, Final

from controlplane.client.caches import Caches
from controlplane.controllers.ownership import controller_of
from controlplane.kube.kinds import KINDS, info_of
from controlplane.pb.k8s.apps_v1_pb2 import ControllerRevision, Deployment, ReplicaSet
from controlplane.pb.k8s.core_v1_pb2 import Pod
from controlplane.pb.k8s.discovery_v1_pb2 import EndpointSlice

__all__ = [
    "BY_CONTROLLER",
    "BY_LABEL",
    "BY_NAMESPACE",
    "BY_NODE",
    "BY_OWNER",
    "BY_SERVICE",
    "ORPHANS",
    "add_indexes",
    "add_leader_indexes",
    "label_key",
    "owners",
]

#: uid of the managing controller -> its pods and ReplicaSets.
BY_CONTROLLER: Final = "controller"
#: Namespace -> pods, ReplicaSets and ControllerRevisions that have no controller.
ORPHANS: Final = "orphans"
#: Node name -> pods bound to the node.
BY_NODE: Final = "node"
#: Namespace -> Deployments and ReplicaSets.
BY_NAMESPACE: Final = "namespace"
#: ``label_key()`` -> pods.
BY_LABEL: Final = "label"
#: uid of an owner -> its dependents, for every kind.
BY_OWNER: Final = "owner"
#: namespace/name of a Service -> its EndpointSlices.
BY_SERVICE: Final = "service"


def label_key(namespace: str, key: str, value: str) -> str:
    """The index key of a pod label within a namespace."""
    return f"{namespace}/{key}={value}"


def _controller(obj: Pod | ReplicaSet) -> Iterable[str]:
    owner = controller_of(obj.metadata)
    return () if owner is None else (owner.uid,)


def _orphan(obj: Any) -> Iterable[str]:
    return (obj.metadata.namespace,) if controller_of(obj.metadata) is None else ()


def _node(pod: Pod) -> Iterable[str]:
    return (pod.spec.nodeName,) if pod.spec.nodeName else ()


def _namespace(obj: Deployment | ReplicaSet) -> Iterable[str]:
    return (obj.metadata.namespace,)


def _labels(pod: Pod) -> Iterable[str]:
    return [label_key(pod.metadata.namespace, k, v) for k, v in pod.metadata.labels.items()]


def _service(slice_: EndpointSlice) -> Iterable[str]:
    name = slice_.metadata.labels.get("kubernetes.io/service-name")
    return (f"{slice_.metadata.namespace}/{name}",) if name else ()


def owners(obj: Any) -> Iterable[str]:
    """The uids of an object's owners."""
    return [ref.uid for ref in obj.metadata.ownerReferences]


def add_indexes(caches: Caches) -> None:
    """Add the indexes of this module to the caches."""
    pods, sets = caches.of(Pod), caches.of(ReplicaSet)
    pods.add_index(BY_CONTROLLER, _controller)
    pods.add_index(ORPHANS, _orphan)
    pods.add_index(BY_NODE, _node)
    pods.add_index(BY_LABEL, _labels)
    sets.add_index(BY_CONTROLLER, _controller)
    sets.add_index(ORPHANS, _orphan)
    sets.add_index(BY_NAMESPACE, _namespace)
    caches.of(info_of(ControllerRevision).as_type).add_index(ORPHANS, _orphan)
    caches.of(Deployment).add_index(BY_NAMESPACE, _namespace)
    caches.of(EndpointSlice).add_index(BY_SERVICE, _service)
    for row in KINDS:
        caches.of(row.message).add_index(BY_OWNER, owners)


def add_leader_indexes(caches: Caches) -> None:
    """Add the indexes that the controllers inside the leading replica need."""
    caches.of(Pod).add_index(BY_NODE, _node)
    caches.of(EndpointSlice).add_index(BY_SERVICE, _service)
