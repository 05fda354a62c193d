"""Which endpoints are on machines that do not answer. The module has no side effects.

A machine without power sends neither answers nor errors. It is *silent* after half a second: new connections avoid it,
and unanswered ones go elsewhere. It is *dead* after several seconds: established connections to it are reset. A short
outage therefore ends no connection. ``controlplane.network.pulse`` finds such machines.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from ipaddress import IPv4Address, IPv4Network

__all__ = ["Endpoint", "SilentMachines"]

Endpoint = tuple[str, int]


class SilentMachines:
    """The addresses of silent and dead machines, and of their pods. A dead machine is also silent."""

    def __init__(self) -> None:
        self._silent: frozenset[IPv4Network] = frozenset()
        self._dead: frozenset[IPv4Network] = frozenset()
        self._listeners: list[Callable[[], None]] = []

    def update(self, silent: Iterable[IPv4Network], dead: Iterable[IPv4Network] = ()) -> None:
        """Replace the ranges. If they have changed, call the listeners."""
        dead = frozenset(dead)
        silent = dead.union(silent)
        if (silent, dead) != (self._silent, self._dead):
            self._silent, self._dead = silent, dead
            for listener in self._listeners:
                listener()

    def on_change(self, listener: Callable[[], None]) -> None:
        """Call ``listener`` after each change."""
        self._listeners.append(listener)

    def is_silent(self, ip: str) -> bool:
        return _contains(self._silent, ip)

    def is_dead(self, ip: str) -> bool:
        return _contains(self._dead, ip)

    def answering(self, endpoints: Sequence[Endpoint]) -> tuple[Endpoint, ...]:
        """Return the endpoints that are not silent. If all are, return all: this machine may be the one that is cut
        off, and a try costs nothing."""
        return tuple(one for one in endpoints if not self.is_silent(one[0])) or tuple(endpoints)


def _contains(ranges: frozenset[IPv4Network], ip: str) -> bool:
    if not ranges:
        return False
    address = IPv4Address(ip)
    return any(address in one for one in ranges)
