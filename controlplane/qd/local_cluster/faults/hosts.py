"""Gives processes of one machine their own hosts: network namespaces that are connected to one switch, over links that
can fail.

The switch is a bridge with a packet filter, in its own namespace. Everything is created and removed with ``ip`` and
``nft``. To run a process on a host, put the result of :meth:`Hosts.enter` before its command. The root namespace is an
additional host, :data:`OUTSIDE`. Clients and observers stay there and can reach every host. All of this needs root, and
:func:`missing` says what the machine lacks.

Host addresses are in 198.18.0.0/15, which is reserved for network tests (RFC 2544). Pod addresses are in 240.0.0.0/4,
which no network routes. A host answers for the addresses that its agent makes local.

A lossy link drops packets where they leave the switch. As with a broken cable, neither side gets an error. Diverted
packets are dropped inside the switch. Another program reads them where they enter and sends them on where they leave
(``chaos.cluster.shaper``). Every rule contains the name of its fault. The kernel keeps all state, so any process can
find, count and remove the faults that another process created. These faults affect only IP packets. If ARP packets were
dropped too, a fault in one direction would soon block both. A severed link drops all frames, in both directions.
"""

from __future__ import annotations

import json
import os
import shutil
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any, Final, Self

from controlplane.base.errors import ConfigError, QuarterdeckError
from controlplane.network.commands import LOAD_RULES, NetworkError, run_command

__all__ = ["NETWORK_MAX", "OUTSIDE", "Hosts", "HostsError", "Link", "divert_text", "lose_text", "missing", "sever_text"]

#: One direction between two hosts: (sender, receiver).
Link = tuple[str, str]

#: The root namespace, in which clients run.
OUTSIDE: Final = "outside"
NETWORK_MAX: Final = 511
_TABLE: Final = "quarterdeck"
_HOSTS_MAX: Final = 250
_NAMESPACES: Final = Path("/run/netns")
#: The fault name for callers that have only one fault at a time.
_MAIN: Final = "main"


class HostsError(QuarterdeckError):
    """A command failed. The message contains the command and its error output."""


def missing() -> str | None:
    """Return why this machine cannot create hosts, as a message for the user, or None if it can."""
    if os.geteuid() != 0:
        return "network namespaces need root"
    absent = [f"{program} (package {package})" for program, package in (("ip", "iproute2"), ("nft", "nftables"))
              if shutil.which(program) is None]  # fmt: skip
    return f"not installed: {', '.join(absent)}" if absent else None


class Hosts:
    """Named hosts on one switch. As a context manager, it creates the hosts anew on entry and removes them on exit. The
    caller must stop the processes on them before.

    Args:
        names: the hosts' names, numbered from 1 in that order, or a mapping from name to number (1 to 250).
        network: 0 to 511, selects a /24 network in 198.18.0.0/15. Each set of hosts needs its own.
        owner: identifies the owner to others that want the same network. At most 200 characters are kept.
        pods: the address range of all pods. None: there are no pods.
    """

    def __init__(
        self, names: Iterable[str] | Mapping[str, int], *, network: int, owner: str = "", pods: str | None = None
    ) -> None:
        self._numbers = dict(names) if isinstance(names, Mapping) else {n: i for i, n in enumerate(names, 1)}
        if not all(1 <= number <= _HOSTS_MAX for number in self._numbers.values()) or not 0 <= network <= NETWORK_MAX:
            raise ValueError(f"hosts must be numbered 1 to {_HOSTS_MAX}, and the network 0 to {NETWORK_MAX}")
        self.names = tuple(self._numbers)
        self._tag = f"qd{network}"
        self._network = network
        self._prefix = f"198.{18 + network // 256}.{network % 256}"
        self._owner = owner[-200:]
        self._pods = pods

    def address(self, name: str) -> str:
        """Return a host's IPv4 address."""
        return f"{self._prefix}.{254 if name == OUTSIDE else self._numbers[name]}"

    def free_address(self, number: int = 100) -> str:
        """Return the address with this number (1 to 250) in the hosts' network. No host may have the number."""
        if number in self._numbers.values() or not 1 <= number <= _HOSTS_MAX:
            raise ValueError(f"{number} is the number of a host, or is not between 1 and {_HOSTS_MAX}")
        return f"{self._prefix}.{number}"

    def holders(self, address: str) -> list[str]:
        """Return the hosts that have this address on one of their devices now."""
        listing = ("-o", "address", "show", "to", f"{address}/32")
        return [name for name in self.names if _run("ip", "-n", self._namespace(name), *listing).strip()]

    def enter(self, name: str) -> list[str]:
        """Return the prefix for a command that runs on a host. The process keeps its pid."""
        return [] if name == OUTSIDE else ["ip", "netns", "exec", self._namespace(name)]

    def enter_switch(self) -> list[str]:
        """Return the prefix for a command that runs in the switch's namespace."""
        return ["ip", "netns", "exec", self._switch]

    def port(self, name: str) -> str:
        """Return the name of the network device in the switch that is connected to a host."""
        return f"p{0 if name == OUTSIDE else self._numbers[name]}"

    def mac(self, name: str) -> str:
        """Return the MAC address of a host's network device."""
        number = 0 if name == OUTSIDE else self._numbers[name]
        return f"02:71:64:{self._network // 256:02x}:{self._network % 256:02x}:{number:02x}"

    # -- creation and removal ------------------------------------------------------------------------------------

    def __enter__(self) -> Self:
        self.remove()  # left by an earlier run that was killed
        try:
            self.ensure()
        except BaseException:
            self.remove()
            raise
        return self

    def __exit__(self, *_: object) -> None:
        self.remove()

    def ensure(self) -> None:
        """Create what is missing: everything after a reboot, or one host after it was added.

        Raises:
            ConfigError: another owner uses the network, and has processes in it.
            HostsError: a command failed.
        """
        if _exists(self._switch):
            owner = self._found_owner()
            if owner != self._owner:
                if self._inhabited():
                    raise ConfigError(
                        f"network {self._network} is in use by {owner or 'another cluster'}: stop that cluster, or "
                        "choose another PORT_BASE, at least 250 away"
                    )
                self.remove()
        if not _exists(self._switch):
            self.remove()
            self._make_switch()
        present = self._ports()
        for name in self.names:
            # A host's port is brought up last, so a host without a port is incomplete.
            if self.port(name) not in present:
                self._make_host(name)

    def _make_switch(self) -> None:
        _run("ip", "netns", "add", self._switch)
        self._in_switch("link", "add", "switch0", "type", "bridge", "mcast_snooping", "0")
        self._in_switch("link", "set", "switch0", "up")
        outside = f"{self._tag}out"
        _run("ip", "link", "add", outside, "type", "veth", "peer", "name", "p0", "netns", self._switch)
        _run("ip", "link", "set", outside, "address", self.mac(OUTSIDE))
        _run("ip", "address", "add", f"{self.address(OUTSIDE)}/24", "dev", outside)
        _run("ip", "link", "set", outside, "up")
        if self._pods is not None:
            _run("ip", "route", "add", self._pods, "dev", outside)
        self._in_switch("link", "set", "p0", "master", "switch0", "up")
        _run(*self.enter_switch(), *LOAD_RULES, text=_TABLES + _chain("p0"))
        if self._owner:
            self._in_switch("link", "set", "switch0", "alias", self._owner)

    def _make_host(self, name: str) -> None:
        namespace, port = self._namespace(name), self.port(name)
        if _exists(namespace):
            _run("ip", "netns", "delete", namespace)
        _run("ip", "netns", "add", namespace)
        self._in_switch("link", "add", port, "type", "veth", "peer", "name", "eth0", "netns", namespace)
        commands = [
            ("link", "set", "lo", "up"),
            ("link", "set", "eth0", "address", self.mac(name)),
            ("address", "add", f"{self.address(name)}/24", "dev", "eth0"),
            ("link", "set", "eth0", "up"),
        ]
        if self._pods is not None:
            commands.append(("route", "add", self._pods, "dev", "eth0"))
        for command in commands:
            _run("ip", "-n", namespace, *command)
        _run(*self.enter_switch(), *LOAD_RULES, text=_chain(port))
        self._in_switch("link", "set", port, "master", "switch0", "up")

    def renew(self, name: str) -> None:
        """Give a host a new network stack, without connections, routes or rules. The caller must stop the host's
        processes before. Severed links stay severed."""
        self._in_switch("link", "delete", self.port(name))
        self._make_host(name)

    def remove(self) -> None:
        """Remove all hosts of this network, including those that are not in ``names``. Safe to repeat."""
        # Remove the switch first, and all links with it. The namespace of a host remains as long as a process runs in
        # it.
        if _exists(self._switch):
            for port in self._ports():
                self._in_switch("link", "delete", port)
            _run("ip", "netns", "delete", self._switch)
        for namespace in self._namespaces():
            _run("ip", "netns", "delete", namespace)

    def present(self) -> bool:
        """Whether the switch and every host exist."""
        if not _exists(self._switch):
            return False
        ports = self._ports()
        return all(self.port(name) in ports for name in self.names)

    def mine(self) -> bool:
        """Whether the network still belongs to this owner. Another owner may have taken it while it had no
        processes.
        """
        return not _exists(self._switch) or self._found_owner() == self._owner

    def _namespaces(self) -> list[str]:
        if not _NAMESPACES.is_dir():
            return []
        return sorted(path.name for path in _NAMESPACES.iterdir() if path.name.startswith(f"{self._tag}-"))

    def _inhabited(self) -> bool:
        return any(_run("ip", "netns", "pids", name).strip() for name in self._namespaces())

    def _found_owner(self) -> str:
        shown = json.loads(_run("ip", "-n", self._switch, "-j", "link", "show", "switch0") or "[]")
        return str(shown[0].get("ifalias", "")) if shown else ""

    def _ports(self) -> set[str]:
        shown = json.loads(_run("ip", "-n", self._switch, "-j", "link", "show", "type", "veth") or "[]")
        # A port that is not on the bridge belongs to an incomplete host.
        ports = {str(link["ifname"]): link.get("master") for link in shown if "ifname" in link}
        for port in [port for port, master in ports.items() if master is None]:
            self._in_switch("link", "delete", port)
        return {port for port, master in ports.items() if master is not None}

    # -- faults --------------------------------------------------------------------------------------------------

    def lose(self, fault: str, links: Iterable[Link], percent: int = 100) -> None:
        """Drop ``percent`` of the packets that are sent on these links, in addition to existing faults.

        Args:
            fault: the name under which the packets are counted and the fault is removed.
        """
        rules = lose_text(fault, [(self.mac(source), self.port(target)) for source, target in links], percent)
        _run(*self.enter_switch(), *LOAD_RULES, text=rules)

    def divert(self, fault: str, links: Iterable[Link], *, ends_only: bool = False) -> None:
        """Stop packets on these links in the switch, so that another program can forward them. With ``ends_only``, stop
        only packets that end a TCP stream (FIN)."""
        rules = divert_text(fault, [(self.port(source), self.port(target)) for source, target in links], ends_only)
        _run(*self.enter_switch(), *LOAD_RULES, text=rules)

    def sever(self, fault: str, some: Iterable[str], others: Iterable[str]) -> None:
        """Drop all Ethernet frames between the two groups, in both directions. That includes ARP and broadcasts."""
        rules = sever_text(fault, [self.port(name) for name in some], [self.port(name) for name in others])
        _run(*self.enter_switch(), *LOAD_RULES, text=rules)

    def drop(self, fault: str, links: Iterable[Link], match: str = "") -> None:
        """Drop the Ethernet frames on these links that the nftables expression ``match`` selects, or all frames."""
        rules = _drop_text(fault, [(self.port(source), self.port(target)) for source, target in links], match)
        _run(*self.enter_switch(), *LOAD_RULES, text=rules)

    def set_carrier(self, name: str, *, up: bool) -> None:
        """Switch a host's port on or off. Unlike with a severed link, the host's kernel notices it."""
        self._in_switch("link", "set", self.port(name), "up" if up else "down")

    def heal(self, fault: str | None = None) -> None:
        """Remove a fault, or all faults if ``fault`` is None. Safe to repeat."""
        rules = [rule for rule in self._rules() if fault is None or rule.get("comment") == fault]
        if rules:
            text = "".join(
                f"delete rule {rule['family']} {_TABLE} {rule['chain']} handle {rule['handle']}\n" for rule in rules
            )
            _run(*self.enter_switch(), *LOAD_RULES, text=text)

    def lost(self, fault: str) -> int:
        """Return the number of packets that a fault has dropped or diverted so far."""
        return _counted(rule for rule in self._rules() if rule.get("comment") == fault)

    def faults(self) -> set[str]:
        """Return the names of the current faults."""
        return {str(rule["comment"]) for rule in self._rules() if "comment" in rule}

    def reset(self, links: Iterable[Link]) -> int:
        """Reset every TCP connection between these hosts. Both ends receive a reset. Return the number of closed
        ends.
        """
        killed = 0
        for source, target in links:
            done = _run(*self.enter(source), "ss", "-K", "-H", "-t", "-n", "dst", self.address(target))
            killed += len(done.splitlines())
        return killed

    # -- the same for callers with one fault at a time ---------------------------------------------------------------

    def cut(self, source: str, target: str) -> None:
        """Drop all packets from ``source`` to ``target``. The other direction stays open."""
        self.lose(_MAIN, [(source, target)])

    def part(self, some: Sequence[str], others: Sequence[str]) -> None:
        """Drop all packets between the two groups, in both directions."""
        self.lose(_MAIN, [link for a in some for b in others for link in ((a, b), (b, a))])

    def isolate(self, name: str) -> None:
        """Drop all packets between this host and the other hosts. Clients outside can still reach it."""
        self.part([name], [other for other in self.names if other != name])

    def lossy(self, name: str, percent: int) -> None:
        """Drop ``percent`` of the packets that the host sends to other hosts."""
        self.lose(_MAIN, [(name, other) for other in self.names if other != name], percent)

    def dropped(self, name: str) -> int:
        """Return how many packets of the host were dropped by the current faults."""
        return _counted(rule for rule in self._rules() if _source(rule) == self.mac(name))

    def _rules(self) -> list[dict[str, Any]]:
        if not _exists(self._switch):
            return []
        listed = json.loads(_run(*self.enter_switch(), "nft", "-j", "list", "ruleset"))
        return [item["rule"] for item in listed["nftables"] if "rule" in item]

    @property
    def _switch(self) -> str:
        return f"{self._tag}-switch"

    def _namespace(self, name: str) -> str:
        return f"{self._tag}-{name}"

    def _in_switch(self, *command: str) -> None:
        _run("ip", "-n", self._switch, *command)


_TABLES: Final = (
    f"table netdev {_TABLE} {{\n}}\n"
    f"table bridge {_TABLE} {{\nchain links {{\ntype filter hook forward priority 0;\n}}\n}}\n"
)


def _chain(port: str) -> str:
    return f"table netdev {_TABLE} {{\nchain to_{port} {{\ntype filter hook egress device {port} priority 0;\n}}\n}}\n"


def lose_text(fault: str, links: Iterable[tuple[str, str]], percent: int = 100) -> str:
    """Return nftables rules that drop and count ``percent`` of the IP packets from a MAC address that leave the switch
    through a port. ``nft -f`` applies all of the rules or none."""
    if not 0 < percent <= 100:
        raise ValueError(f"{percent} percent of packets: must be 1 to 100")
    some = "" if percent == 100 else f"numgen random mod 100 < {percent} "
    return "".join(
        f'add rule netdev {_TABLE} to_{port} ether saddr {mac} ether type ip {some}counter drop comment "{fault}"\n'
        for mac, port in links
    )


def divert_text(fault: str, links: Iterable[tuple[str, str]], ends_only: bool = False) -> str:
    """Return nftables rules that stop the IP packets from one port of the switch to another."""
    which = "ip protocol tcp tcp flags & (fin) == fin " if ends_only else ""
    return "".join(
        f"add rule bridge {_TABLE} links iifname {source} oifname {target} ether type ip {which}counter drop "
        f'comment "{fault}"\n'
        for source, target in links
    )


def sever_text(fault: str, some: Sequence[str], others: Sequence[str]) -> str:
    """Return nftables rules that drop and count all frames between two groups of the switch's ports."""
    return _drop_text(fault, [link for one in some for other in others for link in ((one, other), (other, one))])


def _drop_text(fault: str, ports: Iterable[tuple[str, str]], match: str = "") -> str:
    verdict = f'{match} counter drop comment "{fault}"'.lstrip()
    return "".join(f"add rule bridge {_TABLE} links iifname {one} oifname {other} {verdict}\n" for one, other in ports)


def _counted(rules: Iterable[dict[str, Any]]) -> int:
    return sum(int(part["counter"]["packets"]) for rule in rules for part in rule["expr"] if "counter" in part)


def _source(rule: dict[str, Any]) -> str | None:
    for part in rule["expr"]:
        match = part.get("match", {})
        if match.get("left") == {"payload": {"protocol": "ether", "field": "saddr"}}:
            return str(match["right"])
    return None


def _exists(namespace: str) -> bool:
    return (_NAMESPACES / namespace).exists()


def _run(*command: str, text: str = "") -> str:
    try:
        return run_command(*command, text=text)
    except NetworkError as error:  # as a ConfigError, it would count as wrong usage
        raise HostsError(str(error)) from error
