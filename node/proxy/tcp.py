"""Forwards TCP connections. Each frontend has a listener, and each connection has two linked transports.

A :class:`~node.proxy.balancer.Balancer` chooses the endpoint. Flow control works in both directions: if one side cannot
accept more data, the proxy stops reading from the other side. A half-closed connection stays half-closed on the other
side.
"""

from __future__ import annotations

import asyncio
import logging
import socket
import struct
from collections.abc import Callable, Iterator
from contextlib import ExitStack, suppress
from typing import Protocol, cast

from controlplane.base.clock import Clock
from controlplane.base.host.low_ports import on_host
from controlplane.kube.api_service import NAME, NAMESPACE
from controlplane.network.own_user import is_from_own_user
from controlplane.network.policy_gate import NO_POLICIES, PolicyGate
from node.proxy import metrics
from node.proxy.balancer import Balancer, Endpoint
from node.proxy.handshakes import first_to_answer, peek_hello
from node.proxy.shared_ports import BACKLOG, listening_socket, why_contested

__all__ = ["Interceptor", "RelaySide", "TcpFrontend"]

log = logging.getLogger("quarterdeck.proxy")

_API = f"{NAMESPACE}/{NAME}"
CONNECT_TIMEOUT_S = 1.0
#: The maximum number of connections of one frontend. Further connections are reset.
CONNECTIONS_MAX = 4096
_ACCEPT_RETRY_S = 0.1
_ACCEPTS_PER_TURN = 64
_DRAIN_STEP_S = 0.01
#: With this option, closing a socket sends a reset.
_NO_LINGER = struct.pack("ii", 1, 0)


class Interceptor(Protocol):
    """Sees the connections while a chaos run has ordered a fault."""

    async def admit(self, service: str, sock: socket.socket) -> bool:
        """Return whether an accepted connection may go on to an endpoint."""

    def attach(self, service: str, client: RelaySide, server: RelaySide) -> None:
        """Take note of a connection that has reached its endpoint."""


class TcpFrontend:
    """Forwards TCP connections from one address. Connections to a removed endpoint are not closed, because a pod that
    stops gracefully still answers them, and connections to an ended pod break anyway. For dead machines, see
    :meth:`reset`."""

    def __init__(
        self,
        ip: str,
        port: int,
        balancer: Balancer,
        clock: Clock,
        *,
        shared: bool = True,
        anywhere: bool = False,
        gate: PolicyGate = NO_POLICIES,
    ) -> None:
        self._gate = gate
        self.balancer = balancer
        self.service = ""
        self.only_own_user = False
        self.interceptor: Interceptor | None = None
        self._anywhere = anywhere
        self._shared = shared
        self._address = (ip, port)
        self._clock = clock
        self._listener: socket.socket | None = None
        #: Accepted connections that have no transport yet.
        self._accepted: set[socket.socket] = set()
        self._sides: set[RelaySide] = set()
        self._tasks: set[asyncio.Task[None]] = set()

    @property
    def resting(self) -> bool:
        """Whether the frontend does not accept connections, which is the case before :meth:`start` and after
        :meth:`rest`."""
        return self._listener is None

    async def start(self) -> None:
        """Bind the address and accept connections. Raises OSError, like ``listening_socket``."""
        listener = listening_socket(socket.SOCK_STREAM, *self._address, shared=self._shared, anywhere=self._anywhere)
        self._listener = listener
        asyncio.get_running_loop().add_reader(listener, self._accept, listener)

    def why_contested(self) -> str:
        """See ``shared_ports.why_contested``."""
        return "" if self._listener is None else why_contested(self._listener)

    async def rest(self) -> None:
        """Stop accepting connections until the next :meth:`start`. Accepted connections continue with their
        endpoints."""
        listener, self._listener = self._listener, None
        if listener is not None:
            asyncio.get_running_loop().remove_reader(listener)
            # Accept the connections in the kernel's queue. Otherwise closing the listener would reset them, because the
            # kernel does not pass them to another agent.
            for _ in range(BACKLOG // _ACCEPTS_PER_TURN):
                self._accept(listener)
            listener.close()

    async def stop(self, drain_s: float = 0.0) -> None:
        """Stop accepting connections. Wait at most ``drain_s`` seconds for the end of accepted connections, and then
        close them."""
        await self.rest()
        deadline_s = self._clock.monotonic() + drain_s
        while (self._tasks or self._sides) and self._clock.monotonic() < deadline_s:
            await self._clock.sleep(_DRAIN_STEP_S)
        for task in list(self._tasks):
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)
        for connection in self._accepted:
            _reset(connection)
        self._accepted.clear()
        for side in list(self._sides):
            side.abort()
        await asyncio.sleep(0)  # an aborted transport closes its socket in the loop's next turn

    def reset(self, is_dead: Callable[[str], bool]) -> None:
        """Reset the connections to the endpoints whose address ``is_dead`` accepts."""
        for side in [one for one in self._sides if one.endpoint_ip and is_dead(one.endpoint_ip)]:
            metrics.LOST.inc()
            side.reset()

    def connections(self) -> list[tuple[str, RelaySide, RelaySide]]:
        """Return the Service, the client's side and the endpoint's side of each relayed connection."""
        return [(self.service, one, other) for one in self._sides if not one.endpoint_ip and (other := one.partner)]

    def _accept(self, listener: socket.socket) -> None:
        # asyncio's own server is not used, because it loses a connection that is accepted while the server closes.
        for _ in range(_ACCEPTS_PER_TURN):
            try:
                connection, peer = listener.accept()
            except BlockingIOError, ConnectionAbortedError:
                return
            except OSError as error:
                # There may be no free file descriptor. Leave the other connections in the kernel's queue for a short
                # time.
                log.warning("event=accept-failed frontend=%s:%d reason=%s", *self._address, error)
                loop = asyncio.get_running_loop()
                loop.remove_reader(listener)
                loop.call_later(_ACCEPT_RETRY_S, self._resume_accepting)
                return
            if len(self._sides) + len(self._accepted) >= 2 * CONNECTIONS_MAX:
                metrics.FAILED.labels("too-many").inc()
                _reset(connection)
                continue
            if self.only_own_user and not is_from_own_user(connection):
                _reset(connection)
                continue
            connection.setblocking(False)
            self._accepted.add(connection)
            task = asyncio.get_running_loop().create_task(self._relay(connection, str(peer[0])))
            self._tasks.add(task)
            task.add_done_callback(self._tasks.discard)

    def _resume_accepting(self) -> None:
        if self._listener is not None:
            asyncio.get_running_loop().add_reader(self._listener, self._accept, self._listener)

    async def _relay(self, connection: socket.socket, client_ip: str) -> None:
        is_admitted = self.interceptor is None or await self.interceptor.admit(self.service, connection)
        backend = await self._connect(connection, client_ip) if is_admitted else None
        if backend is None:
            metrics.FAILED.labels("no-endpoint" if is_admitted else "fault").inc()
            self._accepted.discard(connection)
            _reset(connection)
            return
        loop = asyncio.get_running_loop()
        self._accepted.discard(connection)
        _, client = await loop.connect_accepted_socket(lambda: RelaySide(self._sides), sock=connection)
        metrics.CONNECTIONS.labels("TCP").inc()
        client.glue(backend)
        if self.interceptor is not None and client.partner is not None:
            self.interceptor.attach(self.service, client, backend)

    async def _connect(self, client: socket.socket, client_ip: str) -> RelaySide | None:
        if self.service == _API and len(self.balancer.endpoints) > 1 and (hello := await peek_hello(client)):
            return await self._connect_to_replica(client, client_ip, hello)
        for endpoint in self._candidates(client_ip):
            backend = await self._try(client_ip, endpoint)
            if backend is not None:
                self.balancer.connected(client_ip, endpoint, self._clock.monotonic())
                return backend
            self.balancer.failed(endpoint, self._clock.monotonic())
            metrics.CONNECT_RETRIES.inc()
        return None

    def _candidates(self, client_ip: str) -> Iterator[Endpoint]:
        return self._gate.allowed(client_ip, self.balancer.candidates(client_ip, self._clock.monotonic()), "tcp")

    async def _connect_to_replica(self, client: socket.socket, client_ip: str, hello: bytes) -> RelaySide | None:
        candidates = list(self._candidates(client_ip))
        if (found := await first_to_answer(candidates, hello)) is None:
            return None
        endpoint, connection = found
        for slower in candidates[: candidates.index(endpoint)]:
            self.balancer.failed(slower, self._clock.monotonic())
            metrics.CONNECT_RETRIES.inc()
        self.balancer.connected(client_ip, endpoint, self._clock.monotonic())
        with suppress(OSError):  # the relay notices a reset, too
            client.recv(len(hello))  # the replica has these bytes already
        loop = asyncio.get_running_loop()
        return (await loop.create_connection(lambda: RelaySide(self._sides, endpoint[0]), sock=connection))[1]

    async def _try(self, client_ip: str, endpoint: Endpoint) -> RelaySide | None:
        loop = asyncio.get_running_loop()
        try:
            with ExitStack() as on_failure:
                sock = on_failure.enter_context(socket.socket(type=socket.SOCK_STREAM | socket.SOCK_NONBLOCK))
                self._gate.choose_source(sock, client_ip, endpoint[0])
                async with asyncio.timeout(CONNECT_TIMEOUT_S):
                    await loop.sock_connect(sock, on_host(*endpoint))
                on_failure.pop_all()
            _, backend = await loop.create_connection(lambda: RelaySide(self._sides, endpoint[0]), sock=sock)
        except (OSError, TimeoutError) as error:
            log.debug("event=connect-failed endpoint=%s:%d reason=%s", *endpoint, error)
            return None
        return backend


def _reset(connection: socket.socket) -> None:
    """Refuse a connection with a reset, so that the client notices immediately."""
    connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, _NO_LINGER)
    connection.close()


class RelaySide(asyncio.Protocol):
    """One end of a relayed connection. ``endpoint_ip`` is empty on the client's side."""

    def __init__(self, sides: set[RelaySide], endpoint_ip: str = "") -> None:
        self.endpoint_ip = endpoint_ip
        self._sides = sides
        self._other: RelaySide | None = None
        self._transport: asyncio.Transport | None = None
        self._ended = False
        self._holds = 0

    def glue(self, other: RelaySide) -> None:
        """Link this side with the other side, so that data is forwarded in both directions."""
        self._other, other._other = other, self
        for side in (self, other):
            if side._transport is None or side._transport.is_closing():
                self.abort()
                other.abort()
                return
        self.resume_reading()
        other.resume_reading()

    @property
    def transport(self) -> asyncio.Transport:
        assert self._transport is not None, "a side is used only after its connection is made"
        return self._transport

    @property
    def partner(self) -> RelaySide | None:
        """The other side, while both are open."""
        other = self._other
        return None if other is None or self.transport.is_closing() or other.transport.is_closing() else other

    def hold(self, change: int, *, both: bool = False) -> None:
        """Add (1) or remove (-1) a reason not to read from this side, or from both."""
        self._holds += change
        (self.pause_reading if self._holds else self.resume_reading)()
        if both and self._other is not None:
            self._other.hold(change)

    def abort(self) -> None:
        """Close this side immediately."""
        if self._transport is not None:
            self._transport.abort()

    def reset(self) -> None:
        """Reset both sides, so that a partial answer does not look complete."""
        for side in (self, self._other):
            if side is not None and side._transport is not None and side in self._sides:
                if (sock := side._transport.get_extra_info("socket")) and sock.fileno() >= 0:  # a delay hides its end
                    sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, _NO_LINGER)
                side.abort()

    def pause_reading(self) -> None:
        if self._transport is not None and not self._transport.is_closing():
            self._transport.pause_reading()

    def resume_reading(self) -> None:
        if self._transport is not None and not self._transport.is_closing():
            self._transport.resume_reading()

    # -- asyncio.Protocol ------------------------------------------------------------------------------------------

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)
        # Do not read before the other side exists. glue() starts reading.
        self.pause_reading()
        sock = transport.get_extra_info("socket")
        if sock is not None:
            sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self._sides.add(self)

    def data_received(self, data: bytes) -> None:
        if self._other is not None and self._other._transport is not None and not self._other._transport.is_closing():
            self._other._transport.write(data)

    def eof_received(self) -> bool:
        self._ended = True
        other = self._other
        if other is None or other._transport is None or other._ended:
            return False
        if other._transport.can_write_eof() and not other._transport.is_closing():
            other._transport.write_eof()
        return True  # keep the sending direction open, because the answer may still follow

    def connection_lost(self, exc: Exception | None) -> None:
        self._sides.discard(self)
        other, self._other = self._other, None
        if other is not None and other._transport is not None:
            # Forward a reset as a reset. After a normal end, send the buffered data first.
            if exc is not None:
                other.reset()
            else:
                other._transport.close()

    def pause_writing(self) -> None:
        if self._other is not None:
            self._other.hold(1)

    def resume_writing(self) -> None:
        if self._other is not None:
            self._other.hold(-1)
