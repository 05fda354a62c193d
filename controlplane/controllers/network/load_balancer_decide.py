"""Decides at which nodes LoadBalancer Services and Ingresses are served. This module does no I/O.

A port of the nodes has one user in the whole cluster. A user keeps the ports that it has, and a free port goes to the
oldest user that asks for it. All Ingresses together are one user.
"""

from __future__ import annotations

import ipaddress
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Final

from controlplane.kube.ingresses import EXCLUDED_LABEL, PROXY_ANNOTATION
from controlplane.kube.load_balancers import ON_NODES, is_on_nodes
from controlplane.kube.objects import node_is_ready, pod_is_finished
from controlplane.pb.k8s.core_v1_pb2 import Node, Pod, Service, ServiceStatus

__all__ = ["NodePlacement", "PortClaim", "balancer_address", "host_ports_of", "place", "service_status"]

#: The maximum number of addresses in a status.
_ADDRESSES_MAX: Final = 500


@dataclass(frozen=True, slots=True)
class PortClaim:
    """A request for ports of the nodes.

    Attributes:
        user: who needs the ports, as messages name it: ``Service default/web``.
        ports: such as ``80/TCP``.
        is_served: the user has addresses already.
        nodes: the names of the nodes that can serve the user; None: all nodes can.
        lack: what the other nodes lack, as the end of the sentence "no ready node …".
    """

    user: str
    ports: frozenset[str]
    is_served: bool
    created_s: int
    nodes: frozenset[str] | None = None
    lack: str = ""


@dataclass(frozen=True, slots=True)
class NodePlacement:
    """The addresses for a claim. ``reason`` and ``message`` say why all or some nodes are missing. ``ports``
    are the ports that the user has."""

    addresses: tuple[str, ...] = ()
    reason: str = ""
    message: str = ""
    ports: frozenset[str] = frozenset()


def balancer_address(node: Node | None) -> str:
    """Return the address at which a node takes traffic from outside. Empty if it takes none."""
    if node is None or not node_is_ready(node) or EXCLUDED_LABEL in node.metadata.labels:
        return ""
    if node.metadata.annotations.get(PROXY_ANNOTATION) == "false":
        return ""
    return next((one.address for one in node.status.addresses if one.type == "InternalIP" and _is_ip(one.address)), "")


def _is_ip(text: str) -> bool:
    try:
        ipaddress.IPv4Address(text)
    except ValueError:
        return False
    return True


def host_ports_of(pod: Pod | None) -> list[str]:
    """Return the ports of its node that a pod uses, such as ``80/TCP``."""
    if pod is None or not pod.spec.nodeName or pod_is_finished(pod):
        return []
    ports = (port for container in (*pod.spec.initContainers, *pod.spec.containers) for port in container.ports)
    return [f"{port.hostPort}/{port.protocol or 'TCP'}" for port in ports if port.hostPort]


def place(
    claims: Sequence[PortClaim],
    addresses: Mapping[str, str],
    pods: Mapping[str, Sequence[Pod]],
    before: Mapping[str, NodePlacement],
) -> dict[str, NodePlacement]:
    """Return the placement of each claim, by its user.

    Args:
        addresses: the address of each node that takes traffic from outside, by the node's name.
        pods: for each port of a claim, the pods that have it as a host port.
        before: the previous result. It is empty in a new term; then the users that have addresses come first.
    """
    holders = {port: one.user for one in claims if one.user in before for port in one.ports & before[one.user].ports}

    def rank(claim: PortClaim) -> tuple[bool, bool, int, str]:
        wants_held_port = any(holders.get(port, claim.user) != claim.user for port in claim.ports)
        return wants_held_port, not claim.is_served, claim.created_s, claim.user

    users: dict[str, str] = {}
    placements: dict[str, NodePlacement] = {}
    for claim in sorted(claims, key=rank):
        if taken := min(claim.ports & users.keys(), default=""):
            why = f"port {taken} of the nodes is used by {users[taken]}"
            placements[claim.user] = NodePlacement((), "PortInUse", why)
        else:
            users.update(dict.fromkeys(claim.ports, claim.user))
            placements[claim.user] = replace(_on_free_nodes(claim, addresses, pods), ports=claim.ports)
    return placements


def _on_free_nodes(claim: PortClaim, addresses: Mapping[str, str], pods: Mapping[str, Sequence[Pod]]) -> NodePlacement:
    if not addresses:
        why = f"no node is ready, has an IPv4 address, runs a proxy and lacks the label {EXCLUDED_LABEL}"
        return NodePlacement((), "NoNodes", why)
    able = {name: ip for name, ip in addresses.items() if claim.nodes is None or name in claim.nodes}
    if not able:
        return NodePlacement((), "NoNodes", f"no ready node {claim.lack}")
    taken = {
        able[node]: f"port {port} of node {node} is a host port of pod {pod.metadata.namespace}/{pod.metadata.name}"
        for port in sorted(claim.ports)
        for pod in pods[port]
        if (node := pod.spec.nodeName) in able
    }
    free = tuple(sorted(set(able.values()) - taken.keys())[:_ADDRESSES_MAX])
    return NodePlacement(free, "PortInUse", min(taken.values())) if taken else NodePlacement(free)


def service_status(service: Service, placement: NodePlacement | None, now_s: int) -> ServiceStatus:
    """Return the status that a Service should have. Without a placement, only what the manager wrote is removed."""
    status = ServiceStatus()
    status.CopyFrom(service.status)
    if is_on_nodes(service):
        del status.loadBalancer.ingress[:]
    condition = next((one for one in status.conditions if one.type == ON_NODES), None)
    if placement is None:
        if condition is not None:
            status.conditions.remove(condition)
        return status
    for ip in placement.addresses:
        status.loadBalancer.ingress.add(ip=ip, ipMode="VIP")
    if condition is None:
        condition = status.conditions.add(type=ON_NODES)
    state = "True" if placement.addresses else "False"
    if condition.status != state:
        condition.status = state
        condition.lastTransitionTime.seconds = now_s
    condition.reason = "Served" if placement.addresses else placement.reason
    condition.message = ",".join(placement.addresses) or placement.message
    return status
