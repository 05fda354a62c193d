"""Forwards UDP datagrams. Each frontend has a socket, and each client session has another. Idle sessions end.

UDP has no connection that could fail. Instead, if a datagram is refused (ICMP), the endpoint is avoided for a short
time and the session ends. So the client's next datagram goes to another endpoint.
"""

from __future__ import annotations

import asyncio
import socket
from collections.abc import Coroutine
from contextlib import ExitStack
from typing import cast

from controlplane.base.clock import Clock
from controlplane.base.host.low_ports import on_host
from controlplane.network.policy_gate import NO_POLICIES, PolicyGate
from node.proxy import metrics
from node.proxy.balancer import Balancer, Endpoint
from node.proxy.shared_ports import listening_socket, why_contested

__all__ = ["UdpFrontend"]

IDLE_S = 30.0
SESSIONS_MAX = 4096

Address = tuple[str, int]


class UdpFrontend:
    """Forwards datagrams of one frontend. A session belongs to a client's address and port."""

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
        self._anywhere = anywhere
        self._shared = shared
        self._address = (ip, port)
        self._clock = clock
        self._socket: socket.socket | None = None
        self._transport: asyncio.DatagramTransport | None = None
        self._sessions: dict[Address, _Session] = {}
        self._waiting: dict[Address, list[bytes]] = {}
        self._tasks: set[asyncio.Task[None]] = set()

    @property
    def resting(self) -> bool:
        """Whether the frontend does not accept datagrams."""
        return self._transport is None

    async def start(self) -> None:
        """Bind the address and accept datagrams. Raises OSError, like ``listening_socket``."""
        sock = listening_socket(socket.SOCK_DGRAM, *self._address, shared=self._shared, anywhere=self._anywhere)
        loop = asyncio.get_running_loop()
        try:
            self._transport, _ = await loop.create_datagram_endpoint(lambda: _Front(self), sock=sock)
        except OSError:
            sock.close()
            raise
        self._socket = sock
        self._spawn(self._expire())

    def why_contested(self) -> str:
        """See ``shared_ports.why_contested``."""
        return "" if self._socket is None or self.resting else why_contested(self._socket)

    async def stop(self, drain_s: float = 0.0) -> None:
        """Close all sockets. ``drain_s`` has no effect, because there are no connections to finish."""
        for task in list(self._tasks):
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)
        self._waiting.clear()
        for session in list(self._sessions.values()):
            session.close()
        if self._transport is not None:
            self._transport.close()
            self._transport = None
        await asyncio.sleep(0)  # a closed transport closes its socket in the loop's next turn

    async def rest(self) -> None:
        """Stop accepting datagrams until the next :meth:`start`."""
        await self.stop()

    def received(self, data: bytes, client: Address) -> None:
        """Forward a datagram from a client."""
        session = self._sessions.get(client)
        if session is not None and self.balancer.keeps(session.endpoint):
            session.send(data, self._clock.monotonic())
            return
        if session is not None:
            session.close()
        if client in self._waiting:
            if len(self._waiting[client]) < 16:
                self._waiting[client].append(data)
            return
        if len(self._sessions) + len(self._waiting) >= SESSIONS_MAX:
            metrics.FAILED.labels("too-many").inc()
            return
        self._waiting[client] = [data]
        self._spawn(self._open(client))

    def answered(self, data: bytes, client: Address) -> None:
        """Forward a datagram from an endpoint."""
        if self._transport is not None:
            self._transport.sendto(data, client)

    def ended(self, session: _Session, *, refused: bool) -> None:
        """Remove a session whose socket was closed."""
        if self._sessions.get(session.client) is session:
            del self._sessions[session.client]
        if refused:
            self.balancer.failed(session.endpoint, self._clock.monotonic())
            metrics.CONNECT_RETRIES.inc()

    async def _open(self, client: Address) -> None:
        loop = asyncio.get_running_loop()
        now_s = self._clock.monotonic()
        endpoint = next(self._gate.allowed(client[0], self.balancer.candidates(client[0], now_s), "udp"), None)
        waiting = self._waiting.pop(client, [])
        if endpoint is None:
            metrics.FAILED.labels("no-endpoint").inc()
            return
        self._waiting[client] = waiting
        try:
            with ExitStack() as on_failure:
                sock = on_failure.enter_context(socket.socket(type=socket.SOCK_DGRAM))
                self._gate.choose_source(sock, client[0], endpoint[0])
                sock.connect(on_host(*endpoint))
                on_failure.pop_all()
            _, session = await loop.create_datagram_endpoint(lambda: _Session(self, client, endpoint, now_s), sock=sock)
        except OSError:
            self.balancer.failed(endpoint, now_s)
            metrics.FAILED.labels("no-endpoint").inc()
            return
        finally:
            waiting = self._waiting.pop(client, [])
        self._sessions[client] = session
        self.balancer.connected(client[0], endpoint, now_s)
        metrics.CONNECTIONS.labels("UDP").inc()
        for data in waiting:
            session.send(data, now_s)

    async def _expire(self) -> None:
        while True:
            await self._clock.sleep(IDLE_S / 3)
            old = self._clock.monotonic() - IDLE_S
            for session in [s for s in self._sessions.values() if s.used_at_s < old]:
                session.close()

    def _spawn(self, work: Coroutine[None, None, None]) -> None:
        task = asyncio.get_running_loop().create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)


class _Front(asyncio.DatagramProtocol):
    def __init__(self, frontend: UdpFrontend) -> None:
        self._frontend = frontend

    def datagram_received(self, data: bytes, addr: Address) -> None:
        self._frontend.received(data, addr)


class _Session(asyncio.DatagramProtocol):
    """The socket to an endpoint for one client."""

    def __init__(self, frontend: UdpFrontend, client: Address, endpoint: Endpoint, now_s: float) -> None:
        self.client = client
        self.endpoint = endpoint
        self.used_at_s = now_s
        self._frontend = frontend
        self._transport: asyncio.DatagramTransport | None = None
        self._refused = False

    def send(self, data: bytes, now_s: float) -> None:
        self.used_at_s = now_s
        if self._transport is not None:
            self._transport.sendto(data)

    def close(self) -> None:
        if self._transport is not None:
            self._transport.close()

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.DatagramTransport, transport)

    def datagram_received(self, data: bytes, addr: Address) -> None:
        self._frontend.answered(data, self.client)

    def error_received(self, exc: Exception) -> None:
        self._refused = True
        self.close()

    def connection_lost(self, exc: Exception | None) -> None:
        self._frontend.ended(self, refused=self._refused or exc is not None)
