"""Listening ports, with or without TLS. A connection is passed on after its TLS handshake. The ports for
clients of the API are paced instead, see ``paced_port``.

asyncio's own server is not sufficient, for two reasons. It ignores failed handshakes, which are counted and logged
here, because each one means a wrong certificate or an unauthorized client. And if it accepts a connection in the same
iteration of the loop in which it is closed, the connection stays open.
"""

from __future__ import annotations

import asyncio
import logging
import socket
import ssl
from collections.abc import Callable, Sequence
from typing import Any, Final

from prometheus_client import Counter

from controlplane.base.clock import Clock, SystemClock
from controlplane.base.errors import ConfigError

_log = logging.getLogger("quarterdeck.tls")

_REFUSED: Final = Counter(
    "quarterdeck_tls_handshakes_refused_total",
    "Connections that failed in the TLS handshake: without a certificate, with an unknown or expired certificate, or "
    "without TLS.",
    ["port"],
)
#: Minimum time between two log messages about refused connections of one port, in seconds.
_PERIOD_S: Final = 10.0


class Refusals:
    """Counts and logs refused connections. ``port`` is a name, such as ``client``."""

    def __init__(self, port: str, clock: Clock | None = None) -> None:
        self._port = port
        self._clock = clock or SystemClock()
        self._said_s = float("-inf")
        self._unsaid = 0
        _REFUSED.labels(port)

    def note(self, remote: str, reason: str) -> None:
        """Record a refused connection."""
        _REFUSED.labels(self._port).inc()
        now_s = self._clock.monotonic()
        if now_s - self._said_s < _PERIOD_S:
            self._unsaid += 1
            return
        _log.warning(
            "event=handshake_refused port=%s remote=%s reason=%r more=%d", self._port, remote, reason, self._unsaid
        )
        self._said_s, self._unsaid = now_s, 0


_BACKLOG: Final = 4_096
#: Maximum number of connections accepted in one iteration of the loop, so that other tasks can run.
_ACCEPTED_AT_ONCE: Final = 128
#: Pause after a failed accept. The usual cause is a lack of file descriptors, which become free when other
#: connections end.
ACCEPT_PAUSE_S: Final = 0.2
#: With these settings, the failure of a client's machine is detected after 30 s of silence and three probes. Without
#: them, a watch that has no events to send would never detect it. TCP_KEEPALIVE is the name of TCP_KEEPIDLE on macOS.
_KEEPALIVE: Final = tuple(
    (getattr(socket, name), value)
    for name, value in (("TCP_KEEPIDLE", 30), ("TCP_KEEPALIVE", 30), ("TCP_KEEPINTVL", 10), ("TCP_KEEPCNT", 3))
    if hasattr(socket, name)
)


#: Decides whether a port may serve a connection that it has accepted.
type Admits = Callable[[socket.socket], bool]


class _GuardedSocket(socket.socket):
    """A listening socket that closes each connection that ``admits`` refuses, before anybody reads from it."""

    def __init__(self, family: socket.AddressFamily, admits: Admits) -> None:
        super().__init__(family, socket.SOCK_STREAM)
        self._admits = admits

    def accept(self) -> tuple[socket.socket, Any]:
        connection, address = super().accept()
        if not self._admits(connection):
            connection.close()
            raise ConnectionAbortedError
        return connection, address


def bind(host: str, port: int, *, listens: bool = True, admits: Admits | None = None) -> list[socket.socket]:
    """Return sockets that listen on every address of ``host``. An empty host means all addresses of this machine. Port
    0 selects a free port. Without ``listens``, the port refuses connections until :func:`start_listening`. With
    ``admits``, it serves only the connections for which that function returns True.

    Raises:
        OSError: an address does not belong to this machine, or is in use.
    """
    bound: list[socket.socket] = []
    found = socket.getaddrinfo(host or None, port, type=socket.SOCK_STREAM, flags=socket.AI_PASSIVE)
    try:
        for family, _, _, _, address in dict.fromkeys(found):
            listening = socket.socket(family, socket.SOCK_STREAM) if admits is None else _GuardedSocket(family, admits)
            bound.append(listening)
            listening.setblocking(False)
            listening.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            if family == socket.AF_INET6:
                listening.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 1)
            listening.bind((address[0], port, *address[2:]))
            if listens:
                listening.listen(_BACKLOG)
            port = listening.getsockname()[1]
    except OSError:
        for listening in bound:
            listening.close()
        raise
    return bound


def start_listening(sockets: Sequence[socket.socket]) -> None:
    """Let the kernel accept connections.

    Raises:
        ConfigError: another process has begun to listen on the port since it was bound.
    """
    for bound in sockets:
        try:
            bound.listen(_BACKLOG)
        except OSError as error:
            host, port = bound.getsockname()[:2]
            text = f"cannot listen on {host}:{port}: {error.strerror}; stop what uses the port, or choose another"
            raise ConfigError(text) from error


def configure(connection: socket.socket) -> None:
    """Set the options of an accepted connection. Raises OSError if the client has reset it."""
    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    connection.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    for option, value in _KEEPALIVE:
        connection.setsockopt(socket.IPPROTO_TCP, option, value)


class Listener:
    """A listening port.

    Args:
        name: the port's name in metrics and logs.
        factory: creates the protocol of a connection. Not called for connections whose handshake failed.
        context: the server's TLS context. None: no TLS.
        handshakes_max: maximum number of concurrent handshakes. Further connections are closed.
        handshake_timeout_s: time limit of a handshake, in seconds.
        shutdown_timeout_s: how long a closing TLS connection may take to send its remaining data.
        admits: see :func:`bind`.
    """

    def __init__(
        self,
        name: str,
        factory: Callable[[], asyncio.BaseProtocol],
        context: ssl.SSLContext | None,
        *,
        handshakes_max: int = 256,
        handshake_timeout_s: float = 5.0,
        shutdown_timeout_s: float = 1.0,
        admits: Admits | None = None,
    ) -> None:
        self._admits = admits
        self._name = name
        self._refusals = Refusals(name)
        self._factory = factory
        self._context = context
        self._handshakes_max = handshakes_max
        self._handshake_timeout_s = handshake_timeout_s
        self._shutdown_timeout_s = shutdown_timeout_s
        self._sockets: list[socket.socket] = []
        self._handshakes: set[asyncio.Task[None]] = set()

    @property
    def sockets(self) -> Sequence[socket.socket]:
        """The listening sockets."""
        return self._sockets

    def listen(self, host: str, port: int) -> None:
        """Bind the port and accept connections. Raises OSError, like :func:`bind`."""
        self.start(bind(host, port, admits=self._admits))

    def start(self, sockets: Sequence[socket.socket]) -> None:
        """Accept connections from sockets that :func:`bind` created. :meth:`stop` closes the sockets."""
        self._sockets += sockets
        for listening in sockets:
            self._accept_from(listening)

    async def stop(self) -> None:
        """Close the port and all connections whose handshake is not complete. Other connections continue. Safe to call
        twice."""
        sockets, self._sockets = self._sockets, []
        for listening in sockets:
            asyncio.get_running_loop().remove_reader(listening.fileno())
            listening.close()
        # Let new tasks start first: a task that is cancelled before its first step would leave its connection open.
        await asyncio.sleep(0)
        handshakes = list(self._handshakes)
        for task in handshakes:
            task.cancel()
        await asyncio.gather(*handshakes, return_exceptions=True)

    def _accept_from(self, listening: socket.socket) -> None:
        if listening in self._sockets:
            asyncio.get_running_loop().add_reader(listening.fileno(), self._accept, listening)

    def _accept(self, listening: socket.socket) -> None:
        loop = asyncio.get_running_loop()
        for _ in range(_ACCEPTED_AT_ONCE):
            try:
                connection, address = listening.accept()
            except BlockingIOError, InterruptedError, ConnectionAbortedError:
                return
            except OSError as error:
                _log.warning("event=accept_failed port=%s error=%r", self._name, str(error))
                loop.remove_reader(listening.fileno())
                loop.call_later(ACCEPT_PAUSE_S, self._accept_from, listening)
                return
            connection.setblocking(False)
            remote = f"{address[0]}:{address[1]}"
            if len(self._handshakes) >= self._handshakes_max:
                self._refuse(connection, remote, "too many handshakes at once")
                continue
            task = loop.create_task(self._hand_over(connection, remote))
            self._handshakes.add(task)
            task.add_done_callback(self._handshakes.discard)

    async def _hand_over(self, connection: socket.socket, remote: str) -> None:
        """Perform the handshake and create the connection's protocol."""
        context = self._context
        try:
            configure(connection)
            # If cancelled, this function closes the connection itself.
            await asyncio.get_running_loop().connect_accepted_socket(
                self._factory,
                connection,
                ssl=context,
                ssl_handshake_timeout=self._handshake_timeout_s if context is not None else None,
                ssl_shutdown_timeout=self._shutdown_timeout_s if context is not None else None,
            )
        except OSError as error:  # includes ssl.SSLError, timeouts and closed connections
            if context is None:
                connection.close()
            else:
                self._refuse(connection, remote, str(error) or type(error).__name__)

    def _refuse(self, connection: socket.socket, remote: str, reason: str) -> None:
        self._refusals.note(remote, reason)
        connection.close()


def bind_http(host: str, port: int) -> socket.socket:
    """Return a listening socket. Port 0 selects a free port. Connections wait until they are accepted.

    Raises:
        ConfigError: the address cannot be bound. The message names the address and the reason.
    """
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    listening = socket.socket(family, socket.SOCK_STREAM)
    try:
        listening.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        listening.bind((host, port))
        listening.listen(_BACKLOG)
        listening.setblocking(False)
    except OSError as error:
        listening.close()
        raise ConfigError(
            f"cannot serve metrics on {host}:{port}: {error.strerror or error}; "
            "stop the program that uses the port, or choose another port"
        ) from error
    return listening
