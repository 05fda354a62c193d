"""Creates nftables rules for Service frontends. The results are texts for ``nft -f``, which applies all rules or none.
The module has no side effects.

Each frontend has a chain with a name such as ``tcp/10.96.0.1/80``, and an element in a map that refers to the chain. So
a change affects only one chain, and the kernel finds the chain of a packet in one step. Only the first packet of a
connection passes these rules. The kernel remembers the result for the others.

- The endpoint is chosen at random. With session affinity, each endpoint has a set of its clients. The kernel removes
  clients from the set after the timeout.
- Without endpoints, connections are refused, as by a closed port.
- Connections to addresses for external clients get this node's address as their source, so that answers return through
  this node. The node's own pods keep their address, by which NetworkPolicies know them.
  Under the policy Local, the endpoint is on this node, and sees the client's address. If the node has no
  endpoint, the frontend is in the map ``shortcuts``, which only the node's own programs and pods use.
- Connections between containers of this node also get this node's address, and so do all connections that leave through
  the interface on which they arrived. Otherwise a pod could not connect to itself, and a network bridge would send
  answers directly to the client. The second rule does not need the pod range, because a container runtime may have its
  own range.
- A connection with the mark :data:`RESET_MARK` is reset at its client's next packet.

All values from objects are parsed and formatted again, so no text from users is passed to ``nft``.
"""

from __future__ import annotations

import ipaddress
from collections.abc import Iterable, Iterator, Mapping
from typing import Final

from controlplane.network.plan import BRIDGE, POD_LINKS
from controlplane.network.plan import MASQUERADE_MARK as _MARK
from controlplane.network.plan import proxy_table as table_name
from node.proxy.table import Frontend, ServicePort, is_ipv4

__all__ = ["RESET_MARK", "Change", "change", "full_table", "hairpin_rule", "look", "remove_table", "table_name"]

#: A frontend, its previous port and its new port; None: it has none.
Change = tuple[Frontend, ServicePort | None, ServicePort | None]

#: The bit in the mark of a connection that leads to a dead machine.
RESET_MARK: Final = 0x0800_0000

#: The maximum number of clients that an endpoint keeps with session affinity.
_CLIENTS_MAX: Final = 65_536
_KEY: Final = "type ipv4_addr . inet_proto . inet_service"
#: The mark is cleared, because a tunnel copies it to its own packet, which must keep its source address.
_MASQUERADE: Final = f"    meta mark and {_MARK} == {_MARK} meta mark set meta mark xor {_MARK} masquerade\n"
_REFUSE: Final = f"""\
    ct mark and {RESET_MARK:#x} != 0 ct direction original meta l4proto tcp reject with tcp reset
    ip daddr . meta l4proto . th dport @refused meta l4proto tcp reject with tcp reset
    ip daddr . meta l4proto . th dport @refused reject
"""


def remove_table(table: str) -> str:
    """Return the commands that remove the table. They also succeed if it does not exist."""
    return f"add table ip {table}\ndelete table ip {table}\n"


def look(table: str) -> str:
    """Return a command that fails if the table does not exist. It changes nothing."""
    return f"list chain ip {table} nat_output\n"


def hairpin_rule(table: str) -> str:
    """Return the rule for connections that leave through the interface on which they arrived. It is separate from the
    table, because some kernels do not support it (``nft_fib``)."""
    rule = f"ct state new ct status dnat fib daddr . iif oif exists meta mark set meta mark or {_MARK}"
    return f"add rule ip {table} filter_forward {rule}\n"


def full_table(table: str, ports: Mapping[Frontend, ServicePort], pods: str) -> str:
    """Return the commands that replace the whole table. ``pods`` is the range of this node's pods, and empty if it is
    unknown."""
    own = f"    ct status dnat ip saddr {pods} ip daddr {pods} masquerade\n" if pods else ""
    lookup = "meta l4proto { tcp, udp, sctp } ip daddr . meta l4proto . th dport vmap"
    from_pods = f"ip saddr {pods}" if pods else f'iifname "{POD_LINKS}*"'
    chains = [
        ("prerouting", "nat", "dstnat", f"    {lookup} @frontends\n    {from_pods} {lookup} @shortcuts\n"),
        ("output", "nat", "-100", f"    {lookup} @frontends\n    {lookup} @shortcuts\n"),
        (
            "postrouting",
            "nat",
            "srcnat",
            # Connections within this machine need no other source address, and the loopback interface may have no
            # address for it.
            f'    oifname "lo" accept\n{_MASQUERADE}{own}',
        ),
        ("input", "filter", "filter", _REFUSE),
        ("forward", "filter", "filter", _REFUSE),
        ("output", "filter", "filter", _REFUSE),
    ]
    text = [remove_table(table), f"table ip {table} {{\n"]
    text += [f"  map {name} {{\n    {_KEY} : verdict\n  }}\n" for name in ("frontends", "shortcuts")]
    text += [f"  set refused {{\n    {_KEY}\n  }}\n"]
    text += [
        f"  chain {kind}_{hook} {{\n    type {kind} hook {hook} priority {priority}\n{rules}  }}\n"
        for hook, kind, priority, rules in chains
    ]
    text.append("}\n")
    text.append(change(table, ((frontend, None, port) for frontend, port in ports.items())))
    return "".join(text)


def change(table: str, changes: Iterable[Change]) -> str:
    """Return the commands that change each frontend from its previous port to its new port."""
    lines: list[str] = []
    for frontend, old, new in changes:
        if is_ipv4(frontend.ip):
            lines += _removed(frontend, old) if old is not None else ()
            lines += _added(frontend, new) if new is not None else ()
            if old is not None and old.affinity_s:
                lines += _forgotten(frontend, old, new)
    return "".join(f"{line.replace('@@', f'ip {table}', 1)}\n" for line in lines)


def _removed(frontend: Frontend, old: ServicePort) -> Iterator[str]:
    chain, key = _chain(frontend), _key(frontend)
    if _endpoints(old):
        yield f"delete element @@ {_map(old)} {{ {key} }}"
        yield f"flush chain @@ {chain}"
        yield f"delete chain @@ {chain}"
    elif old.takes_part:
        yield f"delete element @@ refused {{ {key} }}"


def _added(frontend: Frontend, new: ServicePort) -> Iterator[str]:
    chain, key, endpoints = _chain(frontend), _key(frontend), _endpoints(new)
    if not endpoints:
        if new.takes_part:
            yield f"add element @@ refused {{ {key} }}"
        return
    protocol = frontend.protocol.lower()
    yield f"add chain @@ {chain}"
    if new.sources:
        yield f"add rule @@ {chain} ip saddr != {{ {', '.join(_networks(new.sources))} }} drop"
    if new.external and not new.local:
        yield f'add rule @@ {chain} iifname != "{POD_LINKS}*" iifname != "{BRIDGE}" meta mark set meta mark or {_MARK}'
    if new.affinity_s:
        for ip, port in endpoints:
            own = f"{chain}/{ip}/{port}"
            flags = f"type ipv4_addr; size {_CLIENTS_MAX}; flags dynamic,timeout; timeout {new.affinity_s}s;"
            yield f"add set @@ {own} {{ {flags} }}"
            yield f"add chain @@ {own}"
            yield f"flush chain @@ {own}"
            yield f"add rule @@ {own} update @{own} {{ ip saddr }}"
            yield f"add rule @@ {own} meta l4proto {protocol} dnat to {ip}:{port}"
            yield f"add rule @@ {chain} ip saddr @{own} goto {own}"
        to = ", ".join(f"{number} : goto {chain}/{ip}/{port}" for number, (ip, port) in enumerate(endpoints))
        yield f"add rule @@ {chain} numgen random mod {len(endpoints)} vmap {{ {to} }}"
    else:
        to = ", ".join(f"{number} : {ip} . {port}" for number, (ip, port) in enumerate(endpoints))
        yield (
            f"add rule @@ {chain} meta l4proto {protocol} dnat ip to numgen random mod {len(endpoints)} map {{ {to} }}"
        )
    yield f"add element @@ {_map(new)} {{ {key} : goto {chain} }}"


def _forgotten(frontend: Frontend, old: ServicePort, new: ServicePort | None) -> Iterator[str]:
    """Remove the clients of removed endpoints. If the affinity timeout has changed, remove all clients."""
    kept = new is not None and new.affinity_s == old.affinity_s
    stay = set(_endpoints(new)) if new is not None and kept else set()
    for ip, port in _endpoints(old):
        if (ip, port) not in stay:
            own = f"{_chain(frontend)}/{ip}/{port}"
            yield f"flush chain @@ {own}"
            yield f"delete chain @@ {own}"
            yield f"delete set @@ {own}"


def _map(port: ServicePort) -> str:
    return "shortcuts" if port.remote else "frontends"


def _chain(frontend: Frontend) -> str:
    return f"{frontend.protocol.lower()}/{frontend.ip}/{frontend.port}"


def _key(frontend: Frontend) -> str:
    return f"{frontend.ip} . {frontend.protocol.lower()} . {frontend.port}"


def _endpoints(port: ServicePort) -> list[tuple[str, int]]:
    """Return the endpoints that this table supports. EndpointSlices of other address types may contain names and other
    addresses."""
    return [(ip, number) for ip, number in port.endpoints or port.remote if is_ipv4(ip) and 0 < number < 65_536]


def _networks(texts: Iterable[str]) -> list[str]:
    """Return the networks without overlaps, because ``nft`` does not allow them. Invalid networks match no client."""
    found = []
    for text in texts:
        try:
            found.append(ipaddress.IPv4Network(text.strip(), strict=False))
        except ValueError:
            continue
    return [str(one) for one in ipaddress.collapse_addresses(found)] or ["255.255.255.255"]
