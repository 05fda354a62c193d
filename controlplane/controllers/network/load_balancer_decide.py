"""Decides at which nodes LoadBalancer Services and Ingresses are served. This module does no I/O.

A port of the nodes has one user in the whole cluster. A user keeps the ports that it has, and a free port goes to the
oldest user that asks for it. All Ingresses together are one user. The same holds for the ports of each movable address.

A user with a movable address publishes only that one, because the address of a node dies with its machine. The nodes
serve the user at their own addresses too.
"""

from __future__ import annotations

import ipaddress
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Final

from controlplane.kube.conditions import set_condition
from controlplane.kube.ingresses import EXCLUDED_LABEL, HTTPS_PORT, PROXY_ANNOTATION
from controlplane.kube.load_balancers import NODE_ADDRESSES, ON_NODES, is_on_nodes
from controlplane.kube.movable_addresses import SUPPORT_ANNOTATION, MovableAddresses, can_hold
from controlplane.kube.objects import node_has_bad_disk, node_is_ready, pod_is_finished
from controlplane.pb.k8s.core_v1_pb2 import Node, Pod, Service, ServiceStatus

__all__ = [
    "NodePlacement",
    "PortClaim",
    "balancer_address",
    "host_ports_of",
    "place",
    "publish",
    "service_status",
    "supports_movable",
]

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
        published: the addresses in the user's status.
        requested: the movable address that the user asks for; empty: any.
        local_pods: names the user's pods if they must be on the holder of its address; otherwise empty.
    """

    user: str
    ports: frozenset[str]
    is_served: bool
    created_s: int
    nodes: frozenset[str] | None = None
    lack: str = ""
    published: frozenset[str] = frozenset()
    requested: str = ""
    local_pods: str = ""


@dataclass(frozen=True, slots=True)
class NodePlacement:
    """The addresses for a claim. ``reason`` and ``message`` say why all or some nodes are missing. ``ports``
    are the ports of the nodes that the user has.

    Attributes:
        addresses: those of the nodes that serve the user.
        published: those for the user's status.
        movable, movable_ports: the user's movable address, if it has one, and its ports there.
    """

    addresses: tuple[str, ...] = ()
    reason: str = ""
    message: str = ""
    ports: frozenset[str] = frozenset()
    published: tuple[str, ...] = ()
    movable: str = ""
    movable_ports: frozenset[str] = frozenset()


def balancer_address(node: Node | None) -> str:
    """Return the address at which a node takes traffic from outside. Empty if it takes none. Forwarding needs no
    disk."""
    if node is None or not (node_is_ready(node) or node_has_bad_disk(node)) or EXCLUDED_LABEL in node.metadata.labels:
        return ""
    if node.metadata.annotations.get(PROXY_ANNOTATION) == "false":
        return ""
    return next((one.address for one in node.status.addresses if one.type == "InternalIP" and _is_ip(one.address)), "")


def supports_movable(node: Node) -> bool:
    """Whether a node serves movable addresses, and its own one even if no status publishes that. Kubelets do not."""
    return SUPPORT_ANNOTATION in node.metadata.annotations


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


def publish(
    claims: Sequence[PortClaim],
    placements: Mapping[str, NodePlacement],
    before: Mapping[str, NodePlacement],
    nodes: Collection[Node],
    pool: MovableAddresses,
    taken: Mapping[tuple[str, str], str],
) -> dict[str, NodePlacement]:
    """Add the movable and the published addresses to the result of :func:`place`.

    Args:
        taken: the other users of addresses, by address and port.
    """
    ready = {ip: node for node in nodes if (ip := balancer_address(node))}
    unable = {ip for ip, node in ready.items() if not supports_movable(node)}
    cordoned = {ip for ip, node in ready.items() if node.spec.unschedulable} - unable
    is_open = any(map(supports_movable, nodes))
    ports = _MovablePorts(pool, taken, nodes)
    current = {one.user: _current_address(one, before.get(one.user), pool) for one in claims}

    def rank(claim: PortClaim) -> tuple[bool, bool, bool, int, str]:
        has_more_ports = claim.user in before and not claim.ports <= before[claim.user].movable_ports
        return not current[claim.user], has_more_ports, not claim.requested, claim.created_s, claim.user

    result: dict[str, NodePlacement] = {}
    for claim in sorted(claims, key=rank):
        placement = placements[claim.user]
        movable, why_not = ports.give(claim, current[claim.user]) if is_open or current[claim.user] else ("", "")
        if movable:
            published = (movable, *(ip for ip in placement.addresses if ip in unable))[:_ADDRESSES_MAX]
            placement = replace(placement, movable=movable, movable_ports=claim.ports, reason="", message="")
        else:
            published = tuple(ip for ip in placement.addresses if ip not in cordoned) or placement.addresses
        if why_not:
            message = "; ".join(filter(None, (placement.message, why_not)))
            placement = replace(placement, reason=placement.reason or "NoMovableAddress", message=message)
        result[claim.user] = replace(placement, published=published)
    return result


def _current_address(claim: PortClaim, before: NodePlacement | None, pool: MovableAddresses) -> str:
    """Return the movable address that a user has, unless it asks for another one."""
    had = {before.movable} if before is not None else claim.published
    asks = claim.requested in pool.ips
    return next((ip for ip in pool.ips if ip in had and (not asks or ip == claim.requested)), "")


class _MovablePorts:
    """The users of the ports of the movable addresses."""

    def __init__(self, pool: MovableAddresses, taken: Mapping[tuple[str, str], str], nodes: Collection[Node]) -> None:
        self._ips = pool.ips
        self._api_port = f"{pool.api_port}/TCP"
        self._users = {**taken, **{(ip, self._api_port): "the API" for ip in pool.ips[:1] if pool.api_port}}
        able = [node for node in nodes if EXCLUDED_LABEL not in node.metadata.labels]
        #: The names of the nodes that can hold each address.
        self._holders = {ip: {node.metadata.name for node in able if can_hold(node, ip)} for ip in pool.ips}
        #: For each address, the user that decides which machines can hold it.
        self._local: dict[str, PortClaim] = {}

    def give(self, claim: PortClaim, current: str) -> tuple[str, str]:
        """Give a user an address. Return it, or an empty text, and the reason if it is not what the user wants."""
        if not self._ips:
            return "", ""
        if self._api_port in claim.ports - {f"{HTTPS_PORT}/TCP"}:  # agents refuse it at every address
            return "", f"port {self._api_port} belongs to the API: choose another port"
        # An address moves with the pods of a user whose policy is Local, which disturbs its other users.
        shared = {ip for ip, _ in self._users} if claim.local_pods else self._local.keys()
        in_order = sorted(self._ips, key=lambda ip: (ip != current, ip in shared))
        choices = [claim.requested] if claim.requested in self._ips else in_order
        free = next((ip for ip in choices if not self._obstacle(claim, ip)), "")
        if not free:
            remedy = "change its loadBalancerIP" if claim.requested in self._ips else "add one with `qd address add`"
            return "", f"no movable address is free, because {self._obstacle(claim, choices[0])}: {remedy}"
        self._users.update(dict.fromkeys(((free, port) for port in claim.ports), claim.user))
        if claim.local_pods:
            self._local[free] = claim
        if claim.requested not in ("", free):
            return free, "its loadBalancerIP is not a movable address: add it with `qd address add`"
        return free, ""

    def _obstacle(self, claim: PortClaim, ip: str) -> str:
        if not self._holders[ip] or (claim.nodes and claim.nodes.isdisjoint(self._holders[ip])):
            return f"no node that can serve it runs as root in the network of {ip}"
        for port in sorted(claim.ports):
            if (user := self._users.get((ip, port), claim.user)) != claim.user:
                return f"port {port} of {ip} is used by {user}"
        if claim.local_pods and (other := self._local.get(ip, claim)).local_pods != claim.local_pods:
            return f"{ip} follows the pods of {other.user}, whose externalTrafficPolicy is Local too"
        return ""


def service_status(service: Service, placement: NodePlacement | None, now_s: int) -> ServiceStatus:
    """Return the status that a Service should have. Without a placement, only what the manager wrote is removed."""
    status = ServiceStatus()
    status.CopyFrom(service.status)
    if is_on_nodes(service):
        del status.loadBalancer.ingress[:]
    if placement is None:
        _remove_condition(status, ON_NODES)
        _remove_condition(status, NODE_ADDRESSES)
        return status
    for ip in placement.published:
        status.loadBalancer.ingress.add(ip=ip, ipMode="VIP")
    _set_condition(status, ON_NODES, placement.published, placement.reason, placement.message, now_s)
    if placement.published == placement.addresses:
        _remove_condition(status, NODE_ADDRESSES)
    else:
        _set_condition(status, NODE_ADDRESSES, placement.addresses, "NoNodes", "", now_s)
    return status


def _set_condition(
    status: ServiceStatus, kind: str, addresses: Sequence[str], reason: str, message: str, now_s: int
) -> None:
    """List addresses in a condition. If there are none, it is false, with ``reason`` and ``message``."""
    reason = "Served" if addresses else reason
    set_condition(status, kind, str(bool(addresses)), reason, ",".join(addresses) or message, now_s)


def _remove_condition(status: ServiceStatus, kind: str) -> None:
    for condition in [one for one in status.conditions if one.type == kind]:
        status.conditions.remove(condition)
