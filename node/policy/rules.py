"""Creates the nftables table that enforces NetworkPolicies for the pods of one node. The module has no side effects.

A map leads from the address of an isolated pod to its chain, which tries the chain of each policy that selects the pod,
and then drops the packet. Ingress and egress have separate base chains, so a connection must pass both. These chains
run after Service addresses are translated, and before source addresses are replaced.

As in Kubernetes, replies and traffic between a pod and its own node are always allowed. The node's relays, such as the
Ingress, therefore judge their connections themselves; see ``controlplane.network.policy_gate``.

The rules contain only parsed addresses and numbers, so no text from users is passed to ``nft``.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Sequence
from ipaddress import IPv4Address
from typing import Final

from controlplane.network.allowances import EGRESS, INGRESS, AddressRange, Isolation, Ports
from controlplane.network.plan import POD_LINKS
from node.proxy.nft_rules import remove_table

__all__ = ["ruleset"]

#: For each direction, the address of the isolated pod and the address of its peer.
_ADDRESSES: Final = {INGRESS: ("daddr", "saddr"), EGRESS: ("saddr", "daddr")}
_HOOKS: Final = (("forward", EGRESS), ("forward", INGRESS), ("input", INGRESS))


def ruleset(table: str, isolation: Isolation) -> str:
    """Return the commands for ``nft -f`` that replace the table. Empty if no pod is isolated."""
    if not any(isolation.pods.values()):
        return ""
    chains: dict[str, list[str]] = {}
    for direction, pods in isolation.pods.items():
        peer = _ADDRESSES[direction][1]
        for name in sorted({name for names in pods.values() for name in names}):
            for number, (peers, ports) in enumerate(isolation.policies[name]):
                match = "" if peers is None else f"ip {peer} {{ {', '.join(map(_range, peers))} }} "
                chains.setdefault(name, []).append(f"{match}jump {name}/{number}")
                chains[f"{name}/{number}"] = ["accept"] if ports is None else [f"{x} accept" for x in _matches(ports)]
        for ip, names in sorted(pods.items()):
            jumps = [f"jump {name}" for name in names if name in chains]
            chains[f"{direction}/{ip}"] = [f"ip {peer} {ip} accept", *jumps, "drop"]
    for hook, direction in _HOOKS:
        lines = [f"type filter hook {hook} priority filter", "ct state established,related accept", 'iif "lo" accept']
        if hook == "input":  # a pod's status may wrongly name the machine's address, which must stay reachable
            lines.append("fib daddr . iif type local accept")
        elif direction == EGRESS:  # a pod must not send with the address of another one
            lines.insert(1, f'iifname "{POD_LINKS}*" fib saddr . iif oif missing drop')
        if targets := ", ".join(f"{ip} : goto {direction}/{ip}" for ip in sorted(isolation.pods[direction])):
            lines.append(f"ip {_ADDRESSES[direction][0]} vmap {{ {targets} }}")
        chains[f"{hook}_{direction}"] = lines
    body = "".join(
        f"  chain {name} {{\n" + "".join(f"    {line}\n" for line in lines) + "  }\n" for name, lines in chains.items()
    )
    return f"{remove_table(table)}table ip {table} {{\n{body}}}\n"


def _range(addresses: AddressRange) -> str:
    first, last = map(IPv4Address, addresses)
    return f"{first}-{last}" if first < last else str(first)


def _matches(ports: Sequence[Ports]) -> Iterator[str]:
    named: dict[str, set[str]] = defaultdict(set)
    for protocol, first, last, target in ports:
        if target:
            named[protocol].add(f"{target} . {first}")
        elif first == 0:
            yield f"meta l4proto {protocol}"
        else:
            yield f"meta l4proto {protocol} th dport {first}" + (f"-{last}" if last > first else "")
    for protocol, servers in named.items():
        yield f"meta l4proto {protocol} ip daddr . th dport {{ {', '.join(sorted(servers))} }}"
