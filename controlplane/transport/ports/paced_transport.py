"""The transport of a client's connection, with or without TLS. It reads only in the turns that ``pacing`` gives it.

The event loop's own transports are not used for clients, for two reasons. They read and decrypt whatever arrives. And
each TLS connection keeps buffers as large as its largest read and its largest write, until it closes. Here OpenSSL gets
one record at a time, and an answer is encrypted only when the socket can take it.
"""

from __future__ import annotations

import asyncio
import logging
import socket
import ssl
from collections import deque
from collections.abc import Iterable
from contextlib import suppress
from typing import Any, Final, Protocol, cast

from controlplane.base.limits import STALLED_S_MAX
from controlplane.transport.ports.pacing import (
    BROKEN,
    ENDED,
    READABLE,
    SOCKET_CLOCK,
    WRITABLE,
    PortCaller,
    TurnScheduler,
)
from controlplane.transport.ports.slow_readers import unsent_bytes

__all__ = ["HTTP_REQUEST_S", "PACED", "Buffers", "PacedTransport", "Port"]

_log = logging.getLogger("quarterdeck.tls")

#: The name under which ``get_extra_info`` returns the :class:`PacedTransport`, also for a stream of HTTP/2.
PACED: Final = "paced_transport"
#: The estimated time of an HTTP request until flow control has queued or refused it.
HTTP_REQUEST_S: Final = 0.0003
#: The bytes that one turn reads, and that one turn or one call of ``write`` sends.
_READ_BYTES: Final = 64 * 1024
_SEND_BYTES: Final = 256 * 1024
_RECORD_BYTES: Final = 16 * 1024
_HIGH_BYTES: Final = 64 * 1024
#: How long a closing connection waits for its peer to close too, after the peer has taken all data.
_LINGER_S: Final = 1.0


class Buffers(Protocol):
    """A protocol that buffers data itself, and counts it."""

    def buffered_bytes(self) -> int: ...
    def largest_answer_bytes(self) -> int: ...


class Port(Protocol):
    """A port as its connections use it, see ``paced_port.PacedPort``."""

    def name(self, transport: PacedTransport, user: str) -> None: ...
    def forget(self, transport: PacedTransport) -> None: ...
    def on_first_bytes(self, transport: PacedTransport, first: bytes) -> None: ...
    def on_handshake_begun(self, transport: PacedTransport) -> None: ...
    def on_handshake_failed(self, transport: PacedTransport, reason: str) -> None: ...
    def on_established(self, transport: PacedTransport) -> asyncio.BaseProtocol: ...


class PacedTransport:
    """An accepted connection. Its protocol is created after the handshake. It has the methods of asyncio.Transport
    but does not inherit from it, so that it can be compiled (``tools/native.py``).

    Attributes:
        context: the TLS context, or None without TLS. The port may change it when it sees the first bytes.
        deadline_s: when the port ends a connection that is still opening, or already closing.
        started_s: the estimated time of the tasks that the current turn has started. ``data_received`` may correct it.
        buffers: the protocol, if its own buffers count for this connection.
        is_serving: whether a handler works on a request of HTTP/1.
        is_upgraded: the peer may send at any time, for example a ping, while the end of the data still waits in a
            proxy. So the connection stays half-closed until the peer closes it too.
        peer_acknowledges: the peer answers data with window updates, as in HTTP/2. While they arrive, the end of the
            data may still wait in a proxy, so a closing connection stays half-closed.
    """

    def __init__(
        self,
        port: Port,
        scheduler: TurnScheduler,
        connection: socket.socket,
        address: Any,
        caller: PortCaller,
        context: ssl.SSLContext | None,
    ) -> None:
        self.socket = connection
        self.address = address
        self.caller = caller
        self.context = context
        self.tls: ssl.SSLObject | None = None
        self.deadline_s: float | None = None
        self.started_s = 0.0
        self.buffers: Buffers | None = None
        self.is_waiting = self.is_upgraded = self.is_serving = False
        #: The bytes that waited for the peer at the last look, while the connection was closing.
        self._last_unsent = -1
        self.peer_acknowledges = False
        #: When the last data was given to the socket, and when the peer has last sent something since.
        self._shut_down_s = self._heard_s = float("-inf")
        self._port = port
        self._scheduler = scheduler
        self._protocol: asyncio.Protocol | None = None
        self._incoming, self._outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
        self._has_spoken = self._is_readable = self._has_ended = False
        self._is_reading = self._is_writable = True
        self._is_closing = self._is_lingering = self._is_closed = self._is_paused = False
        #: Received data that the protocol has put back for the next turn.
        self._unread = b""
        #: Data that is not encrypted yet, the bytes that the socket gets next, and the size of both.
        self._backlog: deque[memoryview] = deque()
        self._unsent: bytes | memoryview = b""
        self._buffered = 0
        self._high, self._low = _HIGH_BYTES, _HIGH_BYTES // 4
        self._has_credit = False
        self._next_request: asyncio.Future[None] | None = None

    # -- interface for protocols

    def put_back(self, data: bytes) -> None:
        """Keep the end of the data that ``data_received`` has just got, and deliver it again in the next turn."""
        self._unread = data

    def name_caller(self, user: str) -> None:
        """Count this connection for an authenticated user, unless a certificate or an earlier request has named one."""
        if not self.caller.is_known and not self._is_closed:
            self._port.name(self, user)

    def next_request(self) -> asyncio.Future[None] | None:
        """Return a future for the next turn, or None if the request came in a turn of its own. This paces pipelined
        requests of HTTP/1."""
        if self._has_credit or self._is_closing:
            self._has_credit = False
            return None
        self._next_request = asyncio.get_running_loop().create_future()
        self._ask()
        return self._next_request

    # -- asyncio.Transport

    def get_extra_info(self, name: str, default: Any = None) -> Any:
        found: Any = None
        if name == "ssl_object":
            found = self.tls
        elif name == "sslcontext":
            found = self.context
        elif name == "peername":
            found = self.address
        elif name == PACED:
            found = self
        elif name == "socket" and not self._is_closed:
            found = self.socket
        elif name == "sockname" and not self._is_closed:
            found = self.socket.getsockname()
        elif name == "peercert" and self.tls is not None:
            found = self.tls.getpeercert()
        return default if found is None else found

    def set_protocol(self, protocol: asyncio.BaseProtocol) -> None:
        self._protocol = cast(asyncio.Protocol, protocol)

    def get_protocol(self) -> asyncio.BaseProtocol:
        return cast(asyncio.BaseProtocol, self._protocol)

    def is_in_use(self) -> bool:
        """Whether the connection is open, or its peer still has data to get."""
        if not self.is_closing() or self.is_upgraded or self._is_acknowledging(SOCKET_CLOCK.monotonic()):
            return True
        return unsent_bytes(self) > 1  # FIN counts as a byte

    def _is_acknowledging(self, now_s: float) -> bool:
        is_recent = now_s < min(self._heard_s + _LINGER_S, self._shut_down_s + STALLED_S_MAX)
        return self.peer_acknowledges and is_recent

    def is_closing(self) -> bool:
        return self._is_closing

    def is_reading(self) -> bool:
        return self._is_reading

    def pause_reading(self) -> None:
        self._is_reading = False

    def resume_reading(self) -> None:
        self._is_reading = True
        if self._is_readable or self._unread:
            self._ask()

    def set_write_buffer_limits(self, high: int | None = None, low: int | None = None) -> None:
        self._high = _HIGH_BYTES if high is None else high
        self._low = self._high // 4 if low is None else low

    def get_write_buffer_limits(self) -> tuple[int, int]:
        return self._low, self._high

    def get_write_buffer_size(self) -> int:
        return self._buffered

    def can_write_eof(self) -> bool:
        return False

    def write(self, data: bytes | bytearray | memoryview) -> None:
        size = len(data)
        if self._is_closing or not size:
            return
        try:
            if self._buffered or size > _RECORD_BYTES:
                is_first = not self._buffered
                self._backlog.append(memoryview(data if isinstance(data, bytes) else bytes(data)))
                self._buffered += size
                if is_first:
                    self._send()
            elif self.tls is None:
                self._send_now(data if isinstance(data, bytes) else bytes(data))
            else:
                self._send_now(self._encrypted(self.tls, data))
        except OSError as error:
            self._end(error)
            return
        if self._buffered > self._high and not self._is_paused and self._protocol is not None:
            self._is_paused = True
            self._protocol.pause_writing()

    def writelines(self, pieces: Iterable[bytes | bytearray | memoryview]) -> None:
        self.write(b"".join(pieces))

    def close(self) -> None:
        """Send the buffered data, then close the connection."""
        if self._is_closing:
            return
        self._is_closing = True
        self._unread = b""
        if not self._buffered:
            self._shut_down()

    def abort(self) -> None:
        self._end(None)

    # -- interface for the port and the scheduler

    def evict(self) -> None:
        """Abort the connection, and tell its protocol at once. No method of that protocol may be running."""
        if not self._is_closed:
            self._release()
            self._tell_lost(None)

    def is_late(self, now_s: float) -> bool:
        """Whether the connection takes too long to open, or its peer makes no progress while it closes."""
        if self._is_closing and (unsent := unsent_bytes(self)) != self._last_unsent:
            self._last_unsent = unsent
            self.deadline_s = SOCKET_CLOCK.monotonic() + (STALLED_S_MAX if unsent or self.is_upgraded else _LINGER_S)
        return self.deadline_s is not None and self.deadline_s < now_s and not self._is_acknowledging(now_s)

    def held_bytes(self) -> int:
        """Return the bytes that this connection and its protocol buffer."""
        own = self._buffered + len(self._unread)
        return own if self.buffers is None else own + self.buffers.buffered_bytes()

    def largest_answer_bytes(self) -> int:
        """Return the largest part of :meth:`held_bytes` that belongs to one answer."""
        return self._buffered if self.buffers is None else self.buffers.largest_answer_bytes()

    def on_events(self, events: int) -> None:
        if events & ENDED:
            self._has_ended = self._is_readable = True
        elif events & READABLE:
            self._is_readable = True
        if events & (WRITABLE | BROKEN):
            self._is_writable = True
        if not self._has_spoken and self._is_readable:
            self._peek()
        if not self.is_waiting and self._has_work():
            self.is_waiting = True
            self._scheduler.ask(self.caller, self)

    def take_turn(self) -> float:
        self.started_s, self.is_waiting = 0.0, True
        try:
            if self._is_closed:
                return 0.0
            if self._buffered and self._is_writable:
                self._send()
                self._after_sending()
            if self._next_request is not None:
                self._wake_request()
            elif self._is_closing:
                self._discard()
            elif self._protocol is None:
                self._shake_hands()
            elif self._is_reading:
                self._read(self._protocol)
        except OSError as error:  # includes ssl.SSLError
            self._end(error)
        except Exception as error:  # noqa: BLE001 - a protocol's bug ends its connection, not the turns of others
            _log.exception("event=connection_failed peer=%s", self.address)
            self._end(error)
        self.is_waiting = False
        if self._has_work():
            self._ask()
        return self.started_s

    def _has_work(self) -> bool:
        if self._is_closed:
            return False
        if (self._buffered and self._is_writable) or self._next_request is not None:
            return True
        if self._is_closing:
            return self._is_readable
        return self._is_reading and (self._is_readable or bool(self._unread))

    def _ask(self) -> None:
        if not self.is_waiting and not self._is_closed:
            self.is_waiting = True
            self._scheduler.ask(self.caller, self)

    def _wake_request(self) -> None:
        waiter, self._next_request = self._next_request, None
        if waiter is not None and not waiter.done():
            self.started_s = HTTP_REQUEST_S
            waiter.set_result(None)

    # -- opening

    def _peek(self) -> None:
        try:
            first = self.socket.recv(_RECORD_BYTES // 4, socket.MSG_PEEK)
        except BlockingIOError:
            self._is_readable = False
            if self._scheduler.needs_rearming:
                self._scheduler.rearm(self.socket.fileno(), READABLE)
            return
        except OSError:
            first = b""
        self._has_spoken = True
        self._port.on_first_bytes(self, first)

    def _shake_hands(self) -> None:
        if self.context is None:
            self._establish()
            return
        is_first = self.tls is None
        # A client that has given up costs no cryptography.
        data = b"" if is_first and self._has_ended else self._receive(_RECORD_BYTES)
        if data is None:
            return
        if not data:
            raise ConnectionResetError("the client closed the connection")
        if self.tls is None:
            self.tls = self.context.wrap_bio(self._incoming, self._outgoing, server_side=True)
        self._incoming.write(data)
        try:
            self.tls.do_handshake()
        except ssl.SSLWantReadError:
            self._send_tls_messages()
            if is_first:
                self._port.on_handshake_begun(self)
            return
        is_revoked = getattr(self.context, "is_revoked", None)
        if is_revoked is not None and is_revoked(self.tls):
            raise ConnectionRefusedError("the client's certificate was revoked")
        self._send_tls_messages()
        self._establish()
        self._is_readable = self._is_readable or self._incoming.pending > 0

    def _establish(self) -> None:
        self.deadline_s = None
        self._has_spoken = True
        self._protocol = cast(asyncio.Protocol, self._port.on_established(self))
        self._protocol.connection_made(cast(Any, self))

    # -- reading

    def _receive(self, size: int) -> bytes | None:
        """Return the next bytes of the socket, an empty value at its end, or None if there are none now."""
        try:
            data = self.socket.recv(size)
        except BlockingIOError:
            self._is_readable = False
            if self._scheduler.needs_rearming:
                self._scheduler.rearm(self.socket.fileno(), READABLE)
            return None
        # Further data causes another event, but an end that has arrived already does not.
        self._is_readable = len(data) == size or self._has_ended
        if self._scheduler.needs_rearming and not self._is_readable:
            if data:
                self._scheduler.rearm(self.socket.fileno(), READABLE)
            else:  # only epoll reports the end as an event of its own
                self._has_ended = self._is_readable = True
        return data

    def _read(self, protocol: asyncio.Protocol) -> None:
        is_over = False
        if self._unread:
            data, self._unread = self._unread, b""
        elif not self._is_readable:
            return
        else:
            received = self._receive(_READ_BYTES)
            data, is_over = received or b"", received == b""
            if self.tls is not None:
                data, is_notified = self._decrypted(self.tls, data)
                is_over = is_over or is_notified
        if data:
            self.started_s, self._has_credit = HTTP_REQUEST_S, True
            protocol.data_received(data)
        if is_over and not self._is_closing:
            if data:  # the requests in this data get an iteration, and the next turn finds the end again
                self._is_readable = True
                return
            self.started_s = HTTP_REQUEST_S
            protocol.eof_received()
            self.close()

    def _decrypted(self, tls: ssl.SSLObject, data: bytes) -> tuple[bytes, bool]:
        """Return the content of all complete records, and whether the peer has announced the end of its data."""
        incoming, is_over = self._incoming, False
        pieces: list[bytes] = []
        for at in range(0, len(data) or 1, _RECORD_BYTES):
            incoming.write(data[at : at + _RECORD_BYTES])
            try:
                while piece := tls.read(_RECORD_BYTES):
                    pieces.append(piece)
                    if not incoming.pending:
                        break
                is_over = not piece
            except ssl.SSLWantReadError:
                pass  # OpenSSL keeps the beginning of the record
            except ssl.SSLZeroReturnError:
                is_over = True
        if self._outgoing.pending:
            self._send_tls_messages()
        return b"".join(pieces), is_over

    # -- writing

    def _encrypted(self, tls: ssl.SSLObject, data: bytes | bytearray | memoryview) -> bytes:
        written = tls.write(data)
        while written < len(data):  # the peer has asked for short records
            written += tls.write(data[written:])
        return self._outgoing.read()

    def _send_tls_messages(self) -> None:
        """Send what OpenSSL has written by itself. It follows the records that were encrypted before."""
        data = self._outgoing.read()
        if self._buffered:
            self._unsent = bytes(self._unsent) + data
            self._buffered += len(data)
        elif data:
            self._send_now(data)

    def _send_now(self, data: bytes | memoryview) -> None:
        """Give data to the socket, and keep the part that does not fit. No other data may be unsent."""
        try:
            sent = self.socket.send(data)
        except BlockingIOError:
            sent = 0
        if sent < len(data):
            self._is_writable = False
            self._unsent = memoryview(data)[sent:]
            self._buffered += len(data) - sent
            if self._scheduler.needs_rearming:
                self._scheduler.rearm(self.socket.fileno(), WRITABLE)

    def _send(self) -> None:
        data, self._unsent = self._unsent, b""
        self._buffered -= len(data)
        self._send_now(data or self._next_part())
        if self._buffered and self._is_writable:
            self._ask()

    def _next_part(self) -> bytes | memoryview:
        backlog, tls, room = self._backlog, self.tls, _SEND_BYTES
        pieces: list[bytes | memoryview] = []
        while backlog and room > 0:
            head = backlog.popleft()
            size = room if tls is None else _RECORD_BYTES
            if len(head) > size:
                backlog.appendleft(head[size:])
                head = head[:size]
            pieces.append(head if tls is None else self._encrypted(tls, head))
            self._buffered -= len(head)
            room -= len(head)
        return pieces[0] if len(pieces) == 1 else b"".join(pieces)

    def _after_sending(self) -> None:
        if self._is_paused and self._buffered <= self._low and self._protocol is not None:
            self._is_paused = False
            self._protocol.resume_writing()
        if self._is_closing and not self._is_closed and not self._buffered:
            self._shut_down()

    # -- closing

    def _shut_down(self) -> None:
        """Close the connection after its last data. Let the peer close first, because it may still send, for
        example a window update or its next request. Data that arrives at a closed socket resets the connection, and the
        end of the answer would be lost."""
        if self._protocol is None:
            self._end(None)
            return
        try:
            if self.tls is not None and not self._is_lingering:
                self._is_lingering = True
                with suppress(ssl.SSLError):  # OpenSSL would now wait for the peer's close_notify
                    self.tls.unwrap()
                self._send_tls_messages()
            if not self._buffered:
                self.socket.shutdown(socket.SHUT_WR)
                self._shut_down_s = self._heard_s = SOCKET_CLOCK.monotonic()
        except OSError:  # the peer has closed already
            self._end(None)
            return
        if self._has_ended or self._is_readable:
            self._is_readable = True
            self._ask()

    def _discard(self) -> None:
        data = self._receive(_READ_BYTES) if self._is_readable and not self._is_closed else None
        if data:
            self._heard_s = SOCKET_CLOCK.monotonic()
        elif data is not None:
            self._is_readable = False
            if not self._buffered:
                self._end(None)

    def _end(self, error: Exception | None) -> None:
        if self._is_closed:
            return
        if self._protocol is None and error is not None and self.context is not None:
            self._port.on_handshake_failed(self, str(error) or type(error).__name__)
        self._release()
        if self._protocol is not None:
            asyncio.get_running_loop().call_soon(self._tell_lost, error)

    def _release(self) -> None:
        self._is_closed = self._is_closing = True
        self._backlog.clear()
        self._unread = self._unsent = b""
        self._buffered = 0
        self._wake_request()
        self._port.forget(self)
        self.socket.close()

    def _tell_lost(self, error: Exception | None) -> None:
        # Without these references there is no cycle, so the connection is freed even if the collector has frozen it.
        protocol, self._protocol, self.buffers = self._protocol, None, None
        if protocol is not None:
            protocol.connection_lost(error)
