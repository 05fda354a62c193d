"""Detect the protocol of a new connection, on a port that serves HTTP/2 and HTTP/1.

HTTP/2 connections start with a preface. HTTP/1 connections stay with :class:`UnidentifiedConnection`, which passes
their data to the protocol that serves them.

With TLS, ALPN selects the protocol. A client without ALPN uses HTTP/1, because HTTP/2 requires h2 in ALPN (RFC 9113,
section 3.2).
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Any, Final, Protocol, cast, runtime_checkable

from controlplane.transport.h2.connection import CLOSE_TIMEOUT_S, STOPPING, Connection, ConnectionServer
from controlplane.transport.h2.frames import PREFACE

__all__ = ["HTTP1_PROTOCOL", "UnidentifiedConnection"]

#: The name of HTTP/1 in ALPN.
HTTP1_PROTOCOL: Final = "http/1.1"
#: Length of the part of the HTTP/2 preface that differs from all HTTP/1 methods.
_TELLING: Final = len(b"PRI ")
#: The first byte of a TLS handshake.
_TLS_HANDSHAKE: Final = 0x16
#: HTTP/1 cannot announce the end of an idle connection. A client that was silent for this long is unlikely to send a
#: request just while the connection closes.
_QUIET_S: Final = 0.3


@runtime_checkable
class _Lasting(Protocol):
    """A protocol that supports a graceful shutdown, such as that of aiohttp."""

    def close(self) -> None:
        """Accept no further requests."""
        ...

    async def shutdown(self, timeout: float | None) -> None:
        """Wait for the current request, then close the connection."""
        ...


class UnidentifiedConnection(asyncio.Protocol):
    """A connection whose protocol is not known yet, or that uses HTTP/1. The server treats it like a
    :class:`Connection`, and counts it as one."""

    def __init__(self, server: ConnectionServer, http1: Callable[[], asyncio.BaseProtocol]) -> None:
        self._server = server
        self._new_http1 = http1
        self._http1: asyncio.Protocol | None = None
        self._transport: asyncio.Transport | None = None
        self._encrypted = False
        self._first = b""
        self._closing: asyncio.Task[None] | None = None
        self._opened_at_s = self._used_at_s = server.clock.monotonic()

    # -- asyncio.Protocol

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        # Transports of uvloop do not inherit from those of asyncio.
        self._transport = transport = cast(asyncio.Transport, transport)
        if not self._server.admit(self):
            transport.abort()
            return
        ssl_object = transport.get_extra_info("ssl_object")
        self._encrypted = ssl_object is not None
        if self._encrypted and ssl_object.selected_alpn_protocol() == "h2":
            self._speak_http2(b"")

    def data_received(self, data: bytes) -> None:
        self._used_at_s = self._server.clock.monotonic()
        if self._http1 is None:
            data = self._first = self._first + data
            if not self._encrypted and PREFACE.startswith(data[:_TELLING]):
                if len(data) >= _TELLING:
                    self._speak_http2(data)
                return
            assert self._transport is not None
            if data[0] == _TLS_HANDSHAKE:
                self._server.refusals.note(str(self.extra_info("peername", "")), "TLS, on a port without")
                self.abort()
                return
            self._http1 = cast(asyncio.Protocol, self._new_http1())
            self._http1.connection_made(self._transport)
        self._http1.data_received(data)

    def eof_received(self) -> bool | None:
        return self._http1.eof_received() if self._http1 is not None else False

    def connection_lost(self, exc: Exception | None) -> None:
        if self._closing is not None:
            self._closing.cancel()
        if self._http1 is not None:
            self._http1.connection_lost(exc)
        self._server.lost(self)

    def pause_writing(self) -> None:
        if self._http1 is not None:
            self._http1.pause_writing()

    def resume_writing(self) -> None:
        if self._http1 is not None:
            self._http1.resume_writing()

    def _speak_http2(self, data: bytes) -> None:
        assert self._transport is not None
        self._server.lost(self)
        connection = Connection(self._server)
        self._transport.set_protocol(cast(asyncio.Protocol, connection))
        connection.connection_made(self._transport)
        if data:
            connection.data_received(data)

    # -- interface for the server

    def check(self, now_s: float, *, handshake_s: float, idle_s: float, answer_s: float) -> None:
        """Close the connection if it has sent nothing within the time limit. The protocol for HTTP/1 has its own
        timeouts."""
        if self._http1 is None and now_s - self._opened_at_s > handshake_s:
            self.abort()

    def flush(self) -> None:
        """Does nothing, because no data is buffered here."""

    def extra_info(self, name: str, default: Any) -> Any:
        """Extra information from the transport, such as the address of the peer."""
        return default if self._transport is None else self._transport.get_extra_info(name, default)

    def drain(self, why: str = STOPPING) -> None:
        """Close the connection after the current request, or at once if there is none."""
        if self._closing is not None:
            return
        if isinstance(self._http1, _Lasting):
            self._http1.close()
            self._closing = asyncio.get_running_loop().create_task(self._http1.shutdown(None))
        else:
            self.stop()

    def leave(self, now_s: float) -> None:
        """Close the connection if it is idle. Otherwise its next answer tells the client that it closes."""
        assert self._transport is not None
        if getattr(self._transport, "is_serving", False):
            self._used_at_s = now_s
        elif now_s - self._used_at_s > _QUIET_S:
            self._transport.close()

    def stop(self, why: str = STOPPING) -> None:
        if self._transport is not None:
            self._transport.close()
            asyncio.get_running_loop().call_later(CLOSE_TIMEOUT_S, self.abort)

    def abort(self) -> None:
        if self._transport is not None:
            self._transport.abort()
