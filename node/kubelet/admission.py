"""Decides whether the node accepts a new pod, with the reasons of a kubelet. The module has no side effects.

Labels and resources are checked only if the pod's author has chosen the node. A scheduler has checked all other pods,
so they are rejected only if they would not even fit on the empty node.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Final, NamedTuple

from controlplane.kube.node_selection import selects_node
from controlplane.kube.pod_amounts import of_pod
from controlplane.kube.quantity import to_whole
from controlplane.pb.k8s.core_v1_pb2 import Node, Pod
from node.network.host_ports import taken_port
from node.rules.pressure import is_critical
from node.rules.resize import Shortage, find_shortage
from node.rules.static_pods import is_static

__all__ = ["Rejection", "needs_node_object", "rejection_of"]

_OS: Final = "linux"
_OS_LABEL: Final = "kubernetes.io/os"


class Rejection(NamedTuple):
    """The reason and the message in the status of a rejected pod."""

    reason: str
    message: str


def needs_node_object(pod: Pod) -> bool:
    """Return whether the decision depends on what administrators write into the Node: labels and extended resources.

    Static pods must start without the control plane, so they never need the Node.
    """
    spec = pod.spec
    if _was_placed(pod) or is_static(pod):
        return False
    has_affinity = spec.affinity.nodeAffinity.HasField("requiredDuringSchedulingIgnoredDuringExecution")
    return has_affinity or bool(spec.nodeSelector) or any("/" in name for name in of_pod(spec, "requests"))


def rejection_of(
    pod: Pod, running: Sequence[Pod], allocatable: Mapping[str, str], node: Node | None
) -> Rejection | None:
    """Return why the node rejects a pod, or None if it accepts the pod.

    Args:
        running: the node's other pods.
        allocatable: the resources that the agent has reported.
        node: the current Node, if :func:`needs_node_object` is true.
    """
    if port := taken_port(pod, running):
        return Rejection(
            "NodePorts", f"Predicate NodePorts failed: host port {port} is used by another pod of the node"
        )
    if pod.status.HasField("startTime"):
        return None
    if rejection := _for_another_os(pod):
        return rejection
    if _was_placed(pod):
        running, node = (), None
    if node is not None:
        if not selects_node(pod.spec, node):
            why = "Predicate NodeAffinity failed: node(s) didn't match Pod's node affinity/selector"
            return Rejection("NodeAffinity", why)
        allocatable = {**{name: one.string for name, one in node.status.capacity.items()}, **allocatable}
    if is_critical(pod):
        return None
    if "pods" in allocatable and len(running) >= (pods_max := to_whole(allocatable["pods"])):
        return Rejection("OutOfpods", Shortage("pods", 1, len(running), pods_max).message)
    shortage = find_shortage(pod, running, allocatable)
    return None if shortage is None else Rejection(f"OutOf{shortage.resource}", shortage.message)


def _for_another_os(pod: Pod) -> Rejection | None:
    if pod.metadata.labels.get(_OS_LABEL, _OS) != _OS:
        why = f"the pod's label {_OS_LABEL} is not {_OS}, the operating system of the node"
        return Rejection("PodOSSelectorNodeLabelDoesNotMatch", why)
    if pod.spec.os.name not in ("", _OS):
        return Rejection("PodOSNotSupported", f"spec.os.name is {pod.spec.os.name}, but the node runs {_OS}")
    return None


def _was_placed(pod: Pod) -> bool:
    return pod.status.HasField("startTime") or any(one.type == "PodScheduled" for one in pod.status.conditions)
