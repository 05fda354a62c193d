"""Creates the nftables table that enforces NetworkPolicies for the pods of one node. The module has no side effects.

A map leads from the address of an isolated pod to its chain, which tries the chain of each policy that selects the pod,
and then drops the packet. Ingress and egress have separate base chains, so a connection must pass both. These chains
run after Service addresses are translated, and before source addresses are replaced.

As in Kubernetes, replies and traffic between a pod and its own node are always allowed. Pods that run as processes
without a routed network send from the node's addresses. So only their incoming connections from elsewhere are filtered.

All values from objects are parsed and formatted again, so no text from users is passed to ``nft``. An invalid peer or
port allows nothing.

Each namespace has a budget for its rules, so that it cannot delay the policies of the others. Rules beyond the budget
allow nothing, and their pods stay isolated.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from ipaddress import IPv4Address, IPv4Network
from typing import Final

from controlplane.kube.labels import compile_selector
from controlplane.kube.network_policies import PolicyRule, directions_of, groups_of, numbers_of_port
from controlplane.network.plan import POD_LINKS, policy_table
from controlplane.pb.k8s.core_v1_pb2 import Pod
from controlplane.pb.k8s.networking_v1_pb2 import (
    IPBlock,
    NetworkPolicy,
    NetworkPolicyPeer,
    NetworkPolicyPort,
)
from node.proxy.nft_rules import remove_table
from node.proxy.table import is_ipv4

__all__ = ["PeerGroups", "Ruleset", "ruleset"]

#: The budget of one namespace on one node. A byte of a rule costs 1, and so does each member of a group.
NAMESPACE_COST_MAX = 4_000_000
#: The additional cost of each rule. ``nft`` loads many small rules much more slowly than one large set.
_RULE_COST: Final = 1000
_GROUP_COST: Final = 100
_PROTOCOLS: Final = {"": "tcp", "TCP": "tcp", "UDP": "udp", "SCTP": "sctp"}
#: For each direction, the address of the isolated pod and the address of its peer.
_ADDRESSES: Final = {"Ingress": ("daddr", "saddr"), "Egress": ("saddr", "daddr")}
_HOOKS: Final = (("forward", "Egress"), ("forward", "Ingress"), ("input", "Ingress"))

#: The first and the last address of a range.
_Range = tuple[int, int]
#: The members of each ``PeerGroup``, by its name.
PeerGroups = Mapping[str, Collection[str]]


@dataclass(frozen=True, slots=True)
class Ruleset:
    """The rules of a node.

    Attributes:
        text: the commands for ``nft -f`` that replace the table; empty: no pod of the node is isolated.
        isolated: the pods of the node that a policy selects.
        too_large: the policies whose rules exceed the budget of their namespace, as ``namespace/name``.
    """

    text: str
    isolated: Sequence[Pod]
    too_large: Sequence[str]


def ruleset(node: str, policies: Iterable[NetworkPolicy], pods: Iterable[Pod], groups: PeerGroups) -> Ruleset:
    """Return the rules for ``pods``, the unfinished pods of ``node``."""
    pods = [pod for pod in pods if not pod.spec.hostNetwork and is_ipv4(pod.status.podIP)]
    chains: dict[str, list[str]] = {}
    jumps: dict[str, dict[str, list[str]]] = {direction: {} for direction in _ADDRESSES}
    isolated: dict[str, Pod] = {}
    budgets: dict[str, _Budget] = defaultdict(_Budget)
    too_large = []
    for number, policy in enumerate(sorted(policies, key=lambda one: (one.metadata.namespace, one.metadata.name))):
        namespace, selects = policy.metadata.namespace, compile_selector(policy.spec.podSelector)
        own = [pod for pod in pods if pod.metadata.namespace == namespace and selects(pod.metadata.labels)]
        for direction, rules in directions_of(policy.spec) if own else ():
            name = f"{direction}/policy{number}"
            try:
                _add_policy(chains, name, direction, rules, own=own, groups=groups, budget=budgets[namespace])
            except _OverBudgetError:
                too_large.append(f"{namespace}/{policy.metadata.name}")
            for pod in own:
                isolated[pod.status.podIP] = pod
                jumps[direction].setdefault(pod.status.podIP, []).extend([f"jump {name}"] if name in chains else [])
    if not isolated:
        return Ruleset("", (), ())
    for direction, of_pods in jumps.items():
        for ip, lines in sorted(of_pods.items()):
            # A pod can always connect to itself, also through a Service.
            chains[f"{direction}/{ip}"] = [f"ip {_ADDRESSES[direction][1]} {ip} accept", *lines, "drop"]
    for hook, direction in _HOOKS:
        lines = [f"type filter hook {hook} priority filter", "ct state established,related accept", 'iif "lo" accept']
        if hook == "input":  # a pod's status may wrongly name the machine's address, which must stay reachable
            lines.append("fib daddr . iif type local accept")
        elif direction == "Egress":  # a pod must not send with the address of another one
            lines.insert(1, f'iifname "{POD_LINKS}*" fib saddr . iif oif missing drop')
        if targets := ", ".join(f"{ip} : goto {direction}/{ip}" for ip in sorted(jumps[direction])):
            lines.append(f"ip {_ADDRESSES[direction][0]} vmap {{ {targets} }}")
        chains[f"{hook}_{direction}"] = lines
    table = policy_table(node)
    body = "".join(
        f"  chain {name} {{\n" + "".join(f"    {line}\n" for line in lines) + "  }\n" for name, lines in chains.items()
    )
    return Ruleset(f"{remove_table(table)}table ip {table} {{\n{body}}}\n", list(isolated.values()), too_large)


class _OverBudgetError(Exception):
    """The rules of a namespace cost more than its budget."""


class _Budget:
    """The work that is left for the rules of one namespace. The methods raise _OverBudgetError."""

    def __init__(self) -> None:
        self._left = NAMESPACE_COST_MAX

    def pay_for_rule(self, text: str) -> None:
        self._spend(_RULE_COST + len(text))

    def pay_for_group(self, members: Collection[str] | None) -> Collection[str]:
        """A missing group has exceeded the budget of the control plane."""
        self._spend(NAMESPACE_COST_MAX + 1 if members is None else _GROUP_COST + len(members))
        return members or ()

    def _spend(self, cost: int) -> None:
        self._left -= cost
        if self._left < 0:
            raise _OverBudgetError


def _add_policy(
    chains: dict[str, list[str]],
    name: str,
    direction: str,
    rules: Iterable[PolicyRule],
    *,
    own: Sequence[Pod],
    groups: PeerGroups,
    budget: _Budget,
) -> None:
    """Add the chain ``name``, which matches peers, and a chain with the ports of each rule. Without rules that allow
    something, it adds no chain. Raises _OverBudgetError, and keeps the rules that it has added until then."""

    def members(peers: Sequence[NetworkPolicyPeer], port: NetworkPolicyPort | None = None) -> Iterator[str]:
        for group in groups_of(peers, own[0].metadata.namespace, port):
            yield from budget.pay_for_group(groups.get(group.name))

    def servers(peers: Sequence[NetworkPolicyPeer], port: NetworkPolicyPort) -> Iterator[str]:
        if direction == "Egress":
            return members(peers, port)
        return (f"{pod.status.podIP} {number}" for pod in own for number in numbers_of_port(pod, port))

    for number, (peers, ports) in enumerate(rules):
        jump = f"jump {name}/{number}"
        if peers:
            ranges = [(int(IPv4Address(ip)),) * 2 for ip in members(peers) if is_ipv4(ip)]
            ranges += (one for peer in peers if peer.HasField("ipBlock") for one in _block(peer.ipBlock))
            if not (addresses := _merged(ranges)):
                continue
            jump = f"ip {_ADDRESSES[direction][1]} {{ {addresses} }} {jump}"
        budget.pay_for_rule(jump)
        lines = [] if ports else ["accept"]
        for port in ports:
            if match := _port(port, servers(peers, port)):
                budget.pay_for_rule(match)
                lines.append(f"{match} accept")
        chains.setdefault(name, []).append(jump)
        chains[f"{name}/{number}"] = lines


def _port(port: NetworkPolicyPort, servers: Iterable[str]) -> str:
    """Return the match for a port, or an empty string if nothing matches. A named port may have another number in each
    pod, so ``servers`` yields ``ADDRESS PORT`` for it."""
    protocol = _PROTOCOLS.get(port.protocol)
    if protocol is None:
        return ""
    if not port.HasField("port"):
        return f"meta l4proto {protocol}"
    if port.port.strVal:
        pairs = (one.rpartition(" ")[::2] for one in servers)
        found = ", ".join(sorted({f"{ip} . {int(n)}" for ip, n in pairs if is_ipv4(ip) and 0 < int(n) < 65_536}))
        return f"meta l4proto {protocol} ip daddr . th dport {{ {found} }}" if found else ""
    first, last = port.port.intVal, port.endPort or port.port.intVal
    if not 0 < first <= last < 65_536:
        return ""
    return f"meta l4proto {protocol} th dport {first}" + (f"-{last}" if last > first else "")


def _block(block: IPBlock) -> list[_Range]:
    """Return the ranges of a block without its exceptions. Invalid blocks and those of IPv6 have none."""
    try:
        (start, end), holes = _range(block.cidr), sorted(map(_range, getattr(block, "except")))
    except ValueError:
        return []
    ranges = []
    for first, last in holes:
        ranges.append((start, min(first - 1, end)))
        start = max(start, last + 1)
    return [(first, last) for first, last in (*ranges, (start, end)) if first <= last]


def _range(cidr: str) -> _Range:
    network = IPv4Network(cidr, strict=False)
    return int(network.network_address), int(network.broadcast_address)


def _merged(ranges: Iterable[_Range]) -> str:
    """Return the elements of a set with these ranges. ``nft`` does not allow overlaps."""
    merged: list[_Range] = []
    for first, last in sorted(set(ranges)):
        if merged and first <= merged[-1][1] + 1:
            merged[-1] = (merged[-1][0], max(last, merged[-1][1]))
        else:
            merged.append((first, last))
    return ", ".join(f"{IPv4Address(a)}-{IPv4Address(b)}" if a < b else str(IPv4Address(a)) for a, b in merged)
