"""The gRPC server: its listeners, its methods, and its connections.

All connections share the method table and the cached header blocks. Services are added as to any ``grpc.aio.Server``.
"""

from __future__ import annotations

import asyncio
import logging
import socket
import ssl
from collections.abc import Callable, Sequence
from typing import Any, Final, cast

import grpc

from controlplane.base.clock import Clock
from controlplane.base.processes.options import split_address
from controlplane.transport.h2.connection import Connection, H2Options
from controlplane.transport.h2.headers import FieldMemory, RequestHeaders
from controlplane.transport.h2.opening import HTTP1_PROTOCOL, UnidentifiedConnection
from controlplane.transport.h2.shares import Shares
from controlplane.transport.h2.stream import Method
from controlplane.transport.handlers import HandlerTable
from controlplane.transport.interceptors import FRONT_CONNECTIONS, FRONT_PROTOCOL_ERRORS
from controlplane.transport.ports.listener import Refusals, bind, start_listening
from controlplane.transport.ports.paced_port import PacedPort
from controlplane.transport.tls import REVOKED

__all__ = ["H2Server"]

_log = logging.getLogger("quarterdeck.grpc")

_HANDSHAKE_TIMEOUT_S: Final = 10.0
_CHECK_PERIOD_S: Final = 1.0
#: While the server sends its clients away: the interval between two looks, and the wait for TLS handshakes.
_LEAVE_STEP_S: Final = 0.02
_LAST_HANDSHAKES_S: Final = 1.0
#: The share of the process's limit of open files that connections may take. The rest is for the HTTP port, the log and
#: the links to peers.
_FILES_SHARE: Final = 0.65
#: The periodic check lets other tasks run after this many certificates.
_CERTIFICATES_AT_ONCE: Final = 128
#: Interval between checks of client certificates, and the time that a connection with an invalid
#: certificate has for its running calls.
_CERTIFICATES_PERIOD_S: Final = 5.0
_LEAVING_S: Final = 5.0
#: Maximum number of cached header blocks, and maximum size of a cached block.
_REQUESTS_MAX: Final = 4_096
_REQUEST_BYTES_MAX: Final = 4_096


class _Requests(dict[bytes, RequestHeaders]):
    """A cache of header blocks that were received at least twice, with the parsed requests. So the next call of a
    steady client needs only one lookup."""

    def __init__(self) -> None:
        super().__init__()
        self._once: set[int] = set()

    def note(self, block: bytes, request: RequestHeaders) -> None:
        """Cache a block when it is received for the second time. So blocks with unique values never fill the cache."""
        if len(block) > _REQUEST_BYTES_MAX:
            return
        digest = hash(block)
        if digest not in self._once:
            if len(self._once) >= _REQUESTS_MAX:
                self._once.clear()
            self._once.add(digest)
            return
        if len(self) >= _REQUESTS_MAX:
            self.clear()
        self[block] = request


class H2Server(grpc.aio.Server):
    """A gRPC server. With ``http1``, it also serves other HTTP requests. Call the ``add_*`` methods before ``start``.

    Args:
        options: limits and keepalive times, see transport.server.ServerOptions.
        clock: the clock for keepalive and time limits. Deadlines of calls use timers of the event loop.
        interceptors: the interceptors, the outermost first. An interceptor with ``per_method = True`` guarantees that
            its result depends only on the method. If all have this attribute, they are called only once for each
            method.
        http1: creates the protocol for each HTTP/1 connection, and for each HTTP/2 request that is not gRPC.
    """

    def __init__(
        self,
        options: H2Options,
        clock: Clock,
        interceptors: Sequence[grpc.aio.ServerInterceptor] = (),
        *,
        http1: Callable[[], asyncio.BaseProtocol] | None = None,
    ) -> None:
        self.http1 = http1
        self.options = options
        self.clock = clock
        self.memory = FieldMemory()
        self.requests = _Requests()
        self.shares = Shares()
        self.connections: set[Connection] = set()
        #: Connections with HTTP/1, and those whose protocol is not known yet.
        self.openings: set[UnidentifiedConnection] = set()
        #: Bytes on all HTTP/2 connections, without the overhead of TLS.
        self.received_bytes = self.sent_bytes = 0
        #: Cancelled handlers that are still running.
        self.leaving: set[asyncio.Task[None]] = set()
        self._generic: list[grpc.GenericRpcHandler] = []
        self._table = HandlerTable(interceptors)
        self._cacheable = all(getattr(interceptor, "per_method", False) for interceptor in interceptors)
        #: Methods that were called at least once.
        self.methods: dict[str, Method] = {}
        #: A placeholder for the method of requests that are not gRPC calls.
        self.plain = Method(self._table, request_streaming=True, cacheable=False)
        self._bound: list[tuple[list[socket.socket], ssl.SSLContext | None]] = []
        self._addresses: list[tuple[str, int, ssl.SSLContext | None]] = []
        #: Whether :meth:`send_away` has closed the ports.
        self.is_sending_away = False
        self._port: PacedPort | None = None
        self._checking: asyncio.Task[None] | None = None
        self._loop: asyncio.AbstractEventLoop | None = None
        self._stopping = False
        #: Connections that are closing because their certificate is no longer valid.
        self._uncertified: set[Connection | UnidentifiedConnection] = set()
        self._all_gone = asyncio.Event()
        #: Logs clients that use TLS on a port without TLS.
        self.refusals = Refusals("client")
        self._stopped = asyncio.Event()

    @property
    def protocols(self) -> Sequence[str]:
        """The supported protocols by their ALPN names, in order of preference."""
        return ("h2",) if self.http1 is None else ("h2", HTTP1_PROTOCOL)

    # -- grpc.aio.Server

    def add_generic_rpc_handlers(self, generic_rpc_handlers: Any) -> None:
        self._generic += generic_rpc_handlers
        self._table.add_generic_rpc_handlers(generic_rpc_handlers)

    def add_registered_method_handlers(self, service_name: str, method_handlers: Any) -> None:
        """Does nothing, because the generic handlers serve the same methods."""

    def cluster_wait_s(self) -> float:
        """Return how long data of agents has been waiting to be read."""
        return 0.0 if self._port is None else self._port.cluster_wait_s()

    def add_insecure_port(self, address: str) -> int:
        """Bind an address without TLS. Port 0 selects a free port.

        Raises:
            RuntimeError: the address is in use, or does not belong to this machine.
        """
        return self._bind(address, None)

    def add_secure_port(self, address: str, server_credentials: Any) -> int:
        """Bind an address with TLS. ``server_credentials`` is an ``ssl.SSLContext`` that offers h2 in ALPN."""
        return self._bind(address, server_credentials)

    async def start(self) -> None:
        """Serve the bound ports. Until now they have refused connections, so that clients try another server."""
        for sockets, _ in self._bound:
            start_listening(sockets)
        self._loop = asyncio.get_running_loop()
        self._port = PacedPort(
            "client", self.new_connection, connections_max=self.options.connections_max, files_share=_FILES_SHARE
        )
        for sockets, context in self._bound:
            self._port.start(sockets, context)
            getattr(context, "on_change", []).append(self.check_certificates)
        self._bound = []
        self._checking = self._loop.create_task(self._check_connections())

    async def send_away(self) -> None:
        """Refuse new connections, and close the others without failing a request. Return when all are closed."""
        if self._port is None:
            return
        self.is_sending_away = True
        self._port.stop_listening()
        began_s = self.clock.monotonic()
        while True:
            now_s = self.clock.monotonic()
            for connection in self._everybody:
                connection.leave(now_s)
            waits_for_handshakes = now_s - began_s < _LAST_HANDSHAKES_S
            if not any(
                waits_for_handshakes if one.get_protocol() is None else one.is_in_use()
                for one in self._port.connections()
            ):
                return
            await self.clock.sleep(_LEAVE_STEP_S)

    def send_http_clients_away(self) -> None:
        """Let the clients of HTTP connect again, so that a shared address can lead them to another server. The clients
        of gRPC choose servers themselves."""
        now_s = self.clock.monotonic()
        for opening in list(self.openings):
            opening.leave(now_s)
        for connection in [one for one in self.connections if one.has_sent_http]:
            connection.drain("use another server")

    def listen_again(self) -> None:
        """Open the ports that :meth:`send_away` has closed. Raises OSError if another process has taken one."""
        if self.is_sending_away and self._port is not None:
            for host, port, context in self._addresses:
                self._port.start(bind(host, port, admits=self.options.admits), context)
            self.is_sending_away = False

    async def stop(self, grace: float | None) -> None:
        """Stop accepting connections. Running calls may finish within ``grace`` seconds and are then cancelled."""
        self._stopping = True
        if self._port is not None:
            self._port.stop_accepting()
        for sockets, _ in self._bound:
            for bound in sockets:
                bound.close()
        self._bound = []
        if grace and self._everybody:
            for connection in self._everybody:
                connection.drain()
            await self._gone(grace)
        for connection in self._everybody:
            connection.stop()
        while self.leaving:
            await asyncio.wait(self.leaving)
        if self._everybody:
            await self._gone(0.1)  # give the last messages time to be sent, but do not wait for peers that do not read
        for connection in self._everybody:
            connection.abort()
        if self._port is not None:
            self._port.close()
        if self._checking is not None:
            self._checking.cancel()
            await asyncio.wait({self._checking})
        self._stopped.set()

    async def wait_for_termination(self, timeout: float | None = None) -> bool:
        """Wait at most ``timeout`` seconds until the server has stopped. Returns whether it has."""
        try:
            async with asyncio.timeout(timeout):
                await self._stopped.wait()
        except TimeoutError:
            return False
        return True

    def new_connection(self) -> asyncio.Protocol:
        """Create the protocol for a new connection. The connection may have been accepted by this server or
        elsewhere."""
        return (
            cast(asyncio.Protocol, Connection(self)) if self.http1 is None else UnidentifiedConnection(self, self.http1)
        )

    def abort(self) -> None:
        """Abort all connections."""
        for connection in self._everybody:
            connection.abort()

    # -- interface for connections

    def admit(self, connection: Connection | UnidentifiedConnection) -> bool:
        """Register a connection. Returns False if there are too many."""
        if self._stopping or len(self.connections) + len(self.openings) >= self.options.connections_max:
            return False
        self._set_of(connection).add(connection)
        self._all_gone.clear()
        FRONT_CONNECTIONS.inc()
        return True

    def lost(self, connection: Connection | UnidentifiedConnection) -> None:
        """Remove a closed connection."""
        known = self._set_of(connection)
        self._uncertified.discard(connection)
        if connection in known:
            known.discard(connection)
            FRONT_CONNECTIONS.dec()
            if not self._everybody:
                self._all_gone.set()

    def count_protocol_error(self, code: str) -> None:
        """Count a connection that ended because of this protocol error."""
        FRONT_PROTOCOL_ERRORS.labels(code).inc()

    def find_method(self, path: str) -> Method | None:
        """Add ``/package.Service/Method`` to :attr:`methods` and return it, or None if the method does not exist."""
        details: Any = RequestHeaders(path, ())
        handler = next(filter(None, (generic.service(_Details(details)) for generic in self._generic)), None)
        if handler is None:
            return None
        found = self.methods[path] = Method(self._table, bool(handler.request_streaming), self._cacheable)
        return found

    # -- internals

    @property
    def _everybody(self) -> list[Connection | UnidentifiedConnection]:
        return [*self.connections, *self.openings]

    def _set_of(self, connection: Connection | UnidentifiedConnection) -> set[Any]:
        return self.openings if isinstance(connection, UnidentifiedConnection) else self.connections

    def _bind(self, address: str, context: ssl.SSLContext | None) -> int:
        try:
            sockets = bind(*split_address(address), listens=False, admits=self.options.admits)
        except OSError as error:
            raise RuntimeError(f"cannot bind {address!r}: {error}") from error
        self._bound.append((sockets, context))
        port = int(sockets[0].getsockname()[1])
        self._addresses.append((split_address(address)[0], port, context))
        return port

    async def _gone(self, timeout_s: float) -> None:
        try:
            async with asyncio.timeout(timeout_s):
                await self._all_gone.wait()
        except TimeoutError:
            pass  # the caller aborts the remaining connections

    async def _check_connections(self) -> None:
        options = self.options
        idle_s, answer_s = options.keepalive_time_ms / 1000, options.keepalive_timeout_ms / 1000
        period_s = min(_CHECK_PERIOD_S, idle_s, answer_s)
        certified_s = self.clock.monotonic()
        while True:
            await self.clock.sleep(period_s)
            now_s = self.clock.monotonic()
            for connection in self._everybody:
                connection.check(now_s, handshake_s=_HANDSHAKE_TIMEOUT_S, idle_s=idle_s, answer_s=answer_s)
            if now_s - certified_s >= _CERTIFICATES_PERIOD_S:
                certified_s = now_s
                connections = self._everybody
                for start in range(0, len(connections), _CERTIFICATES_AT_ONCE):
                    self._check_certificates_of(connections[start : start + _CERTIFICATES_AT_ONCE])
                    await asyncio.sleep(0)

    def check_certificates(self) -> None:
        """Close connections whose certificate is no longer accepted. Unless its name is revoked, running calls have a
        short time to finish."""
        self._check_certificates_of(self._everybody)

    def _check_certificates_of(self, connections: list[Connection | UnidentifiedConnection]) -> None:
        for connection in connections:
            if connection not in self._set_of(connection):  # it has ended meanwhile
                continue
            context = connection.extra_info("sslcontext", None)
            why = context.refuses(connection.extra_info("ssl_object", None)) if hasattr(context, "refuses") else ""
            if why == REVOKED:
                _log.info("event=connection_ended peer=%s reason=%r", connection.extra_info("peername", ""), why)
                connection.stop(why)
            elif why and connection not in self._uncertified and self._loop is not None:
                self._uncertified.add(connection)
                _log.info("event=connection_ended peer=%s reason=%r", connection.extra_info("peername", ""), why)
                connection.drain(why)
                self._loop.call_later(_LEAVING_S, connection.stop, why)


class _Details:
    """A grpc.HandlerCallDetails for finding a handler by name."""

    __slots__ = ("invocation_metadata", "method")

    def __init__(self, request: RequestHeaders) -> None:
        self.method = request.method
        self.invocation_metadata = request.metadata
