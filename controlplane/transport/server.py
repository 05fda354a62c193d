"""Create gRPC servers with explicit options, bind their ports, and add the health and reflection services.

Replicas and node agents get their servers here. There are two implementations: ``h2`` is our own, and ``grpcio`` is the
reference. All tests of the server run with both.
"""

from __future__ import annotations

import asyncio
import logging
import ssl
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from typing import Any, Final, Literal

import grpc
from grpc_health.v1 import health, health_pb2, health_pb2_grpc
from grpc_reflection.v1alpha import reflection

from controlplane.base.clock import Clock, SystemClock
from controlplane.base.errors import ConfigError
from controlplane.base.limits import GRPC_RECV_BYTES_MAX
from controlplane.base.processes.options import split_address
from controlplane.base.releases import SAME_RELEASE
from controlplane.transport.h2.server import H2Server
from controlplane.transport.interceptors import StatusInterceptor
from controlplane.transport.ports.listener import Admits
from controlplane.transport.tls import Reloader, warn_if_open

__all__ = ["FRONTS", "Front", "HealthService", "ServerOptions", "add_reflection", "listen", "new_server"]

_log = logging.getLogger("quarterdeck.grpc")

Front = Literal["h2", "grpcio"]
FRONTS: Final[tuple[Front, ...]] = ("h2", "grpcio")

#: The value that means "unlimited" for message sizes in gRPC.
_UNLIMITED: Final = -1


@dataclass(frozen=True, slots=True)
class ServerOptions:
    """The options of a server. Where etcd has the same option, the default is the same.

    Attributes:
        front: the HTTP/2 implementation, ours or that of grpcio. The latter serves only gRPC, does not count refused
            handshakes, and does not close connections with expired certificates.
        recv_bytes_max: maximum size of a request message. Larger requests fail with RESOURCE_EXHAUSTED.
        send_bytes_max: maximum size of a response message. The default -1 means unlimited, as in etcd; lists are
            limited by paging.
        concurrent_streams_max: maximum number of concurrent RPCs on one connection. Further RPCs wait in the client.
            Long-lived watches and sessions count too, so the limit is far above the needs of one process.
        connections_max: maximum number of open connections. A further connection replaces one of the caller that has
            most (front h2 only).
        keepalive_min_time_ms: minimum interval between pings of a client. The connection of a client that pings more
            often is closed (GOAWAY, ENHANCE_YOUR_CALM). This is far below the 5 s of etcd, because our agents and
            clients ping every second to detect a paused replica within two seconds.
        keepalive_time_ms: interval between pings on an idle connection.
        keepalive_timeout_ms: timeout for the answer to a ping, after which the connection is closed.
        admits: decides whether a new connection is served (front h2 only). None: every connection is.
    """

    front: Front = "h2"
    recv_bytes_max: int = GRPC_RECV_BYTES_MAX
    send_bytes_max: int = _UNLIMITED
    concurrent_streams_max: int = 100_000
    connections_max: int = 20_000
    keepalive_min_time_ms: int = 300
    keepalive_time_ms: int = 7_200_000
    keepalive_timeout_ms: int = 20_000
    admits: Admits | None = None

    def channel_args(self) -> list[tuple[str, int]]:
        """The options as channel arguments of gRPC core."""
        return [
            ("grpc.max_receive_message_length", self.recv_bytes_max),
            ("grpc.max_send_message_length", self.send_bytes_max),
            ("grpc.max_concurrent_streams", self.concurrent_streams_max),
            ("grpc.keepalive_time_ms", self.keepalive_time_ms),
            ("grpc.keepalive_timeout_ms", self.keepalive_timeout_ms),
            # This is the effective timeout. Without it, gRPC core waits a minute for the answer to a ping
            # (measured with version 1.85).
            ("grpc.http2.ping_timeout_ms", self.keepalive_timeout_ms),
            ("grpc.keepalive_permit_without_calls", 1),
            ("grpc.http2.min_ping_interval_without_data_ms", self.keepalive_min_time_ms),
            ("grpc.http2.max_ping_strikes", 2),
            ("grpc.http2.max_pings_without_data", 0),
            # With SO_REUSEPORT, two replicas on the same port would silently share its connections. A
            # port in use must cause an error.
            ("grpc.so_reuseport", 0),
        ]


def new_server(
    options: ServerOptions | None = None,
    *,
    clock: Clock | None = None,
    interceptors: Sequence[grpc.aio.ServerInterceptor] = (),
    http1: Callable[[], asyncio.BaseProtocol] | None = None,
) -> grpc.aio.Server:
    """Create a server that does not listen yet.

    The ``interceptors`` run inside the one that records metrics and converts errors. ``http1`` creates the protocol for
    HTTP/1 and HTTP/2 requests that are not gRPC. Only the front h2 supports it, because grpcio serves only gRPC.
    """
    options, clock = options or ServerOptions(), clock or SystemClock()
    behind = [StatusInterceptor(clock), *interceptors]
    if options.front == "h2":
        return H2Server(options, clock, behind, http1=http1)
    server = grpc.aio.server(interceptors=behind, options=options.channel_args())
    # Generated code adds every method twice: as a generic handler, and as a "registered method". With registered
    # methods, grpc.aio waits for one future for each method in every call. With version 1.85 and 30 methods, this takes
    # a quarter of the CPU time of a Put. The generic handlers alone are sufficient.
    server.add_registered_method_handlers = _ignore_registered_methods  # type: ignore[method-assign, unused-ignore]
    return server


def _ignore_registered_methods(service_name: str, method_handlers: object) -> None:
    """Replaces a method of the server that is not needed; see new_server."""


def listen(server: grpc.aio.Server, address: str, tls: Reloader | None = None, *, accept_tokens: bool = False) -> int:
    """Bind ``host:port`` and return the port. Port 0 selects a free port. With ``tls``, callers must present a
    certificate. With ``accept_tokens`` (front h2 only), callers without a certificate are authenticated by the token in
    each request.

    Raises:
        ConfigError: the address is malformed, is in use, or does not belong to this machine.
    """
    try:
        if tls is None:
            port = server.add_insecure_port(address)
        else:
            # H2Server needs a context of the ssl module, whereas grpcio has its own type.
            shown: Any = tls.server(*server.protocols) if isinstance(server, H2Server) else tls.server_credentials()
            if accept_tokens and isinstance(server, H2Server):
                shown.verify_mode = ssl.CERT_OPTIONAL
            port = server.add_secure_port(address, shown)
    except RuntimeError as error:
        raise ConfigError(
            f"cannot listen on {address!r} for gRPC: the port is in use, or the address is not one of this machine"
        ) from error
    if port == 0:
        raise ConfigError(f"cannot listen on {address!r} for gRPC")
    if tls is None:
        warn_if_open("client", split_address(address)[0])
    _log.info("event=listening protocol=grpc address=%s port=%d tls=%s", address, port, tls is not None)
    return port


class HealthService:
    """The standard health service (grpc.health.v1). All services are NOT_SERVING until :meth:`set_serving` is
    called. The empty name means that the server is alive, and the name of a service that it is ready."""

    def __init__(self, server: grpc.aio.Server, services: Iterable[str]) -> None:
        """Register the health service on ``server``. It reports the state of ``services`` (full names) and of the whole
        server (empty name)."""
        self._states: dict[str, int | None] = dict.fromkeys(("", *services))
        self._servicer: Any = health.aio.HealthServicer()
        self._servicer.List = self._list  # type: ignore[attr-defined] # the library's class lacks this method
        health_pb2_grpc.add_HealthServicer_to_server(self._servicer, server)

    async def set_serving(self, serving: bool, *, is_ready: bool = True) -> None:
        """Set the state of the server and its services. Clients that watch a state are notified if it changes."""
        states = health_pb2.HealthCheckResponse
        await self._servicer.set(SAME_RELEASE, states.SERVING)
        for name, before in self._states.items():
            self._states[name] = state = states.SERVING if serving and (is_ready or not name) else states.NOT_SERVING
            if state != before:
                await self._servicer.set(name, state)

    async def _list(self, _request: object, _context: object) -> Any:
        statuses = {name: {"status": state or "NOT_SERVING"} for name, state in self._states.items()}
        return health_pb2.HealthListResponse(statuses=statuses)  # type: ignore[attr-defined] # the stubs lack it


def add_reflection(server: grpc.aio.Server, services: Iterable[str]) -> None:
    """Serve the descriptors of ``services`` (full names), so that tools such as grpcurl need no proto files."""
    names = [*services, health.SERVICE_NAME, reflection.SERVICE_NAME]
    reflection.enable_server_reflection(names, server)
