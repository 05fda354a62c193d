"""The addresses that move between the machines of a cluster. This module does no I/O.

``qd address api`` and ``qd address`` store them in keys that only administrators read. The machines with a replica copy
them to an annotation of the Namespace ``kube-system``, where the manager and the agents find them.
"""

from __future__ import annotations

import re
from dataclasses import dataclass
from functools import lru_cache
from ipaddress import IPv4Address, IPv4Network
from typing import Final, Self

from controlplane.pb.k8s.core_v1_pb2 import Namespace, Node

__all__ = [
    "ADDRESSES_MAX",
    "ANNOTATION",
    "NAMESPACE",
    "NETWORKS_MAX",
    "SUPPORT_ANNOTATION",
    "MovableAddresses",
    "can_hold",
]

NAMESPACE: Final = "kube-system"
#: The annotation of that Namespace. Its value is :meth:`MovableAddresses.encode`.
ANNOTATION: Final = "quarterdeck.dev/movable-addresses"
#: An agent that knows movable addresses sets this annotation of its Node. It lists the networks whose addresses its
#: machine can hold, separated by commas, or is ``none``.
SUPPORT_ANNOTATION: Final = "quarterdeck.dev/movable-address-networks"
NETWORKS_MAX: Final = 16
#: The holder of each address broadcasts several frames a second.
ADDRESSES_MAX: Final = 32
_ENTRY: Final = re.compile(r"([0-9.]{7,15})(?::([0-9]{1,5}))?")


@dataclass(frozen=True, slots=True)
class MovableAddresses:
    """IPv4 addresses. If ``api_port`` is not 0, the first one also serves the API at that port."""

    ips: tuple[str, ...] = ()
    api_port: int = 0

    def api_port_of(self, ip: str) -> int:
        """Return the port at which an address serves the API, or 0."""
        return self.api_port if self.ips[:1] == (ip,) else 0

    def encode(self) -> str:
        """Return a text such as ``10.0.0.100:7410,10.0.0.101``."""
        return ",".join(f"{ip}:{port}" if (port := self.api_port_of(ip)) else ip for ip in self.ips)

    @classmethod
    def of(cls, namespace: Namespace | None) -> Self:
        """Return the addresses in the annotation of the Namespace."""
        return cls.decode(namespace.metadata.annotations.get(ANNOTATION, "") if namespace is not None else "")

    @classmethod
    def decode(cls, text: str) -> Self:
        """Parse the result of :meth:`encode`. Entries that are not IPv4 addresses are left out."""
        ports: dict[str, int] = {}
        for entry in text.split(",")[: ADDRESSES_MAX + 1]:
            if (found := _ENTRY.fullmatch(entry.strip())) and _is_ip(found[1]):
                ports.setdefault(found[1], int(found[2] or 0))
        return cls(tuple(ports), next(iter(ports.values()), 0))


def can_hold(node: Node, ip: str) -> bool:
    """Whether the machine of a node can take an address."""
    texts = node.metadata.annotations.get(SUPPORT_ANNOTATION, "").split(",")[:NETWORKS_MAX]
    return any(IPv4Address(ip) in network for text in texts if (network := _network(text)) is not None)


@lru_cache(maxsize=256)
def _network(text: str) -> IPv4Network | None:
    try:
        return IPv4Network(text)
    except ValueError:
        return None


def _is_ip(text: str) -> bool:
    try:
        IPv4Address(text)
    except ValueError:
        return False
    return True
