"""An HTTP request on an HTTP/2 stream that is not a gRPC call. The protocol for HTTP/1 connections serves it.

For that protocol, the stream looks like a separate connection with a single HTTP/1.1 request. So the request is
converted to HTTP/1.1, which is possible for every HTTP/2 request (RFC 9113, section 8). The response is not converted
back: the server code passes status, headers and body directly, see :meth:`HttpStream.begin_response`.
"""

from __future__ import annotations

import asyncio
import re
from collections import deque
from collections.abc import Iterable
from typing import Any, Final

from controlplane.transport.h2.frames import END_STREAM, ErrorCode, FrameKind, frame, reset, window_update
from controlplane.transport.h2.headers import Metadata, RequestHeaders, literal, status_field
from controlplane.transport.h2.stream import SEND_AHEAD_BYTES, STREAM_WINDOW, Method, Stream, StreamConnection

__all__ = ["HttpStream"]

#: Headers that are not passed on, because they belong to the framing of HTTP/1 or are handled here.
_NOT_PASSED_ON: Final = frozenset((b"host", b"te", b"cookie", b"expect", b"content-length"))
#: Headers that HTTP/2 forbids (RFC 9113, section 8.2.2).
_OF_CONNECTIONS: Final = frozenset(("connection", "keep-alive", "proxy-connection", "transfer-encoding", "upgrade"))
_CONTROL: Final = re.compile(r"[\x00-\x08\x0a-\x1f\x7f]")
_GRPC_UNAVAILABLE: Final = 14


class HttpStream(Stream):
    """A stream of its connection, and a transport for the protocol that serves the request. It has all methods of
    asyncio.Transport but does not inherit from it, so that it can be compiled."""

    __slots__ = ("_answered", "_chunked", "_expected", "_paused", "_protocol", "_reading", "_told")

    def __init__(
        self, connection: StreamConnection, stream_id: int, request: RequestHeaders, method: Method, now_s: float
    ) -> None:
        super().__init__(connection, stream_id, request, method, now_s)
        self._protocol: Any = None
        #: Number of body bytes that are still missing, if the peer sent a content length.
        self._expected = 0
        self._chunked = False
        self._reading = True
        self._paused = False
        self._told = False
        #: Whether the complete response has been sent.
        self._answered = False

    # -- the request

    def open(self, protocol: asyncio.BaseProtocol, ended: bool) -> None:
        """Start the request with the protocol that serves it. ``ended`` means that the request has no body."""
        self._protocol = protocol
        protocol.connection_made(self)  # type: ignore[arg-type]  # it has all methods of a transport
        if not self.closed:
            self._protocol.data_received(self._head(ended))

    def _head(self, ended: bool) -> bytes:
        pseudo: dict[bytes, bytes] = {}
        lines = [b""]
        cookies = []
        host, length, waits = b"", b"", False
        for name, value in self.request.fields:
            if name[:1] == b":":
                pseudo[name] = value
            elif name not in _NOT_PASSED_ON:
                lines.append(name + b": " + value)
            elif name == b"cookie":
                cookies.append(value)
            elif name == b"host":
                host = value
            elif name == b"content-length":
                length = value
            elif name == b"expect":
                waits = True
        lines[0] = pseudo[b":method"] + b" " + pseudo[b":path"] + b" HTTP/1.1"
        lines.append(b"host: " + pseudo.get(b":authority", host))
        if cookies:
            lines.append(b"cookie: " + b"; ".join(cookies))  # HTTP/1 allows only one cookie field (section 8.2.3)
        if length.isdigit() and len(length) < 20:
            self._expected = int(length)
            lines.append(b"content-length: " + length)
        elif not ended:
            self._chunked = True
            lines.append(b"transfer-encoding: chunked")
        if waits and not ended:
            self.connection.write(self.connection.header_frames(self.id, status_field(100), end_stream=False))
        return b"\r\n".join((*lines, b"connection: close\r\n\r\n"))

    def receive(self, data: bytes) -> None:
        """Receive a part of the body."""
        size = len(data)
        if not self._chunked:
            self._expected -= size
            if self._expected < 0:  # excess bytes would be parsed as another request
                self._break_off(ErrorCode.PROTOCOL_ERROR)
                return
        if not self._reading:
            self._hold(size)
        self._protocol.data_received(b"%x\r\n%b\r\n" % (size, data) if self._chunked else data)

    def end(self) -> bool:
        """Handle the end of the request. Returns False if a part of the body is missing."""
        self.ended = True
        if self._chunked:
            self._protocol.data_received(b"0\r\n\r\n")
        if self._answered:
            self._close()
            return True
        return not self._expected

    def replenish(self) -> None:
        """Extend the flow-control window while the body is being read."""
        if self._reading and not self.ended and not self.closed and self.recv_window <= STREAM_WINDOW // 2:
            self.connection.write(window_update(self.id, STREAM_WINDOW - self.recv_window))
            self.recv_window = STREAM_WINDOW

    # -- the response, as an asyncio.Transport

    def begin_response(self, status: int, fields: Iterable[tuple[str, str]]) -> None:
        """Send status and headers. Everything that is written afterwards is the body, without any framing.

        Raises:
            ValueError: a header contains a control character.
        """
        if self.headers_sent or self.closed:
            return
        block = status_field(status)
        for name, value in fields:
            if _CONTROL.search(name) or _CONTROL.search(value):
                raise ValueError(f"a control character in the header {name[:32]!r}")
            if (name := name.lower()) not in _OF_CONNECTIONS:
                block += literal(name.encode(), value.encode())
        self.headers_sent = True
        connection = self.connection
        connection.write(connection.header_frames(self.id, block, end_stream=False))
        connection.spoke = True

    def send_away(self) -> None:
        """Ask the client to use another connection for its next requests."""
        self.connection.drain("use another server")

    def write(self, data: Any) -> None:
        """Send a part of the body. The protocol is told to pause if too much data waits for flow control."""
        size = len(data)
        if self.closed or not size or not self.headers_sent:
            return
        if self._queue is None:
            self._queue = deque()
        self._queue.append(memoryview(data))
        self.queued += size
        self.connection.queued += size
        self._want_pump()
        if self.queued > SEND_AHEAD_BYTES and not self._paused:
            self._paused = True
            self._protocol.pause_writing()

    def writelines(self, data: Iterable[Any]) -> None:
        for piece in data:
            self.write(piece)

    def can_write_eof(self) -> bool:
        return True

    def write_eof(self) -> None:
        """Complete the response."""
        if self.closed or self._trailers is not None or not self.headers_sent:
            return
        self._trailers = b""
        if not self.queued:
            self._send_trailers()

    def close(self) -> None:
        """Close the stream after the protocol has finished the request. An incomplete response is aborted."""
        if self._trailers is None:
            self.fail(_GRPC_UNAVAILABLE, "")
        elif self._answered and not self.closed:
            self._done()
        self._tell()

    def abort(self) -> None:
        self.close()

    def is_closing(self) -> bool:
        return self.closed

    def get_extra_info(self, name: str, default: Any = None) -> Any:
        """Extra information from the transport of the connection, except its socket, because other streams share
        that."""
        return default if name == "socket" else self.connection.extra_info(name, default)

    def pause_reading(self) -> None:
        self._reading = False

    def resume_reading(self) -> None:
        self._reading = True
        self._give_back(self.held)
        self.replenish()

    def is_reading(self) -> bool:
        return self._reading

    def get_write_buffer_size(self) -> int:
        return self.queued

    # -- end of the stream

    def fail(self, code: int, details: str) -> None:
        """Abort the request, on behalf of the connection or the protocol. If no headers were sent yet, send an error
        status."""
        if self.closed:
            return
        if self._answered:
            self._done()
            return
        if self.headers_sent:
            self._break_off(ErrorCode.INTERNAL_ERROR)  # a partial response must not look complete
            return
        self.headers_sent = True
        status = 503 if code == _GRPC_UNAVAILABLE else 400
        self.connection.write(self.connection.header_frames(self.id, status_field(status), end_stream=True))
        self._done()

    def finish(self, code: int, details: str, metadata: Metadata) -> None:
        """End the request as :meth:`fail` does, because only gRPC calls have a gRPC status."""
        self.fail(code, details)

    def _break_off(self, code: ErrorCode) -> None:
        self.connection.write(reset(self.id, code))
        self._close()

    def _send_trailers(self) -> None:
        self.connection.write(frame(FrameKind.DATA, END_STREAM, self.id))
        self.connection.spoke = True
        self._answered = True
        # As in HTTP/1, the protocol continues to read the body for a while. curl before version 8 reports an error
        # instead of an early response if a reset follows immediately.
        if self.ended or self._told:
            self._done()

    def _wake_writer(self) -> None:
        if self._paused and not self.closed:
            self._paused = False
            self._protocol.resume_writing()

    def _close(self) -> None:
        if self.closed:
            return
        super()._close()
        self.connection.http_streams -= 1
        # A protocol that has answered a complete request closes the stream by itself, and may still have work to do.
        if not self.ended or self._trailers is None:
            self._tell()

    def _tell(self) -> None:
        """Tell the protocol that its connection is closed."""
        if not self._told and self._protocol is not None:
            self._told = True
            asyncio.get_running_loop().call_soon(self._protocol.connection_lost, None)
