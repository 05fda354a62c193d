"""Holds HTTP connections to the client port during the first second of a replica, until HTTP is served there.

If these connections were refused, Kubernetes clients would show errors to their users. If the replica was away only for
a moment, the Service of the API still leads to it as soon as the port is open.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Any, Final

__all__ = ["PendingConnections"]

#: Maximum number of bytes that are buffered for each connection. This is enough for the head of a request and a small
#: body.
_BYTES_MAX: Final = 64 * 1024
_CALLERS_MAX: Final = 256


class PendingConnections:
    """The waiting HTTP connections of one replica."""

    def __init__(self) -> None:
        self._waiting: set[_Caller] = set()

    def connection(self) -> asyncio.BaseProtocol:
        """Return the protocol for a new connection."""
        return _Caller(self._waiting)

    def let_in(self, serve: Callable[[], Any]) -> None:
        """Serve all waiting connections. ``serve`` creates the protocol for each one."""
        for caller in list(self._waiting):
            caller.begin(serve())
        self._waiting.clear()


class _Caller(asyncio.Protocol):
    """Buffers the data of a connection, and passes everything on once the connection is served."""

    def __init__(self, waiting: set[_Caller]) -> None:
        self._waiting = waiting
        self._transport: Any = None
        self._said = bytearray()
        self._served_by: Any = None

    def begin(self, protocol: Any) -> None:
        self._served_by = protocol
        protocol.connection_made(self._transport)
        if self._said:
            protocol.data_received(bytes(self._said))

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = transport
        if len(self._waiting) >= _CALLERS_MAX:
            transport.close()
            return
        self._waiting.add(self)

    def data_received(self, data: bytes) -> None:
        if self._served_by is not None:
            self._served_by.data_received(data)
            return
        self._said += data
        if len(self._said) > _BYTES_MAX:
            self._transport.close()

    def eof_received(self) -> bool | None:
        return self._served_by.eof_received() if self._served_by is not None else False

    def connection_lost(self, exc: Exception | None) -> None:
        self._waiting.discard(self)
        if self._served_by is not None:
            self._served_by.connection_lost(exc)

    def pause_writing(self) -> None:
        if self._served_by is not None:
            self._served_by.pause_writing()

    def resume_writing(self) -> None:
        if self._served_by is not None:
            self._served_by.resume_writing()

    def close(self) -> None:
        """Accept no more requests, because the server stops."""
        if self._served_by is not None:
            self._served_by.close()

    async def shutdown(self, timeout: float | None) -> None:
        """Wait for the current request, then close the connection."""
        if self._served_by is not None:
            await self._served_by.shutdown(timeout)
        else:
            self._transport.close()
