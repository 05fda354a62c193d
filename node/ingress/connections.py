"""HTTP/1.1 connections to the endpoints of Ingresses.

aiohttp's client cannot serve a proxy here: it changes header bytes that are not UTF-8, hides interim answers and
trailers, and loses an answer that arrives while it still writes the request.
"""

from __future__ import annotations

import asyncio
import errno
import socket
import struct
from collections.abc import AsyncIterator
from contextlib import suppress
from typing import Final

from multidict import CIMultiDict

from controlplane.base.host.low_ports import on_host
from controlplane.network.allowances import NetworkFlow
from controlplane.network.policy_gate import NO_POLICIES, PolicyGate
from controlplane.transport.ports.http_forwarding import READ_BYTES
from node.ingress.answers import HEAD_BYTES_MAX, AnswerHead, BadAnswerError, ChunkParser, HeadParser
from node.proxy.balancer import Endpoint

__all__ = ["BackendConnection", "ConnectionPool", "reset_on_close"]

#: The maximum number of idle connections.
POOLED_MAX: Final = 1024
#: Idle connections are closed before the 5 s after which many servers close them.
_POOLED_S: Final = 4.0
#: Older connections get no further requests, so that a new NetworkPolicy also applies under steady traffic.
_REUSED_S: Final = 5.0


class BackendConnection:
    """A connection to an endpoint. All methods that wait raise OSError if the connection or its answer is broken.

    A failed write does not close the socket, so the answer of an endpoint that refuses an upload stays readable.
    """

    def __init__(self, endpoint: Endpoint) -> None:
        self.created_s = asyncio.get_running_loop().time()
        self.endpoint = endpoint
        #: The number of bytes that have arrived since the last request began.
        self.received = 0
        #: The trailers of the last body.
        self.trailers = CIMultiDict[str]()
        self._buffer = bytearray()
        self._has_surplus = False
        self._socket = socket.socket(socket.AF_INET, socket.SOCK_STREAM | socket.SOCK_NONBLOCK)
        self._socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)

    async def connect(self, gate: PolicyGate) -> None:
        """Connect as the Ingress that NetworkPolicies know."""
        source = gate.ingress_source()
        if not gate.allows(NetworkFlow(source, *self.endpoint, "tcp")):
            raise PermissionError(errno.EACCES, "the pod's NetworkPolicies do not allow the Ingress")
        gate.choose_source(self._socket, source, self.endpoint[0])
        await asyncio.get_running_loop().sock_connect(self._socket, on_host(*self.endpoint))

    def close(self, *, reset: bool = False) -> None:
        """Close the connection. With ``reset``, the kernel also discards the bytes that it has not delivered yet."""
        if reset:
            reset_on_close(self._socket)
        self._socket.close()

    def is_idle(self) -> bool:
        """Return whether the endpoint has neither closed the connection nor sent bytes that nobody asked for."""
        try:
            self._socket.recv(1, socket.MSG_PEEK)
        except OSError as error:
            return isinstance(error, BlockingIOError) and not self._buffer and not self._has_surplus
        return False

    async def send(self, data: bytes) -> None:
        await asyncio.get_running_loop().sock_sendall(self._socket, data)
        await asyncio.sleep(0)  # a socket that is always ready must not keep other requests waiting

    async def receive(self, size_max: int = READ_BYTES) -> bytes:
        """Return the next bytes, or an empty value if the endpoint has closed the connection."""
        if not self._buffer:
            return await self._read_socket(min(size_max, READ_BYTES))
        data = bytes(self._buffer[:size_max])
        del self._buffer[:size_max]
        return data

    async def read_head(self) -> AnswerHead:
        """Read the head of the next answer, which may be an interim one."""
        parser = HeadParser()
        while True:
            if head := parser.feed(await self._read_line()):
                return head

    async def read_body(self, head: AnswerHead) -> AsyncIterator[bytes]:
        """Yield the body of an answer as it arrives, and then set :attr:`trailers`."""
        self.trailers = CIMultiDict()
        if head.is_chunked:
            chunks = ChunkParser()
            while chunks.trailers is None:
                if data := chunks.feed(await self._receive_more()):
                    yield data
            self.trailers = chunks.trailers
            self._has_surplus = chunks.has_surplus
        elif head.length is None:
            while data := await self.receive():
                yield data
        else:
            left = head.length
            while left:
                data = await self._receive_more(left)
                left -= len(data)
                yield data

    async def _receive_more(self, size_max: int = READ_BYTES) -> bytes:
        if not (data := await self.receive(size_max)):
            raise BadAnswerError("the connection has closed before the end of the body")
        return data

    async def _read_line(self) -> bytes:
        while (end := self._buffer.find(b"\n")) < 0:
            if len(self._buffer) > HEAD_BYTES_MAX:
                raise BadAnswerError(f"a line has more than {HEAD_BYTES_MAX} bytes")
            if not (data := await self._read_socket(READ_BYTES)):
                raise BadAnswerError("the connection has closed before the end of the answer")
            self._buffer += data
        return await self.receive(end + 1)

    async def _read_socket(self, size_max: int) -> bytes:
        if self.received:
            await asyncio.sleep(0)  # as in send
        data = await asyncio.get_running_loop().sock_recv(self._socket, size_max)
        self.received += len(data)
        return data


class ConnectionPool:
    """The idle connections to all endpoints."""

    def __init__(self, gate: PolicyGate = NO_POLICIES) -> None:
        self.gate = gate
        self._idle: dict[Endpoint, dict[BackendConnection, asyncio.TimerHandle]] = {}
        self._count = 0

    def take(self, endpoint: Endpoint) -> BackendConnection | None:
        """Remove and return the newest connection to an endpoint that is still open."""
        while idle := self._idle.get(endpoint):
            connection = next(reversed(idle))
            self._remove(connection)
            if connection.is_idle():
                connection.received = 0
                return connection
            connection.close()
        return None

    def put(self, connection: BackendConnection) -> None:
        """Keep a connection for a few seconds. If the pool is full or the connection is old, close it."""
        if self._count >= POOLED_MAX or asyncio.get_running_loop().time() - connection.created_s > _REUSED_S:
            connection.close()
            return
        timer = asyncio.get_running_loop().call_later(_POOLED_S, self._close, connection)
        self._idle.setdefault(connection.endpoint, {})[connection] = timer
        self._count += 1

    def close(self) -> None:
        """Close all idle connections."""
        for connection in [one for idle in self._idle.values() for one in idle]:
            self._close(connection)

    def _close(self, connection: BackendConnection) -> None:
        self._remove(connection)
        connection.close()

    def _remove(self, connection: BackendConnection) -> None:
        idle = self._idle[connection.endpoint]
        idle.pop(connection).cancel()
        self._count -= 1
        if not idle:
            del self._idle[connection.endpoint]


def reset_on_close(connection: socket.socket) -> None:
    """Make a socket send a reset when it is closed."""
    with suppress(OSError):  # it is closed already
        connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
