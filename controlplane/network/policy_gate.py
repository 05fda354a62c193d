"""Enforces NetworkPolicies in the processes that relay connections: the network helpers of pods, the userspace proxy,
host ports and the Ingress.

Each agent links a file with its :class:`NodePolicies` into a folder, which the nodes of a local cluster share. A relay
judges each new connection by all files there, with the true client and the final endpoint. So it needs no running
agent. Then it connects from the client's address, so that a node whose file it lacks can judge the connection too.

The network helpers import this module, so it uses only the standard library.
"""

from __future__ import annotations

import json
import logging
import os
import socket
import struct
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

from controlplane.network import netlink
from controlplane.network.allowances import EGRESS, INGRESS, AddressRange, Isolation, NetworkFlow, number_of

__all__ = [
    "AGENT_SOURCE", "FOLDER_VARIABLE", "NO_POLICIES", "NodePolicies", "PolicyGate", "bind_source", "frontend_key",
    "is_local", "policy_folder",
]  # fmt: skip

log = logging.getLogger("quarterdeck.policy")

FOLDER_VARIABLE: Final = "QUARTERDECK_POLICY_FOLDER"
#: The source of probes, and of connections that a relay has already judged. Other programs of the host, such as pods
#: with ``image: host``, send from 127.0.0.1. No pod with its own network can send from here.
AGENT_SOURCE: Final = "127.0.74.9"
_NO_RANGE: Final = (1, 0)
_BIND_ADDRESS_NO_PORT: Final = 24
#: See rtnetlink(7): the request, its attribute, and the type of a local route with its position in the answer.
_GETROUTE, _DESTINATION, _LOCAL, _TYPE_AT = 26, 1, 2, 7


@dataclass(frozen=True, slots=True)
class NodePolicies:
    """The policies of one node, as its relays need them.

    Attributes:
        own_range: the addresses of the node's pods.
        cluster_range: the addresses of all pods.
        node_targets: the addresses of the node, to which its pods can always connect.
        node_sources: the addresses of the node that can always connect to its pods.
        frontends: the endpoints of each address of a Service, by :func:`frontend_key`.
        is_unreadable: the node's file could not be read, so it allows nothing.
        rewrites_sources: the kernel has the rule of ``plan.filter_rules`` that gives a relay its client's address.
    """

    isolation: Isolation = field(default_factory=Isolation)
    own_range: AddressRange = _NO_RANGE
    cluster_range: AddressRange = _NO_RANGE
    node_targets: Sequence[AddressRange] = ()
    node_sources: Sequence[str] = ()
    frontends: Mapping[str, Sequence[tuple[str, int]]] = field(default_factory=dict)
    is_unreadable: bool = False
    rewrites_sources: bool = False

    def allows(self, flow: NetworkFlow) -> bool:
        if self.is_unreadable:
            return False
        may_leave = self.isolation.allows(EGRESS, flow) or any(_has(one, flow.target) for one in self.node_targets)
        return may_leave and (flow.source in self.node_sources or self.isolation.allows(INGRESS, flow))

    def encode(self) -> bytes:
        facts = {name: getattr(self, name) for name in self.__dataclass_fields__}
        isolation = {"policies": self.isolation.policies, "pods": self.isolation.pods}
        return json.dumps(facts | {"isolation": isolation}, sort_keys=True).encode()

    @classmethod
    def decode(cls, data: bytes) -> NodePolicies:
        """Helpers outlive their release, so unknown fields are ignored."""
        facts = {name: value for name, value in json.loads(data).items() if name in cls.__dataclass_fields__}
        return cls(**facts | {"isolation": Isolation.from_json(facts["isolation"])})


#: The name of a file, its inode and its time.
_Version = tuple[str, int, int]
_UNREADABLE: Final = {("", 0, 0): NodePolicies(is_unreadable=True)}


class PolicyGate:
    """Judges connections by the files in ``folder``. Without a folder, all connections pass. While a file cannot be
    read, none does."""

    def __init__(self, folder: Path | None, node: str = "") -> None:
        self.folder = folder
        self._file_name = f"{node}.json"
        self._read: dict[_Version, NodePolicies] = {}

    @classmethod
    def of_environment(cls, node: str = "") -> PolicyGate:
        """Return the gate of a process that an agent or a local cluster has started."""
        folder = os.environ.get(FOLDER_VARIABLE)
        return cls(Path(folder) if folder else None, node)

    def allows(self, flow: NetworkFlow) -> bool:
        """Return whether a flow may reach its target, which is no address of a Service."""
        return _allows(self._nodes(), flow)

    def allowed(self, client: str, endpoints: Iterable[tuple[str, int]], protocol: str) -> Iterator[tuple[str, int]]:
        """Yield the endpoints that a client may reach."""
        return (one for one in endpoints if self.allows(NetworkFlow(client, *one, protocol)))

    def allows_egress(self, flow: NetworkFlow) -> bool:
        """Return whether the policies of a flow's source allow it, even if it leads to the source's own node."""
        return all(node.isolation.allows(EGRESS, flow) for node in self._nodes())

    def lets_out(self, flow: NetworkFlow) -> bool:
        """Return whether a pod's flow may begin. A Service needs one allowed endpoint, which the proxy chooses."""
        nodes = self._nodes()
        key = frontend_key(flow.target, flow.port, flow.protocol)
        known = [node.frontends[key] for node in nodes if key in node.frontends]
        if not known:
            return _allows(nodes, flow)
        flows = [flow._replace(target=ip, port=port) for endpoints in known for ip, port in endpoints]
        return not flows or any(_allows(nodes, one) for one in flows)  # the proxy refuses a Service without endpoints

    def is_pod(self, ip: str) -> bool:
        """Return whether an address is in the cluster's range of pods."""
        return any(_has(node.cluster_range, ip) for node in self._nodes())

    def is_isolated_here(self, ip: str) -> bool:
        """Return whether only :data:`AGENT_SOURCE` counts as the node for the pod at this address."""
        return any(ip in node.isolation.pods[INGRESS] for node in self._nodes()) and is_local(ip)

    def ingress_source(self) -> str:
        """Return the address of the Ingress of ``node``, as in ``network_policies.ingress_pod``; 0.0.0.0: unknown."""
        self._nodes()
        firsts = (one.own_range[0] for (name, _, _), one in self._read.items() if name == self._file_name)
        return socket.inet_ntoa((next(firsts, -1) + 1).to_bytes(4, "big"))

    def choose_source(self, sock: socket.socket, client: str, target: str) -> None:
        """Choose the source address of a relay's new socket. The gate must have allowed the client's flow."""
        nodes = self._nodes()
        among_pods = any(_has(one.cluster_range, client) and _has(one.cluster_range, target) for one in nodes)
        if among_pods and client != target and is_local(client):
            bind_source(sock, client)
        elif self.is_isolated_here(target):
            bind_source(sock, AGENT_SOURCE)
        elif among_pods and any(one.rewrites_sources and _has(one.own_range, client) for one in nodes):
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_PRIORITY, struct.pack("=I", number_of(client)))

    def _nodes(self) -> list[NodePolicies]:
        """Read the files that have changed. Agents replace them by renaming."""
        if self.folder is None:
            return []
        try:
            self._read = dict(self._files(self.folder))
        except FileNotFoundError:
            self._read = {}
        except (OSError, ValueError, KeyError, TypeError) as error:
            if self._read != _UNREADABLE:
                log.warning("event=policies_unreadable folder=%s reason=%r: refusing connections", self.folder, error)
            self._read = _UNREADABLE
        return list(self._read.values())

    def _files(self, folder: Path) -> Iterator[tuple[_Version, NodePolicies]]:
        for name in (one for one in os.listdir(folder) if one.endswith(".json")):
            with suppress(FileNotFoundError):  # the node was removed
                status = os.stat(f"{folder}/{name}")
                version = name, status.st_ino, status.st_mtime_ns
                yield version, self._read.get(version) or NodePolicies.decode((folder / name).read_bytes())


NO_POLICIES: Final = PolicyGate(None)


def policy_folder(state_dir: Path) -> Path:
    """Return the folder of the agent with this state directory."""
    return Path(os.environ.get(FOLDER_VARIABLE) or state_dir / "policies").absolute()


def frontend_key(ip: str, port: int, protocol: str) -> str:
    return f"{ip}:{port}/{protocol.lower()}"


def bind_source(sock: socket.socket, ip: str) -> None:
    """Let a socket send from a local address. It gets its port when it connects."""
    sock.setsockopt(socket.IPPROTO_IP, _BIND_ADDRESS_NO_PORT, 1)
    sock.bind((ip, 0))


def is_local(ip: str) -> bool:
    """Return whether the kernel delivers the packets for an address to this host's own programs."""
    if ip.startswith("127."):
        return True
    request = struct.pack("=BB10x", socket.AF_INET, 32) + netlink.attribute(_DESTINATION, socket.inet_aton(ip))
    with netlink.open_socket(netlink.ROUTE) as link:
        netlink.send(link, _GETROUTE, request)
        try:
            return next(netlink.answers(link))[_TYPE_AT] == _LOCAL
        except OSError:  # the address has no route
            return False


def _allows(nodes: Sequence[NodePolicies], flow: NetworkFlow) -> bool:
    return flow.source == AGENT_SOURCE or all(node.allows(flow) for node in nodes)


def _has(addresses: AddressRange, ip: str) -> bool:
    return addresses[0] <= number_of(ip) <= addresses[1]
