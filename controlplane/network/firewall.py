"""Lets the packets of pods pass the machine's firewall, or says why they do not. All methods block, and need root.

A packet must pass every table of the kernel, so an ``accept`` in our own table cannot undo the ``drop`` of another.
Docker and ufw use iptables, and drop all packets that no rule accepts. Like kube-proxy and flannel, this module adds
rules for pods there. They come just before that default, and move when it does, so all other rules keep their effect. A
machine without such a default gets no rules.

Tables of firewalld and hand-written nftables tables are not changed. If they drop packets by default and do not mention
the pods, the problem is reported with the command that solves it.
"""

from __future__ import annotations

import contextlib
import json
import re
from collections.abc import Iterator, Mapping, Sequence
from ipaddress import IPv4Network
from itertools import pairwise
from typing import Final

from controlplane.network.commands import NetworkError, run_command
from controlplane.network.plan import BRIDGE, MASQUERADE_MARK, POD_LINKS, TUNNEL_PORT

__all__ = ["Firewall"]

#: Our chain for each chain of iptables.
_OWN: Final = {"FORWARD": "QUARTERDECK-FORWARD", "INPUT": "QUARTERDECK-INPUT"}
_EFFECTS: Final = {"forward": "packets of pods and node ports", "input": "DNS queries of pods"}
#: The beginning of the names of our nftables tables.
_OWN_TABLES: Final = "quarterdeck"
_BLOCK: Final = re.compile(r"^\t(?:chain|set|map) (\S+) \{[^\n]*\n(.*?)^\t\}", re.MULTILINE | re.DOTALL)
_REFERENCE: Final = re.compile(r"(?:jump |goto |@)([\w./-]+)")
_RANGE: Final = re.compile(r"\d+\.\d+\.\d+\.\d+/\d+")
#: The policy of a chain, or a rule without conditions.
_DEFAULT_DROP: Final = re.compile(
    r'policy drop;|^\s*(?:(?:counter packets \d+ bytes \d+|log(?: prefix "[^"]*")?) )*(?:drop|reject)\b', re.MULTILINE
)
_HANDLE: Final = re.compile(r".* # handle (\d+)")
_QUOTED: Final = re.compile(r'"(?:[^"\\]|\\.)*"')
_DENIALS: Final = ("DROP", "REJECT")

#: A chain of iptables, and the number of rules before a position in it.
_Place = tuple[str, int]


class Firewall:
    """The firewall of this machine. ``enter`` is a prefix for commands that selects another network namespace."""

    def __init__(self, enter: Sequence[str] = ()) -> None:
        self._enter = enter

    def admit(self, cluster: IPv4Network) -> None:
        """Add the rules for the pods in this range to iptables, if it drops by default. Raises NetworkError."""
        listed = self._iptables()
        commands: list[str] = []
        for chain, own in _OWN.items():
            present = listed.take_jumps(own)
            place = _place_of_default(listed, chain)
            if place is None or listed.is_shared(place[0]):
                commands += _removal(listed, own, present)
                continue
            if listed.rules.get(own) != (wanted := _rules(chain, cluster)):
                commands += [f":{own} - [0:0]", *(f"-A {own} {rule}" for rule in wanted)]
            if present != [place]:
                commands += [f"-D {holder} -j {own}" for holder, _ in present]
                commands.append(f"-I {place[0]} {place[1] + 1} -j {own}")
        self._change(commands)

    def remove(self) -> None:
        """Remove the rules of :meth:`admit`. Safe to repeat. Raises NetworkError."""
        listed = self._iptables()
        self._change([command for own in _OWN.values() for command in _removal(listed, own, listed.take_jumps(own))])

    def problems(self, cluster: IPv4Network) -> list[str]:
        """Return the cause and the remedy for each chain that drops packets of pods, and that :meth:`admit` cannot
        change. Nothing is changed. Raises NetworkError."""
        listed = self._iptables()
        problems = [
            f"the iptables chain {place[0]} drops {_EFFECTS[chain.lower()]}, and several rules lead to it: add rules "
            f"that accept {cluster} to it"
            for chain in _OWN
            if (place := _place_of_default(listed, chain)) and listed.is_shared(place[0])
            if not any(str(cluster) in rule for rule in listed.rules[place[0]])
        ]
        for family, table, chain, hook in self._foreign_chains():
            text = run_command("nft", "--handle", "list", "table", family, table, enter=self._enter)
            blocks = dict(_BLOCK.findall(text))
            if not _drops_pods(blocks, chain, cluster):
                continue
            if table == "firewalld":
                trust = f"firewall-cmd --permanent --zone=trusted --add-source={cluster} && firewall-cmd --reload"
                problems.append(f"firewalld rejects the packets of pods: run `{trust}`")
                continue
            fields = ("saddr", "daddr") if hook == "forward" else ("saddr",)
            command = _before_default(f"{family} {table} {chain}", blocks[chain])
            insert = " && ".join(f"{command} ip {one} {cluster} accept" for one in fields)
            problems.append(
                f"the nftables chain {family} {table} {chain} drops {_EFFECTS[hook]}: run `{insert}`, and add the "
                "same to the file of your firewall"
            )
        return list(dict.fromkeys(problems))

    def _foreign_chains(self) -> Iterator[tuple[str, str, str, str]]:
        """Yield the family, table, name and hook of the chains that filter IPv4, except ours and those of iptables."""
        try:
            listed = json.loads(run_command("nft", "--json", "list", "chains", enter=self._enter))["nftables"]
        except NetworkError:  # without nftables, there are no tables
            return
        of_iptables = {("ip", "filter", name) for name in self._iptables().policies}
        for chain in (one["chain"] for one in listed if "chain" in one):
            family, table, name, hook = chain["family"], chain["table"], chain["name"], chain.get("hook")
            is_known = (family, table, name) in of_iptables or table.startswith(_OWN_TABLES)
            if family in ("ip", "inet") and hook in _EFFECTS and not is_known:
                yield family, table, name, hook

    def _iptables(self) -> _Listing:
        """Return the table ``filter``. It is empty if iptables is not installed, or cannot show a table that ``nft``
        has written. Then iptables is not the machine's firewall."""
        try:
            return _Listing(run_command("iptables", "--wait", "--list-rules", enter=self._enter))
        except NetworkError:
            return _Listing("")

    def _change(self, commands: Sequence[str]) -> None:
        if commands:
            text = "".join(f"{line}\n" for line in ("*filter", *commands, "COMMIT"))
            run_command("iptables-restore", "--wait", "--noflush", text=text, enter=self._enter)


class _Listing:
    """The output of ``iptables --list-rules``: the policy and the rules of each chain."""

    def __init__(self, text: str) -> None:
        self.policies: dict[str, str] = {}
        self.rules: dict[str, list[str]] = {}
        for line in text.splitlines():
            command, chain, rest = (*line.split(" ", 2), "", "")[:3]
            rules = self.rules.setdefault(chain, [])
            if command == "-P":
                self.policies[chain] = rest
            elif command == "-A":
                rules.append(rest)

    def take_jumps(self, own: str) -> list[_Place]:
        """Remove the jumps to one of our chains from this listing, and return their places."""
        jump = f"-j {own}"
        found = [(chain, at) for chain, rules in self.rules.items() for at, rule in enumerate(rules) if rule == jump]
        self.rules = {chain: [rule for rule in rules if rule != jump] for chain, rules in self.rules.items()}
        return found

    def is_shared(self, chain: str) -> bool:
        """Whether several rules lead to a chain. An ``accept`` in it would also get packets that it is not for."""
        callers = [name for name, rules in self.rules.items() for rule in rules if _target(rule) == chain]
        return len(callers) > 1 or any(map(self.is_shared, callers))


def _removal(listed: _Listing, own: str, jumps: Sequence[_Place]) -> list[str]:
    chain = [f"-F {own}", f"-X {own}"] if own in listed.rules else []
    return [*(f"-D {holder} -j {own}" for holder, _ in jumps), *chain]


def _words(rule: str) -> list[str]:
    """Return the words of a rule without its comment. A rule without conditions begins with ``-j`` or ``-g``."""
    return re.sub(r"-m comment --comment \S+", "", _QUOTED.sub("text", rule)).split()


def _target(rule: str) -> str:
    return next((target for flag, target in pairwise(_words(rule)) if flag in ("-j", "-g")), "")


def _place_of_default(listed: _Listing, chain: str) -> _Place | None:
    """Return the place from which a chain drops all remaining packets. None if it does not drop them."""
    rules, policy = listed.rules.get(chain, []), listed.policies.get(chain)
    for at, rule in enumerate(rules):
        words, target = _words(rule), _target(rule)
        if policy is None and (target == "RETURN" or "-g" in words):
            return None  # packets can leave, so a later DROP is a filter, as in ufw-not-local
        if words[:1] not in (["-j"], ["-g"]):
            continue
        if target == "ACCEPT":
            return None
        if target in _DENIALS or (target == "RETURN" and policy == "DROP"):
            return chain, at
        if inner := _place_of_default(listed, target):
            return inner if _denies_before(listed, target, inner) else (chain, at)
    return (chain, len(rules)) if policy == "DROP" else None


def _denies_before(listed: _Listing, chain: str, default: _Place) -> bool:
    """Whether a chain may deny packets before they reach its default."""
    targets = map(_target, listed.rules[chain][: default[1]])
    return default[0] != chain or any(target in _DENIALS or target in listed.rules for target in targets)


def _before_default(chain: str, block: str) -> str:
    """Return the start of an ``nft`` command that adds a rule after all others of a chain, but before its default."""
    rules = (line for line in block.splitlines() if _DEFAULT_DROP.search(line))
    handle = next((found[1] for line in rules if (found := _HANDLE.match(line))), "")
    return f"nft insert rule {chain} handle {handle}" if handle else f"nft add rule {chain}"


def _rules(chain: str, cluster: IPv4Network) -> list[str]:
    """Return the rules of our chain, in the form in which iptables lists them."""
    if chain == "FORWARD":  # the last two are for node ports whose endpoints are no pods
        marked = f"-m mark --mark {MASQUERADE_MARK}/{MASQUERADE_MARK}"
        matches = [f"-s {cluster}", f"-d {cluster}", marked, "-m conntrack --ctstate RELATED,ESTABLISHED"]
    else:  # pods that run as processes reach their whole machine, and containers its DNS server and Services
        dns = [f"-i {BRIDGE} -p {protocol} -m {protocol} --dport 53" for protocol in ("udp", "tcp")]
        matches = [f"-i {POD_LINKS}+", *dns, f"-i {BRIDGE} -m conntrack --ctstate DNAT"]
        # The probes of other nodes come from their addresses in the pod network.
        probes = (f"-p tcp -m tcp --dport {TUNNEL_PORT}", "-p icmp -m icmp --icmp-type 8")
        matches += [f"-s {cluster} -d {cluster} {probe}" for probe in probes]
    return [f"{match} -j ACCEPT" for match in matches]


def _drops_pods(blocks: Mapping[str, str], chain: str, cluster: IPv4Network) -> bool:
    """Return whether a chain drops by default, and has no rule for pods. ``blocks`` are the texts of the chains and
    sets of its table. A rule counts if it names our interfaces, or a range that contains the pods."""
    if not _DEFAULT_DROP.search(blocks.get(chain, "")):
        return False
    reached = [chain]
    for name in reached:
        reached += [one for one in dict.fromkeys(_REFERENCE.findall(blocks.get(name, ""))) if one not in reached]
    text = "".join(blocks.get(name, "") for name in reached)
    for found in _RANGE.findall(text):
        with contextlib.suppress(ValueError):  # a comment may contain any text
            if cluster.subnet_of(IPv4Network(found)):
                return False
    return '"qd' not in text
