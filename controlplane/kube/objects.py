"""Functions and constants for objects that several components share: object keys, and the state of nodes and pods. All
functions are pure."""

from __future__ import annotations

from typing import Any, Final, TypeVar

from controlplane.pb.k8s.apps_v1_pb2 import Deployment, ReplicaSet
from controlplane.pb.k8s.core_v1_pb2 import ConfigMap, Container, Event, Namespace, Node, Pod, PodSpec, Service
from controlplane.pb.k8s.discovery_v1_pb2 import EndpointSlice
from controlplane.pb.quarterdeck.v1 import api_pb2

__all__ = [
    "AGENT_CONDITIONS",
    "AGENT_HTTP_PORT",
    "BACKUP_HOOK",
    "BAD_DISK",
    "ENDED_BY_NODE",
    "MIRROR_ANNOTATION",
    "OUT_OF_SERVICE",
    "REMOVAL_TAINT",
    "SHUTTING_DOWN",
    "SLOW_DISK",
    "STOPPED_ANNOTATION",
    "SUSPECT_CONDITION",
    "SUSPECT_TAINT",
    "UNFINISHED",
    "K8sObject",
    "ObjT",
    "TaintKey",
    "containers_of",
    "node_has_bad_disk",
    "node_is_out_of_service",
    "node_is_ready",
    "node_is_silent",
    "node_is_simulated",
    "node_is_suspect",
    "node_relays",
    "node_serves",
    "pod_is_finished",
    "pod_is_ready",
    "queue_key",
    "split_key",
    "state_taint",
]


#: A taint as (key, value, effect).
TaintKey = tuple[str, str, str]

#: Node condition that is True while a node has lost its session or is late, but is not yet NotReady. The endpoints of a
#: Suspect node are removed from load balancing, but its pods stay.
SUSPECT_CONDITION: Final = "Suspect"
#: Key and effect of the taint of a Suspect node.
SUSPECT_TAINT: Final = ("quarterdeck.dev/suspect", "NoSchedule")
#: Key of the taint of a node that an autoscaler drains in order to remove its machine.
REMOVAL_TAINT: Final = "ToBeDeletedByClusterAutoscaler"
#: Key of the taint by which a user confirms that the machine of a node is off.
OUT_OF_SERVICE: Final = "node.kubernetes.io/out-of-service"
#: Message of the Ready condition (False) of a node that is shutting down. Such a node stops its pods in several groups.
SHUTTING_DOWN: Final = "node is shutting down"
#: The beginning of that message if the agent's disk hangs or refuses writes.
BAD_DISK: Final = "the disk has failed"
#: The condition of a node whose disk answers slowly. It has no taint, and exists only while it is true.
SLOW_DISK: Final = "DiskSlow"
#: The annotation of a Node with the port of its agent's metrics and health checks.
AGENT_HTTP_PORT: Final = "quarterdeck.dev/http-port"
#: A Node has this annotation from the goodbye of its agent until an agent registers again.
STOPPED_ANNOTATION: Final = "quarterdeck.dev/stopped"


def queue_key(obj: Any) -> str:
    """The key ``namespace/name`` of an object, or ``name`` if it is cluster-scoped."""
    meta = obj.metadata
    return f"{meta.namespace}/{meta.name}" if meta.namespace else meta.name


def split_key(key: str) -> tuple[str, str]:
    """Split a key into ``(namespace, name)``. The namespace is empty for cluster-scoped objects."""
    namespace, _, name = key.rpartition("/")
    return namespace, name


def _condition_status(node: Node, condition_type: str) -> str:
    for condition in node.status.conditions:
        if condition.type == condition_type:
            return condition.status
    return ""


def node_is_ready(node: Node) -> bool:
    """Whether the Ready condition is True: the agent reports that it can run pods, and the leader receives its
    reports."""
    return _condition_status(node, "Ready") == "True"


def node_is_silent(node: Node) -> bool:
    """Whether the node counts as dead, so that the statuses of its pods are outdated."""
    return _condition_status(node, "Ready") == "Unknown"


def node_is_out_of_service(node: Node) -> bool:
    """Whether the node has the taint ``out-of-service``, with any value and effect."""
    return any(taint.key == OUT_OF_SERVICE for taint in node.spec.taints)


def node_is_suspect(node: Node) -> bool:
    """Whether the session of the node broke or its heartbeat is late, but the node does not count as dead yet."""
    return _condition_status(node, SUSPECT_CONDITION) == "True"


def node_is_simulated(node: Node) -> bool:
    """Whether the node has the annotation with which KWOK selects its nodes."""
    return "kwok.x-k8s.io/node" in node.metadata.annotations


def node_serves(node: Node) -> bool:
    """Whether new pods can be placed on this node: it is ready and not suspect."""
    return node_is_ready(node) and not node_is_suspect(node)


def state_taint(node: Node) -> TaintKey | None:
    """The taint that keeps new pods off a node in its current state, or None if the node serves. It applies even if the
    Node object does not have the taint yet."""
    if node_is_ready(node):
        return (SUSPECT_TAINT[0], "", SUSPECT_TAINT[1]) if node_is_suspect(node) else None
    return f"node.kubernetes.io/{'unreachable' if node_is_silent(node) else 'not-ready'}", "", "NoSchedule"


def node_has_bad_disk(node: Node) -> bool:
    """Whether the node is not ready because its agent reports a failed disk."""
    return any(
        c.type == "Ready" and c.status == "False" and c.message.startswith(BAD_DISK) for c in node.status.conditions
    )


def node_relays(node: Node) -> bool:
    """Whether traffic may be sent to the ready pods on this node. While a node is shutting down, its remaining pods
    still serve."""
    if node_is_suspect(node):
        return False
    ready = next((c for c in node.status.conditions if c.type == "Ready"), None)
    return ready is not None and (
        ready.status == "True" or (ready.status == "False" and ready.message == SHUTTING_DOWN)
    )


def pod_is_finished(pod: Pod) -> bool:
    """Whether the pod has succeeded or failed, and so will never run again."""
    return pod.status.phase in ("Succeeded", "Failed")


def pod_is_ready(pod: Pod) -> bool:
    """Whether the Ready condition of the pod is True."""
    return any(c.type == "Ready" and c.status == "True" for c in pod.status.conditions)


#: The conditions that an agent sets in every pod.
AGENT_CONDITIONS: Final = ("Initialized", "ContainersReady", "Ready", "PodReadyToStartContainers")
#: The reason of the condition DisruptionTarget if the node ends the pod.
ENDED_BY_NODE: Final = "TerminationByKubelet"
#: Annotations with this text in their key define commands that agents run in a pod's containers around a backup.
BACKUP_HOOK: Final = "hook.backup.velero.io/"
#: The annotation of mirror pods, which represent the static pods of a node.
MIRROR_ANNOTATION: Final = "kubernetes.io/config.mirror"


def containers_of(spec: PodSpec) -> tuple[Container, ...]:
    return (*spec.initContainers, *spec.containers)


K8sObject = (
    Namespace
    | Node
    | Pod
    | ReplicaSet
    | Deployment
    | Service
    | EndpointSlice
    | ConfigMap
    | Event
    | api_pb2.Unstructured
)
ObjT = TypeVar(
    "ObjT",
    Namespace,
    Node,
    Pod,
    ReplicaSet,
    Deployment,
    Service,
    EndpointSlice,
    ConfigMap,
    Event,
    api_pb2.Unstructured,
)

#: Selects the pods that may have an address.
UNFINISHED: Final = "status.phase!=Succeeded,status.phase!=Failed"
