"""Adds a movable address to this machine, and removes it. The methods block, and raise ConfigError.

The kernel removes the address after some seconds unless it is renewed, so a killed command does not keep it. Only an
address with such a lifetime is ever removed here, so the machine's own addresses are safe.
"""

from __future__ import annotations

import json
from collections.abc import Sequence
from typing import Final

from controlplane.base.errors import ConfigError
from controlplane.base.timing.default_timeouts import ADDRESS_LIFETIME_S
from controlplane.network.commands import load_rules, run_command
from controlplane.network.drift import TableGuard
from controlplane.network.netlink import replace_address

__all__ = ["LIFETIME_S", "KernelAddress"]

LIFETIME_S: Final = ADDRESS_LIFETIME_S


class KernelAddress:
    """One address on one interface, with its nftables table."""

    def __init__(self, ip: str, device: str) -> None:
        self._ip = ip
        self._device = device
        self._table = f"quarterdeck-address-{ip}"
        self._guard = TableGuard(self._table)
        #: The chains in the kernel; None: an earlier command may have left some.
        self._chains: str | None = None

    def is_here(self) -> bool:
        """Whether this machine has the address. Raises ConfigError if it has it for another purpose."""
        links = json.loads(run_command("ip", "-4", "-json", "address", "show", "to", f"{self._ip}/32") or "[]")
        found = [one for link in links for one in link.get("addr_info", ()) if one.get("local") == self._ip]
        if not all(one["prefixlen"] == 32 and one.get("dynamic") for one in found):
            raise ConfigError(f"{self._ip} is an address of this machine already: choose a free one")
        return bool(found)

    def add(self, lifetime_s: int = LIFETIME_S) -> None:
        """Add the address, or renew it."""
        try:
            replace_address(self._device, self._ip, lifetime_s)
        except OSError as error:
            raise ConfigError(f"cannot add {self._ip} to {self._device}: {error}") from error

    def check_rules(self) -> None:
        """Make the next :meth:`set_rules` restore the rules if another program has changed them."""
        if self._chains and self._guard.is_damaged():
            self._chains = None

    def remove(self) -> None:
        """Remove the address. Safe to repeat."""
        run_command("ip", "address", "flush", "dev", self._device, "to", f"{self._ip}/32", "dynamic")

    def set_rules(self, api_port: int = 0, replicas: Sequence[str] = (), *, is_paused: bool = False) -> None:
        """Replace the rules. Without arguments, remove them.

        Args:
            api_port, replicas: connections to this port go to these replicas (``ip:port``) in turn.
            is_paused: drop the first packet of each connection that comes from the network.
        """
        chains = _forward(self._ip, api_port, replicas) if api_port and replicas else ""
        if is_paused:
            rule = f'iifname "{self._device}" ip daddr {self._ip} tcp flags & (syn | ack) == syn drop'
            chains += f"chain pause {{ type filter hook prerouting priority -300; {rule}; }}\n"
        if chains != self._chains:
            table = f"table ip {self._table} {{\n{chains}}}\n" if chains else ""
            load_rules(f"add table ip {self._table}\ndelete table ip {self._table}\n{table}")
            self._guard.remember()
            self._chains = chains


def _forward(ip: str, port: int, replicas: Sequence[str]) -> str:
    """Return the chains that forward the port of the API. They come before the rules of Services.

    The first of N rules takes every Nth connection, the next one every (N - 1)th of the rest, and so on. Replicas of
    other machines see this machine's address in place of the client's, because their answers must return through it.
    """
    match = f"ip daddr {ip} tcp dport {port}"
    turns = [f"{match} numgen inc mod {len(replicas) - n} 0 dnat to {one}" for n, one in enumerate(replicas[:-1])]
    forward = "; ".join([*turns, f"{match} dnat to {replicas[-1]}"])
    chains = [f"chain {hook} {{ type nat hook {hook} priority -110; {forward}; }}" for hook in ("prerouting", "output")]
    original = f"ct original ip daddr {ip} meta l4proto tcp ct original proto-dst {port}"
    hide = f'ct status dnat {original} oifname != "lo" masquerade'
    chains.append(f"chain postrouting {{ type nat hook postrouting priority 100; {hide}; }}")
    return "".join(f"{chain}\n" for chain in chains)
