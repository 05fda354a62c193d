"""Which endpoints are on machines that do not answer. The module has no side effects.

A machine without power sends neither answers nor errors. It is *silent* after half a second: new connections avoid it,
and unanswered ones go elsewhere. It is *dead* after several seconds: established connections to it are reset. A short
outage therefore ends no connection. ``controlplane.network.pulse`` finds such machines.
"""

from __future__ import annotations

import json
import socket
from collections.abc import Callable, Iterable, Sequence
from ipaddress import IPv4Network

__all__ = ["Endpoint", "SilentMachines"]

Endpoint = tuple[str, int]


class SilentMachines:
    """The addresses of silent and dead machines, and the ranges of their pods. A dead machine is also silent.

    The methods take IPv4 addresses in canonical form.
    """

    def __init__(self) -> None:
        self._silent = _Ranges(())
        self._dead = _Ranges(())
        self._listeners: list[Callable[[], None]] = []

    @property
    def ranges(self) -> tuple[frozenset[IPv4Network], frozenset[IPv4Network]]:
        """The ranges of the silent machines, and those of the dead ones."""
        return self._silent.networks, self._dead.networks

    def update(self, silent: Iterable[IPv4Network], dead: Iterable[IPv4Network] = ()) -> None:
        """Replace the ranges. If they have changed, call the listeners."""
        dead = frozenset(dead)
        silent = dead.union(silent)
        if (silent, dead) != self.ranges:
            self._silent, self._dead = _Ranges(silent), _Ranges(dead)
            for listener in self._listeners:
                listener()

    def on_change(self, listener: Callable[[], None]) -> None:
        """Call ``listener`` after each change."""
        self._listeners.append(listener)

    def is_silent(self, ip: str) -> bool:
        return self._silent.size_around(ip) > 0

    def is_dead(self, ip: str) -> bool:
        return self._dead.size_around(ip) > 0

    def is_pod(self, ip: str) -> bool:
        """Whether this is the address of a pod on a silent machine, and not that of the machine itself."""
        return self._silent.size_around(ip) > 1

    def answering(self, endpoints: Sequence[Endpoint]) -> tuple[Endpoint, ...]:
        """Return the endpoints that are not silent. If all are, return all: this machine may be the one that is cut
        off, and a try costs nothing."""
        return tuple(one for one in endpoints if not self.is_silent(one[0])) or tuple(endpoints)

    def copy(self) -> SilentMachines:
        """Return the current state, without the listeners."""
        made = SilentMachines()
        made._silent, made._dead = self._silent, self._dead
        return made

    def encode(self) -> bytes:
        """Return the state as one line, for :meth:`load` in another process."""
        return json.dumps([sorted(map(str, one)) for one in self.ranges]).encode() + b"\n"

    def load(self, line: bytes) -> None:
        """Take the state of :meth:`encode`. Raises ValueError."""
        silent, dead = json.loads(line)
        self.update(map(IPv4Network, silent), map(IPv4Network, dead))


class _Ranges:
    """A set of ranges. A search takes one step for each size of range, however many ranges there are."""

    def __init__(self, networks: Iterable[IPv4Network]) -> None:
        self.networks = frozenset(networks)
        self._starts_by_size: dict[int, set[int]] = {}
        for one in self.networks:
            self._starts_by_size.setdefault(one.num_addresses, set()).add(int(one.network_address))

    def size_around(self, ip: str) -> int:
        """Return the number of addresses in the range that contains an address, or 0 if none does."""
        if not self.networks:
            return 0
        number = int.from_bytes(socket.inet_aton(ip))
        return next((size for size, starts in self._starts_by_size.items() if number - number % size in starts), 0)
