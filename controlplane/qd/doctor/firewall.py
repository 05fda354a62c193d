"""Checks that the machine's firewall admits the other machines, their pods, and the clients of Ingresses.

The check looks for a rule that accepts each port. It does not follow the order of the rules.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from fnmatch import fnmatchcase
from ipaddress import IPv4Network
from typing import Final

from controlplane.network.commands import NetworkError
from controlplane.network.firewall import Firewall
from controlplane.network.plan import KUBELET_PORT
from controlplane.qd.doctor.check import CheckReport, Defect, Host, MachineRole
from controlplane.qd.doctor.network import TCP_PORTS, UDP_PORTS

__all__ = ["rules"]

_NFT_INPUT: Final = re.compile(r"^\tchain (\S+) \{\n\t\ttype filter hook input (.*?)^\t\}", re.MULTILINE | re.DOTALL)
_NETWORK: Final = re.compile(r"\b\d+\.\d+\.\d+\.\d+(?:/\d+)?")
#: A single value of a rule, or a set of nftables.
_VALUE: Final = r"(\{[^}]*\}|\S+)"
#: Stands in the advice if the machine's own subnet is unknown, or has no other addresses.
_UNKNOWN_SOURCE: Final = "SUBNET-OF-THE-MACHINES"


@dataclass(frozen=True, slots=True)
class _Opening:
    """Ports that must be open on an interface, to these sources. No sources: to all. No interface: it is unknown."""

    protocol: str
    ports: range
    interface: str
    sources: Sequence[str] = ()

    def span(self, separator: str) -> str:
        return f"{self.ports[0]}{separator}{self.ports[-1]}" if len(self.ports) > 1 else str(self.ports[0])


def rules(role: MachineRole, host: Host) -> CheckReport:
    """Check that no firewall of this machine blocks the cluster's ports or its pods."""
    if not host.is_root:
        return CheckReport("not checked: only root can read the rules", is_checked=False)
    iptables, needed = _output(host, "iptables", "--wait", "--list-rules"), _openings(role, host)
    defects = [*_closed_by_iptables(needed, iptables), *_closed_by_nftables(needed, host, has_iptables=bool(iptables))]
    if role.pods:
        for problem in Firewall().problems(IPv4Network(role.pods)):
            what, _, fix = problem.partition(": run ")
            defects.append(Defect(what, fix.replace("`", "").replace(", and add", "  # and add")))
    summary = "no rule of this machine blocks the cluster"
    if "-P FORWARD DROP" in iptables:
        summary = "iptables has the policy FORWARD DROP; the agent adds rules for pods"
    # The cluster works without this port, so it is no defect.
    extra = [replace(needed[0], ports=range(KUBELET_PORT, KUBELET_PORT + 1))]
    for one in (*_closed_by_iptables(extra, iptables), *_closed_by_nftables(extra, host, has_iptables=bool(iptables))):
        summary += f"; for kube-prometheus-stack, run `{one.fix}`"
    return CheckReport(summary, defects)


def _openings(role: MachineRole, host: Host) -> list[_Opening]:
    own = re.escape(role.planned_address or role.address)
    link = re.search(rf"(\S+)\s+inet ({own}/\d+)", _output(host, "ip", "-o", "-4", "address"))
    interface, subnets = (link[1], [one for one in _networks(link[2]) if one.num_addresses > 1]) if link else ("", [])
    distant = [one for one in _networks(" ".join(role.replicas)) if not any(map(one.subnet_of, subnets))]
    sources = [str(one) for one in (*subnets, *distant)] or [_UNKNOWN_SOURCE]
    return [
        _Opening("tcp", range(role.port, role.port + TCP_PORTS), interface, sources),
        _Opening("udp", range(role.port, role.port + UDP_PORTS), interface, sources),
        *(_Opening("tcp", range(port, port + 1), interface) for port in _ingress_ports(host)),
    ]


def _ingress_ports(host: Host) -> list[int]:
    listeners = re.findall(r" (?!127\.)[\d.]+:(\d+) .*pid=(\d+)", _output(host, "ss", "-Hltnp"))
    return sorted({int(port) for port, pid in listeners if "\0node.ingress\0" in host.read(f"/proc/{pid}/cmdline")})


def _closed_by_iptables(needed: Sequence[_Opening], listing: str) -> Iterator[Defect]:
    if not re.search(r"^-P INPUT DROP|^-A INPUT -j (DROP|REJECT)", listing, re.MULTILINE):
        return
    accepting = re.findall(r"^-A (?!QUARTERDECK|\S*(?i:forward|output)).*-j ACCEPT", listing, re.MULTILINE)
    if closed := [one for one in needed if not _is_open(one, accepting)]:
        if "ufw-user-input" in listing:
            limited, public = "ufw allow from {source} to any port {ports} proto {protocol}", "ufw allow {ports}/tcp"
        else:
            public = "iptables -I INPUT -p {protocol} --dport {ports} -j ACCEPT"
            limited = public + " -s {source}"
        yield Defect(f"iptables drops packets to {_named(closed)}", _commands(closed, ":", limited, public))


def _closed_by_nftables(needed: Sequence[_Opening], host: Host, *, has_iptables: bool) -> Iterator[Defect]:
    for family, table in re.findall(r"^table (ip|inet) (\S+)", _output(host, "nft", "list", "tables"), re.MULTILINE):
        if table.startswith("quarterdeck") or (has_iptables and (family, table) == ("ip", "filter")):
            continue
        text = _output(host, "nft", "list", "table", family, table)
        drops = r"policy drop;|^\s*(counter .*? bytes \d+ )?(drop|reject)\b"
        chains = [name for name, body in _NFT_INPUT.findall(text) if re.search(drops, body, re.MULTILINE)]
        accepting = [rule for rule in text.splitlines() if rule.endswith("accept") or " accept " in rule]
        closed = [one for one in needed if not _is_open(one, accepting)]
        if not (chains and closed):
            continue
        if table == "firewalld":
            add = "firewall-cmd --permanent --add"
            rule = "rule family=ipv4 source address={source} port port={ports} protocol={protocol} accept"
            opened = _commands(closed, "-", f"{add}-rich-rule='{rule}'", add + "-port={ports}/tcp")
            fixes = [opened, "sudo firewall-cmd --reload"]
        else:
            rule = "{protocol} dport {ports} accept"
            inserts = (f"nft insert rule {family} {table} {chain}" for chain in chains)
            fixes = [_commands(closed, "-", f"{one} ip saddr {{source}} {rule}", f"{one} {rule}") for one in inserts]
        yield Defect(f"the nftables table {family} {table} drops packets to {_named(closed)}", " && ".join(fixes))


def _is_open(opening: _Opening, accepting: Sequence[str]) -> bool:
    closed = set(opening.ports)
    for rule in (one for one in accepting if _applies_to(opening.interface, one)):
        if found := re.search(rf"dports? {_VALUE}", rule):
            if opening.protocol in rule or "th dport" in rule:
                for first, last in re.findall(r"(\d+)(?:[-:](\d+))?", found[1]):
                    closed -= set(range(int(first), int(last or first) + 1))
        elif _trusts(opening.sources, rule):
            return True
    return not closed


def _applies_to(interface: str, rule: str) -> bool:
    """Return whether a rule can match the packets that arrive on an interface."""
    found = re.search(rf"(?:!? -i|iif|iifname) (?:!= )?{_VALUE}", rule)
    if found is None or found[1].startswith("@"):
        return True
    patterns = re.findall(r'[^\s{},"]+', found[1].replace("+", "*"))
    return any(fnmatchcase(interface, pattern) for pattern in patterns) != ("!" in found[0])


def _trusts(sources: Sequence[str], rule: str) -> bool:
    """Return whether a rule without ports accepts all packets of its interface, or of some of these sources."""
    if re.search(r"state|icmp|sport|ip6", rule, re.IGNORECASE):
        return False
    if (found := re.search(rf"(?: -s|saddr) {_VALUE}", rule)) is None:
        return re.search(r" -i |iif", rule) is not None
    if found[1].startswith("@"):  # a named set, whose addresses are not in the rule
        return bool(sources)
    return any(one.overlaps(other) for one in _networks(found[1]) for other in _networks(" ".join(sources)))


def _networks(text: str) -> list[IPv4Network]:
    return [IPv4Network(one, strict=False) for one in _NETWORK.findall(text)]


def _commands(closed: Sequence[_Opening], separator: str, limited: str, public: str) -> str:
    """Fill in the command ``limited`` for each source of the openings, and ``public`` for those without sources."""
    return " && ".join(
        f"sudo {limited if source else public}".format(source=source, protocol=one.protocol, ports=one.span(separator))
        for one in closed
        for source in one.sources or [""]
    )


def _named(closed: Sequence[_Opening]) -> str:
    names = " and ".join(f"{one.protocol.upper()} {one.span(' to ')}" for one in closed)
    users = dict.fromkeys("other machines" if one.sources else "Ingresses" for one in closed)
    return f"the ports {names}, which {' and '.join(users)} need"


def _output(host: Host, *command: str) -> str:
    try:
        return host.run(*command)
    except NetworkError:  # the program is missing or has no tables here, so it is not this machine's firewall
        return ""
