"""Notices when another program changes our settings in the kernel, such as a firewall that reloads its rules.

The kernel reports every change, so an idle machine does no work. A report only starts a comparison.
"""

from __future__ import annotations

import asyncio
import errno
import logging
import socket
from collections.abc import Callable, Sequence
from contextlib import ExitStack, suppress
from typing import Final

from controlplane.base.clock import Clock
from controlplane.network import netlink

__all__ = ["ROUTES", "RULES", "TableGuard", "on_kernel_changes"]

log = logging.getLogger("quarterdeck.network")

#: The protocol and the multicast groups for nftables, and for interfaces, IPv4 routes and IPv4 settings.
RULES: Final = (netlink.NETFILTER, 1 << 6)
ROUTES: Final = (netlink.ROUTE, 1 << 0 | 1 << 6 | 1 << 23)
_GET_RULES, _GET_ELEMENTS, _GET_GENERATION = 0xA07, 0xA0D, 0xA10
_TABLE, _SET = 1, 2
#: The shortest time between two reports.
_PAUSE_S: Final = 0.3


class TableGuard:
    """Compares an IPv4 table of nftables with its state after our last change. The methods block.

    It compares the sizes of the rules and of the named ``sets``, which counters and handles do not affect.
    """

    def __init__(self, table: str, sets: Sequence[str] = ()) -> None:
        of_table = netlink.IPV4 + netlink.attribute(_TABLE, f"{table}\0".encode())
        of_sets = (of_table + netlink.attribute(_SET, f"{name}\0".encode()) for name in sets)
        self._requests = [(_GET_RULES, of_table), *((_GET_ELEMENTS, body) for body in of_sets)]
        self._sizes: list[int] | None = None
        #: The last measurement, after the generation of the rules at that time.
        self._measured: tuple[bytes, list[int]] = b"", []

    def remember(self) -> None:
        """Accept the table as it is now."""
        self._sizes = self._measure()

    def has_changed(self) -> bool:
        return self._measure() != self._sizes

    def is_damaged(self) -> bool:
        """Whether the table has changed, or has no rules. It may have been removed just before :meth:`remember`."""
        sizes = self._measure()
        return sizes is not None and (sizes != self._sizes or not sizes[0])

    def _measure(self) -> list[int] | None:
        try:
            if (generation := _generation()) != self._measured[0]:
                self._measured = generation, [_size_of(kind, body) for kind, body in self._requests]
            return self._measured[1]
        except OSError as error:  # the regular repair remains
            log.debug("event=table_not_read reason=%s", error)
            return None


def _generation() -> bytes:
    """Return a value that changes with each transaction in any table."""
    return netlink.ask(netlink.NETFILTER, _GET_GENERATION, netlink.IPV4)[: len(netlink.IPV4) + 8]  # the first attribute


def _size_of(kind: int, body: bytes) -> int:
    with netlink.open_socket(netlink.NETFILTER) as sock:
        netlink.send(sock, kind, body, netlink.DUMP)
        try:
            return sum(map(len, netlink.answers(sock)))
        except FileNotFoundError:
            return 0


async def on_kernel_changes(subject: tuple[int, int], listeners: Sequence[Callable[[], None]], clock: Clock) -> None:
    """Call the listeners after changes of :data:`RULES` or :data:`ROUTES`, also after our own. Runs until cancelled."""
    protocol, groups = subject
    with ExitStack() as stack:
        try:
            sock = stack.enter_context(netlink.open_socket(protocol))
            sock.setblocking(False)
            sock.bind((0, groups))
            while True:
                await _next_changes(sock)
                for listener in listeners:
                    listener()
                await clock.sleep(_PAUSE_S)
        except OSError as error:
            log.warning("event=kernel_not_watched reason=%s: repairs take up to half a minute", error)
    await asyncio.Event().wait()


async def _next_changes(sock: socket.socket) -> None:
    """Wait for a report, and discard all that have arrived."""
    try:
        await asyncio.get_running_loop().sock_recv(sock, 1)
        with suppress(BlockingIOError):
            while True:
                sock.recv(1)
    except OSError as error:
        if error.errno != errno.ENOBUFS:  # the kernel has dropped reports of a large change
            raise
