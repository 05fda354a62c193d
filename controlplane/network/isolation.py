"""Decides what NetworkPolicies allow for the pods of one node. The module has no side effects.

An invalid peer or port allows nothing. Each namespace has a budget for its rules, so that it cannot delay the policies
of the others. Rules beyond the budget allow nothing, and their pods stay isolated.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from ipaddress import AddressValueError, IPv4Address, IPv4Network
from typing import Final

from controlplane.kube.labels import compile_selector
from controlplane.kube.network_policies import INGRESS_MEMBER, PolicyRule, directions_of, groups_of, numbers_of_port
from controlplane.network.allowances import (
    EGRESS,
    INGRESS,
    AddressRange,
    Allowance,
    Isolation,
    Ports,
    merged,
    number_of,
)
from controlplane.pb.k8s.core_v1_pb2 import Pod
from controlplane.pb.k8s.networking_v1_pb2 import IPBlock, NetworkPolicy, NetworkPolicyPeer, NetworkPolicyPort

__all__ = ["IsolatedPods", "PeerGroups", "excludes_pods", "isolate_pods", "range_of", "ranges_of"]

#: The budget of one namespace on one node. Each member of a group costs 1.
NAMESPACE_COST_MAX = 4_000_000
#: ``nft`` loads many small rules much more slowly than one large set.
_RULE_COST: Final = 1000
_ELEMENT_COST: Final = 16
_GROUP_COST: Final = 100
_PROTOCOLS: Final = {"": "tcp", "TCP": "tcp", "UDP": "udp", "SCTP": "sctp"}
#: Policies say "only the internet" by excluding the private ranges, which contain the pods of most clusters.
_USUAL_POD_RANGE: Final = "10.42.0.0/16"
#: Local clusters and old clusters have their pods here. No address of the internet is in these ranges.
_OTHER_POD_RANGES: Final = ("127.0.0.0/8", "240.0.0.0/4")

#: The members of each ``PeerGroup``, by its name.
PeerGroups = Mapping[str, Collection[str]]


@dataclass(frozen=True, slots=True)
class IsolatedPods:
    """The pods that a policy selects, and what they may do.

    Attributes:
        too_large: the policies whose rules exceed the budget of their namespace, as ``namespace/name``.
    """

    pods: Sequence[Pod]
    isolation: Isolation
    too_large: Sequence[str]


def isolate_pods(policies: Iterable[NetworkPolicy], pods: Iterable[Pod], groups: PeerGroups) -> IsolatedPods:
    """Apply the policies to ``pods``, the unfinished pods of a node."""
    pods = [pod for pod in pods if not pod.spec.hostNetwork and _is_ipv4(pod.status.podIP)]
    isolation = Isolation()
    isolated: dict[str, Pod] = {}
    budgets: dict[str, _Budget] = defaultdict(_Budget)
    too_large = []
    for number, policy in enumerate(sorted(policies, key=lambda one: (one.metadata.namespace, one.metadata.name))):
        namespace = policy.metadata.namespace
        selects = compile_selector(policy.spec.podSelector)
        own = [pod for pod in pods if pod.metadata.namespace == namespace and selects(pod.metadata.labels)]
        for direction, rules in directions_of(policy.spec) if own else ():
            name = f"{direction}/policy{number}"
            isolation.policies[name] = []
            reader = _RuleReader(direction, own, groups, budgets[namespace])
            try:
                for rule in rules:
                    isolation.policies[name] += reader.allowances(rule)
            except _OverBudgetError:
                too_large.append(f"{namespace}/{policy.metadata.name}")
            for pod in own:
                isolated[pod.status.podIP] = pod
                isolation.pods[direction].setdefault(pod.status.podIP, []).append(name)
    return IsolatedPods(list(isolated.values()), isolation, too_large)


def excludes_pods(block: IPBlock) -> bool:
    """Return whether an exception of a block has the usual range of pods. The block then has no pods in any cluster."""
    first, last = range_of(_USUAL_POD_RANGE)
    try:
        return any(start <= first and last <= end for start, end in map(range_of, getattr(block, "except")))
    except ValueError:
        return False


def ranges_of(block: IPBlock, further_exceptions: Sequence[str] = ()) -> list[AddressRange]:
    """Return the ranges of a block without its exceptions. Invalid blocks and those of IPv6 have none."""
    try:
        start, end = range_of(block.cidr)
        holes = sorted(map(range_of, [*getattr(block, "except"), *further_exceptions]))
    except ValueError:
        return []
    ranges = []
    for first, last in holes:
        ranges.append((start, min(first - 1, end)))
        start = max(start, last + 1)
    return [(first, last) for first, last in (*ranges, (start, end)) if first <= last]


def range_of(cidr: str) -> AddressRange:
    """Raises ValueError."""
    network = IPv4Network(cidr, strict=False)
    return int(network.network_address), int(network.broadcast_address)


class _OverBudgetError(Exception):
    """The rules of a namespace cost more than its budget."""


class _Budget:
    """The work that is left for the rules of one namespace. The methods raise _OverBudgetError."""

    def __init__(self) -> None:
        self._left = NAMESPACE_COST_MAX

    def pay_for_rule(self, elements: int) -> None:
        self._spend(_RULE_COST + _ELEMENT_COST * elements)

    def pay_for_group(self, members: Collection[str] | None) -> Collection[str]:
        """A missing group has exceeded the budget of the control plane."""
        self._spend(NAMESPACE_COST_MAX + 1 if members is None else _GROUP_COST + len(members))
        return members or ()

    def _spend(self, cost: int) -> None:
        self._left -= cost
        if self._left < 0:
            raise _OverBudgetError


@dataclass(frozen=True, slots=True)
class _RuleReader:
    """Resolves the rules of one direction of a policy, which selects the pods ``own``."""

    direction: str
    own: Sequence[Pod]
    groups: PeerGroups
    budget: _Budget

    def allowances(self, rule: PolicyRule) -> list[Allowance]:
        """Return the allowance of a rule, or none if the rule matches nothing. Raises _OverBudgetError."""
        peers, ports = rule
        addresses = self._addresses(peers)
        if peers and not addresses:
            return []
        self.budget.pay_for_rule(len(addresses))
        numbers: list[Ports] = []
        for port in ports:
            if found := self._numbers(peers, port):
                self.budget.pay_for_rule(len(found))
                numbers += found
        return [Allowance(addresses or None, numbers or None)] if numbers or not ports else []

    def _members(self, peers: Sequence[NetworkPolicyPeer], port: NetworkPolicyPort | None = None) -> Iterator[str]:
        for group in groups_of(peers, self.own[0].metadata.namespace, port):
            yield from self.budget.pay_for_group(self.groups.get(group.name))

    def _addresses(self, peers: Sequence[NetworkPolicyPeer]) -> list[AddressRange]:
        # An Ingress is only a source. As a target, its address would lead to all programs of its machine.
        members = (
            one.removeprefix(INGRESS_MEMBER) if self.direction == INGRESS else one for one in self._members(peers)
        )
        ranges = [(number_of(ip), number_of(ip)) for ip in members if _is_ipv4(ip)]
        for block in (peer.ipBlock for peer in peers if peer.HasField("ipBlock")):
            ranges += ranges_of(block, _OTHER_POD_RANGES if excludes_pods(block) else ())
        return merged(ranges)

    def _numbers(self, peers: Sequence[NetworkPolicyPeer], port: NetworkPolicyPort) -> list[Ports]:
        protocol = _PROTOCOLS.get(port.protocol)
        if protocol is None:
            return []
        if not port.HasField("port"):
            return [Ports(protocol, 0, 65_535)]
        if port.port.strVal:
            servers = sorted(set(self._servers(peers, port)))
            return [Ports(protocol, n, n, ip) for ip, n in servers if _is_ipv4(ip) and 0 < n < 65_536]
        last = port.endPort or port.port.intVal
        return [Ports(protocol, port.port.intVal, last)] if 0 < port.port.intVal <= last < 65_536 else []

    def _servers(self, peers: Sequence[NetworkPolicyPeer], port: NetworkPolicyPort) -> Iterator[tuple[str, int]]:
        """Yield the addresses and numbers of a named port, which may have another number in each pod."""
        if self.direction == EGRESS:
            return ((ip, int(number)) for ip, _, number in (one.rpartition(" ") for one in self._members(peers, port)))
        return ((pod.status.podIP, number) for pod in self.own for number in numbers_of_port(pod, port))


def _is_ipv4(text: str) -> bool:
    try:
        IPv4Address(text)
    except AddressValueError:
        return False
    return True
