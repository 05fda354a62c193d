"""Applies one order to the TCP connections of a proxy, and counts them.

A delay or a silence loses no byte of a connection that its caller keeps open. During a silence, the proxy does not
read, and the state of its sockets shows whether a caller waits or has given up.
"""

from __future__ import annotations

import asyncio
import fcntl
import socket
import struct
import termios
from collections import defaultdict, deque
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import Final, cast

from controlplane.base.clock import Clock
from node.faults.callers import Callers
from node.faults.orders import CallTally, FaultOrder
from node.proxy.tcp import RelaySide

__all__ = ["ConnectionFault"]

#: The fields ``tcpi_state`` and ``tcpi_data_segs_in`` of ``struct tcp_info``.
_TCP_INFO: Final = struct.Struct("=B151xI")
_ESTABLISHED: Final = 1
#: What a caller sends this soon on a new connection is one call, with its handshake.
_FIRST_CALL_S: Final = 0.5
#: The proxy stops reading from a server while it delays this many of its bytes.
_DELAYED_BYTES_MAX: Final = 1024 * 1024


@dataclass(slots=True)
class _Followed:
    """A connection under a fault. ``sockets`` begins with the caller's, and ``release`` ends the fault's effect."""

    tally: CallTally
    sockets: list[socket.socket]
    release: Callable[[], object]
    segments: int | None = None
    counts_from_s: float = 0.0
    waits_since_s: float | None = None
    has_given_up: bool = False


class ConnectionFault:
    """An order in force. ``tallies`` has the counts of each workload and Service."""

    def __init__(self, order: FaultOrder, clock: Clock) -> None:
        self._clock = clock
        self._followed: dict[object, _Followed] = {}
        self.tallies: dict[tuple[str, str], CallTally] = defaultdict(CallTally)
        self.order, self.callers, self.renewed_s = order, Callers(order.pods, clock), clock.monotonic()

    def renew(self, order: FaultOrder) -> None:
        if order.pods != self.order.pods:
            self.callers = Callers(order.pods, self._clock)
        self.order, self.renewed_s = order, self._clock.monotonic()

    async def admit(self, service: str, sock: socket.socket) -> bool:
        """Return whether a new connection may go on to an endpoint. A silence holds it back."""
        if (tally := self._tally_of(service, sock)) is None:
            return True
        tally.opened += 1
        if self.order.effect == "watch":
            self._followed[sock] = _Followed(tally, [sock], lambda: None, 0, self._clock.monotonic() + _FIRST_CALL_S)
        if self.order.effect != "silence":
            return self.order.effect != "refusal"
        released = asyncio.Event()
        followed = self._followed[sock] = _Followed(tally, [sock], released.set)
        await released.wait()
        return not followed.has_given_up

    def attach(self, service: str, client: RelaySide, server: RelaySide, *, is_new: bool) -> None:
        """Apply the fault to a relayed connection."""
        effect = self.order.effect
        if client in self._followed or (is_new and effect == "watch"):
            return
        sockets = [side.transport.get_extra_info("socket") for side in (client, server)]
        if (tally := self._tally_of(service, sockets[0])) is None:
            return
        tally.kept += not is_new
        followed = self._followed[client] = _Followed(tally, sockets, lambda: None, _tcp_info(sockets[0])[1])
        if effect == "refusal":
            client.reset()
        elif effect == "delay":
            followed.release = _Delay(server, self.order.delay_s).end
        elif effect == "silence":
            client.hold(1, both=True)
            followed.release = partial(client.hold, -1, both=True)

    def measure(self) -> None:
        """Update the tallies, and forget the connections that have ended."""
        now_s = self._clock.monotonic()
        for tally in self.tallies.values():
            tally.waiting_s = 0.0
        for key, one in list(self._followed.items()):
            if one.sockets[0].fileno() < 0:
                self._followed.pop(key).release()
                continue
            state, segments = _tcp_info(one.sockets[0])
            if one.segments is not None:
                one.tally.sent += segments - one.segments if now_s >= one.counts_from_s else 0
                one.segments = segments
            if self.order.effect != "silence" or one.has_given_up:
                continue
            if one.waits_since_s is None:
                if state == _ESTABLISHED and (one.segments is None or any(map(_has_unread, one.sockets))):
                    one.waits_since_s = now_s
            elif state == _ESTABLISHED:
                one.tally.waiting_s = max(one.tally.waiting_s, now_s - one.waits_since_s)
            else:
                one.tally.gave_up_s, one.has_given_up = max(one.tally.gave_up_s, now_s - one.waits_since_s), True
                if one.segments is None:  # no server knows of this connection
                    self._followed.pop(key).release()

    def end(self) -> None:
        """Let all connections continue."""
        while self._followed:
            self._followed.popitem()[1].release()

    def _tally_of(self, service: str, sock: socket.socket) -> CallTally | None:
        if self.order.effect != "dns" and self.order.service in ("", service):
            with suppress(OSError):  # the client has reset the connection
                if (caller := self.callers.find(sock.getpeername(), sock.getsockname())) is not None:
                    return self.tallies[caller, service]
        return None


def _tcp_info(sock: socket.socket) -> tuple[int, ...]:
    return _TCP_INFO.unpack(sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _TCP_INFO.size))


def _has_unread(sock: socket.socket) -> bool:
    return sock.fileno() >= 0 and any(fcntl.ioctl(sock.fileno(), termios.FIONREAD, bytes(4)))


class _Delay(asyncio.Protocol):
    """Stands between a server's transport and its protocol, and passes each event on later, in order."""

    def __init__(self, server: RelaySide, delay_s: float) -> None:
        self._server, self._delay_s = server, delay_s
        self._inner = cast(asyncio.Protocol, server.transport.get_protocol())
        self._events: deque[tuple[Callable[[], object], int]] = deque()
        self._bytes = 0
        server.transport.set_protocol(self)

    def end(self) -> None:
        self._delay_s = 0.0
        while self._events:
            self._pass_on()
        if not self._server.transport.is_closing() and self._server.transport.get_protocol() is self:
            self._server.transport.set_protocol(self._inner)

    def data_received(self, data: bytes) -> None:
        self._queue(partial(self._inner.data_received, data), len(data))

    def eof_received(self) -> bool:
        self._queue(lambda: None if self._inner.eof_received() else self._server.transport.close())
        return True

    def connection_lost(self, exc: Exception | None) -> None:
        self._queue(partial(self._inner.connection_lost, exc))

    def pause_writing(self) -> None:
        self._inner.pause_writing()

    def resume_writing(self) -> None:
        self._inner.resume_writing()

    def _queue(self, event: Callable[[], object], size: int = 0) -> None:
        self._events.append((event, size))
        self._count(size)
        asyncio.get_running_loop().call_later(self._delay_s, self._pass_on)

    def _pass_on(self) -> None:
        if self._events:
            event, size = self._events.popleft()
            try:
                event()
            except OSError:  # the caller has reset the connection
                self._server.reset()
            self._count(-size)

    def _count(self, size: int) -> None:
        if change := (self._bytes + size > _DELAYED_BYTES_MAX) - (self._bytes > _DELAYED_BYTES_MAX):
            self._server.hold(change)
        self._bytes += size
