"""What NetworkPolicies allow, as addresses and ports. ``isolation`` computes this from the policies. The kernel's rules
and the processes that relay connections both follow it.

The network helpers of pods import this module, so it uses only the standard library.
"""

from __future__ import annotations

import socket
from bisect import bisect
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Final, NamedTuple

__all__ = ["EGRESS", "INGRESS", "AddressRange", "Allowance", "Isolation", "NetworkFlow", "Ports", "merged", "number_of"]

INGRESS: Final = "Ingress"
EGRESS: Final = "Egress"

#: The first and the last address of a range.
AddressRange = tuple[int, int]


class NetworkFlow(NamedTuple):
    """A new connection, or the first datagram of a stream. ``protocol`` is ``tcp``, ``udp`` or ``sctp``."""

    source: str
    target: str
    port: int
    protocol: str


class Ports(NamedTuple):
    """A range of ports. A named port has one for each pod, with that pod's address as ``target``."""

    protocol: str
    first: int
    last: int
    target: str = ""

    def match(self, flow: NetworkFlow) -> bool:
        is_in_range = self.first <= flow.port <= self.last
        return is_in_range and self.protocol == flow.protocol and self.target in ("", flow.target)


class Allowance(NamedTuple):
    """One rule of a policy. ``peers`` are sorted and do not overlap. None means all peers, or all ports."""

    peers: Sequence[AddressRange] | None
    ports: Sequence[Ports] | None

    def allows(self, peer: str, flow: NetworkFlow) -> bool:
        if self.peers is not None:
            number = number_of(peer)
            before = bisect(self.peers, number, key=lambda one: one[0])
            if not before or self.peers[before - 1][1] < number:
                return False
        return self.ports is None or any(one.match(flow) for one in self.ports)


@dataclass(frozen=True, slots=True)
class Isolation:
    """The policies of one node's pods.

    Attributes:
        policies: the allowances of each direction of a policy, by a name that contains no text from users.
        pods: for each direction, the addresses of the isolated pods, each with the names of its policies.
    """

    policies: dict[str, list[Allowance]] = field(default_factory=dict)
    pods: dict[str, dict[str, list[str]]] = field(default_factory=lambda: {INGRESS: {}, EGRESS: {}})

    def allows(self, direction: str, flow: NetworkFlow) -> bool:
        """Return whether a flow may leave its source (EGRESS), or enter its target (INGRESS). A pod can always connect
        to itself, also through a Service."""
        pod, peer = (flow.target, flow.source) if direction == INGRESS else (flow.source, flow.target)
        if pod == peer or pod not in self.pods[direction]:
            return True
        return any(one.allows(peer, flow) for name in self.pods[direction][pod] for one in self.policies[name])

    @classmethod
    def from_json(cls, value: Mapping[str, Any]) -> Isolation:
        policies = {
            name: [Allowance(peers, ports and [Ports(*one) for one in ports]) for peers, ports in allowances]
            for name, allowances in value["policies"].items()
        }
        return cls(policies, value["pods"])


def number_of(ip: str) -> int:
    return int.from_bytes(socket.inet_aton(ip), "big")


def merged(ranges: Iterable[AddressRange]) -> list[AddressRange]:
    """Return the same addresses as sorted ranges without overlaps."""
    result: list[AddressRange] = []
    for first, last in sorted(set(ranges)):
        if result and first <= result[-1][1] + 1:
            result[-1] = (result[-1][0], max(last, result[-1][1]))
        else:
            result.append((first, last))
    return result
