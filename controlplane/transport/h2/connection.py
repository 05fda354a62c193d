"""An HTTP/2 connection: reads and writes frames, controls the flow in both directions, and limits the resources that a
peer can use.

A complete request starts a task that runs its handler (``calls.serve``).

Invariants:

- Input from a peer never raises an exception into the event loop. Malformed input ends the stream or the connection
  with an error code.
- All data that is stored for a peer is limited: header blocks, received messages, waiting responses, and answers to
  pings.
- One turn of a paced connection starts only a few requests. The rest of its input waits for the next turn.
- Everything that is sent in one iteration of the event loop goes out in a single write.
- Floods of frames end the connection, even though HTTP/2 allows each single frame: rapid reset (CVE-2023-44487), ping,
  settings, priority and empty frames (CVE-2019-9512, -9513, -9515, -9518).
"""

from __future__ import annotations

import asyncio
import logging
from collections import OrderedDict
from collections.abc import Callable, Mapping, Sequence
from struct import Struct
from typing import Any, Final, Protocol, cast

from controlplane.base.clock import Clock
from controlplane.base.timing.rate import TokenBucket
from controlplane.transport.h2 import frames
from controlplane.transport.h2.calls import serve
from controlplane.transport.h2.frames import (
    ACK,
    END_HEADERS,
    END_STREAM,
    FRAME_BYTES_DEFAULT,
    FRAME_HEAD,
    HEAD_BYTES,
    PADDED,
    PREFACE,
    PRIORITY_FLAG,
    STREAM_ID_MAX,
    WINDOW_DEFAULT,
    WINDOW_MAX,
    ErrorCode,
    FrameKind,
    H2Error,
    Setting,
)
from controlplane.transport.h2.headers import (
    BLOCK_BYTES_MAX,
    LIST_BYTES_MAX,
    FieldMemory,
    HeaderReader,
    OversizedError,
    RequestHeaders,
    http_error,
    read_request,
    trailers_only,
)
from controlplane.transport.h2.http_stream import HttpStream
from controlplane.transport.h2.shares import Shares
from controlplane.transport.h2.stream import (
    GZIP,
    HELD_BYTES_MAX,
    PUSHBACK,
    STREAM_WINDOW,
    Method,
    Stream,
    StreamConnection,
)
from controlplane.transport.ports.listener import Admits, Refusals
from controlplane.transport.ports.paced_transport import HTTP_REQUEST_S, PACED, PacedTransport
from controlplane.transport.tls import auth_context_of

_log = logging.getLogger("quarterdeck.grpc")

#: The default reason for closing connections.
STOPPING: Final = "the server is stopping"
#: Flow-control window of a connection: how much a peer may send on all streams together before the
#: server must extend the window.
_CONNECTION_WINDOW: Final = 4 * 1024 * 1024
#: If more response bytes than this wait because the peer does not read them, new calls on the connection are refused.
_QUEUED_BYTES_MAX: Final = 64 * 1024 * 1024
#: Handlers wait when the transport has buffered this much.
_TRANSPORT_BYTES_HIGH: Final = 256 * 1024
#: Data is written to the transport early if it exceeds this size within one iteration of the event loop.
_CORK_BYTES_MAX: Final = 256 * 1024
#: Number of bytes that one stream may send before the next stream continues.
_PUMP_BYTES: Final = 64 * 1024
#: Maximum number of answers (ACKs and resets) that a peer may leave unread.
_UNREAD_CONTROL_MAX: Final = 1_000
#: Maximum number of CONTINUATION frames in one header block (CVE-2024-27983 and similar attacks).
_CONTINUATIONS_MAX: Final = 16
#: The number of streams that are remembered because the server closed them before the client did.
_CUT_SHORT_MAX: Final = 128
#: A reset within this time after the stream was opened counts as a rapid reset.
_RAPID_S: Final = 1.0
#: Maximum number of concurrent HTTP requests that are not gRPC, including watches. Each of them
#: costs more than a gRPC call. A client opens another connection only when it has used the announced number of streams,
#: so this number is announced unless the client has made only gRPC calls.
_HTTP_STREAMS_MAX: Final = 1_000
#: Estimates in microseconds: a frame, a gRPC call and an HTTP request until flow control has queued them, and how much
#: of this work one turn of a connection may cause.
_FRAME_US: Final = 2
_CALL_US: Final = 20
_HTTP_US: Final = int(HTTP_REQUEST_S * 1e6)
_TURN_US: Final = 1_500
_HEADER_TABLE_BYTES_DEFAULT: Final = 4_096
#: A connection that is closed by force has this long for its last frames.
CLOSE_TIMEOUT_S: Final = 1.0
#: A new client sends its first request within this time. A GOAWAY before that request may fail it.
_FIRST_REQUEST_S: Final = 0.3
#: An idle client that does not confirm a GOAWAY within this time is not running.
_CONFIRM_S: Final = 1.0
_DRAIN_PING: Final = b"qd-drain"
_ALIVE_PING: Final = b"qd-alive"
#: Go's gRPC client sends this ping after each response to estimate the bandwidth, unless its last one is unanswered.
_BANDWIDTH_PING: Final = bytes((2, 4, 16, 16, 9, 14, 7, 7))
_BANDWIDTH_ACK: Final = frames.ping(_BANDWIDTH_PING, ack=True)
#: On a silent connection, the answer to such a ping is sent after this time. The client has no timeout for it.
_ACK_DELAY_S: Final = 5.0

_U32: Final = Struct(">I")
_CODE_EXHAUSTED: Final = 8
_CODE_UNIMPLEMENTED: Final = 12
_CODE_INTERNAL: Final = 13
_CODE_UNAVAILABLE: Final = 14


class H2Options(Protocol):
    """The part of transport.server.ServerOptions that this server uses."""

    @property
    def recv_bytes_max(self) -> int: ...
    @property
    def concurrent_streams_max(self) -> int: ...
    @property
    def connections_max(self) -> int: ...
    @property
    def keepalive_min_time_ms(self) -> int: ...
    @property
    def keepalive_time_ms(self) -> int: ...
    @property
    def keepalive_timeout_ms(self) -> int: ...
    @property
    def admits(self) -> Admits | None: ...


class RequestCache(Protocol):
    """Header blocks that were received before, with the parsed requests."""

    def get(self, block: bytes, /) -> RequestHeaders | None: ...
    def note(self, block: bytes, request: RequestHeaders) -> None: ...


class ConnectionServer(Protocol):
    """A server as its connections use it, see ``server.H2Server``."""

    received_bytes: int
    sent_bytes: int

    @property
    def options(self) -> H2Options: ...
    @property
    def clock(self) -> Clock: ...
    @property
    def memory(self) -> FieldMemory: ...
    @property
    def requests(self) -> RequestCache: ...
    @property
    def methods(self) -> Mapping[str, Method]: ...
    @property
    def plain(self) -> Method: ...
    @property
    def http1(self) -> Callable[[], asyncio.BaseProtocol] | None: ...
    @property
    def leaving(self) -> set[asyncio.Task[None]]: ...
    @property
    def refusals(self) -> Refusals: ...
    @property
    def shares(self) -> Shares: ...

    def admit(self, connection: Any) -> bool: ...
    def lost(self, connection: Any) -> None: ...
    def count_protocol_error(self, code: str) -> None: ...
    def find_method(self, path: str) -> Method | None: ...


class Connection(StreamConnection):
    """The connection of a client. It has all methods of asyncio.Protocol but does not inherit from it, so that it can
    be compiled (``tools/native.py``). Attributes without underscore are for its streams and its server."""

    def __init__(self, server: ConnectionServer) -> None:
        options = server.options
        super().__init__(options.recv_bytes_max)
        self._server = server
        self._loop = asyncio.get_running_loop()
        self._transport: asyncio.Transport | None = None
        self._paced: PacedTransport | None = None
        #: The estimated work that the current turn has caused.
        self._turn_us = 0
        #: The announced limit of streams, and whether the client has sent a request that is not gRPC.
        self._streams_max = options.concurrent_streams_max
        self.has_sent_http = False
        self._rest = b""
        self._headers = HeaderReader(server.memory)
        self._last_stream_id = 0
        #: The streams that this side closed first. Their frames may still be on the way, and are ignored. When this
        #: table drops a stream, frames of all closed streams up to ``_dropped_id`` are ignored too.
        self._cut_short: dict[int, None] = {}
        self._dropped_id = 0
        # An incomplete header block: its stream, its flags, and its bytes so far. Stream 0 means that there is none.
        self._block_stream_id = 0
        self._block_flags = 0
        self._block: list[bytes] = []
        self._recv_window = _CONNECTION_WINDOW
        self._out: list[bytes | memoryview] = []
        self._out_bytes = 0
        self._ready: OrderedDict[int, Stream] = OrderedDict()
        self._unread_control = 0
        self._pings = PingLimit(options.keepalive_min_time_ms / 1000)
        self._resets = TokenBucket(2_000, 500.0)
        self._useless = TokenBucket(1_000, 100.0)
        self._leaving: set[asyncio.Task[None]] = set()
        self._auth: Mapping[str, Sequence[bytes]] | None = None
        self._pinged_at_s: float | None = None
        #: Whether the answer to a bandwidth ping waits for the next write.
        self._owes_ack = False
        self._draining = self._drain_acked = self._closing = False
        self._drained_at_s = 0.0
        self.streams: dict[int, Stream] = {}
        self.opened_at_s = self.heard_at_s = server.clock.monotonic()
        #: Whether the two parts of the handshake have arrived: the preface and the first SETTINGS frame.
        self.preface_seen = self.settings_seen = False

    # -- asyncio.Protocol

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        # Transports of uvloop do not inherit from those of asyncio.
        self._transport = transport = cast(asyncio.Transport, transport)
        self.peer = _peer_name(transport.get_extra_info("peername"))
        transport.set_write_buffer_limits(_TRANSPORT_BYTES_HIGH)
        if not self._server.admit(self):
            self._closing = True
            transport.abort()
            return
        ssl_object = transport.get_extra_info("ssl_object")
        if ssl_object is not None and ssl_object.selected_alpn_protocol() != "h2":
            _log.warning("event=connection_refused peer=%s reason=%r", self.peer, "TLS without ALPN h2")
            self._closing = True
            transport.abort()
            return
        self._paced = transport.get_extra_info(PACED)
        if self._paced is not None:
            self._paced.buffers = self
            self._paced.peer_acknowledges = True
        self.share = self._server.shares.join(self.peer if self._paced is None else self._paced.caller.name)
        if self._server.http1 is not None:
            self._streams_max = min(self._streams_max, _HTTP_STREAMS_MAX)
        values = {
            Setting.HEADER_TABLE_SIZE: 0,
            Setting.MAX_CONCURRENT_STREAMS: self._streams_max,
            Setting.INITIAL_WINDOW_SIZE: STREAM_WINDOW,
            Setting.MAX_HEADER_LIST_SIZE: LIST_BYTES_MAX,
        }
        self.write(frames.settings(values) + frames.window_update(0, _CONNECTION_WINDOW - WINDOW_DEFAULT))

    def data_received(self, data: bytes) -> None:
        if self._closing:
            return
        self.heard_at_s = self._server.clock.monotonic()
        self._server.received_bytes += len(data)
        self._turn_us = 0
        try:
            self._read(self._rest + data if self._rest else data)
        except H2Error as error:
            self._break_off(error)
        except Exception:  # noqa: BLE001 - a bug here ends one connection, not the event loop
            _log.exception("event=front_failed peer=%s", self.peer)
            self._break_off(H2Error(ErrorCode.INTERNAL_ERROR, "internal error"))
        if self._paced is not None:
            self._paced.started_s = self._turn_us / 1e6

    def eof_received(self) -> bool:
        return False

    def connection_lost(self, exc: Exception | None) -> None:
        self._closing = True
        for stream in list(self.streams.values()):
            stream.abandon()
        self._out.clear()
        share, self.share = self.share, None
        if share is not None:
            self._server.shares.leave(share)
        self._server.lost(self)

    def pause_writing(self) -> None:
        self.paused = True

    def resume_writing(self) -> None:
        self.paused = False
        self._unread_control = 0
        self._pump()

    # -- paced_transport.Buffers

    def buffered_bytes(self) -> int:
        return self.held + self.queued + len(self._rest) + sum(map(len, self._block))

    def largest_answer_bytes(self) -> int:
        return max([stream.queued for stream in self.streams.values()], default=0)

    # -- interface for streams

    def write(self, data: bytes | memoryview) -> None:
        out = self._out
        if not out:
            self._loop.call_soon(self.flush)
        out.append(data)
        self._out_bytes += len(data)
        if self._out_bytes >= _CORK_BYTES_MAX:
            self._write_out()  # the data may end inside a frame, so nothing may be added

    def flush(self) -> None:
        """Write all pending data to the transport. Call this only between two frames."""
        if self._owes_ack and self._out:
            # The answer follows the data, so that this data causes no further ping.
            self._owes_ack = False
            self._out.append(_BANDWIDTH_ACK)
            self._out_bytes += len(_BANDWIDTH_ACK)
        self._write_out()

    def _write_out(self) -> None:
        out = self._out
        if not out or self._transport is None:
            return
        self._server.sent_bytes += self._out_bytes
        self._out, self._out_bytes = [], 0
        if self.spoke:
            self.spoke = False
            self._pings.we_sent()
        if not self._transport.is_closing():
            self._transport.write(out[0] if len(out) == 1 else b"".join(out))

    def want_pump(self, stream: Stream) -> None:
        if stream.id not in self._ready:
            self._ready[stream.id] = stream
        if self.send_window > 0 and not self.paused:
            self._pump()

    def forget(self, stream: Stream) -> None:
        if self.streams.pop(stream.id, None) is not None and self.share is not None and stream.is_call:
            self.share.end_call()
        self._ready.pop(stream.id, None)
        if not stream.ended:
            self._note_cut_short(stream.id)
        if self._draining and not self.streams:
            self._close_if_drained()

    def _note_cut_short(self, stream_id: int) -> None:
        self._cut_short[stream_id] = None
        if len(self._cut_short) > _CUT_SHORT_MAX:
            oldest = next(iter(self._cut_short))
            del self._cut_short[oldest]
            self._dropped_id = max(self._dropped_id, oldest)

    def _may_be_under_way(self, stream_id: int) -> bool:
        """Whether the peer may have sent a frame before it learned that this stream is closed."""
        return stream_id <= self._dropped_id or stream_id in self._cut_short

    def cancel_handler(self, task: asyncio.Task[None]) -> None:
        self._leaving.add(task)
        self._server.leaving.add(task)
        task.add_done_callback(self._left)
        task.cancel()

    def _left(self, task: asyncio.Task[None]) -> None:
        self._leaving.discard(task)
        self._server.leaving.discard(task)

    def extra_info(self, name: str, default: Any) -> Any:
        return default if self._transport is None else self._transport.get_extra_info(name, default)

    def auth_context(self) -> Mapping[str, Sequence[bytes]]:
        if self._auth is None:
            assert self._transport is not None
            self._auth = auth_context_of(self._transport.get_extra_info("ssl_object"))
        return self._auth

    def _pump(self) -> None:
        ready = self._ready
        while ready and self.send_window > 0 and not self.paused:
            stream_id, stream = ready.popitem(last=False)
            if stream.pump(_PUMP_BYTES):
                ready[stream_id] = stream

    # -- interface for the server

    def check(self, now_s: float, *, handshake_s: float, idle_s: float, answer_s: float) -> None:
        """Enforce the time limits for the handshake and for silent connections. The server calls this periodically. All
        arguments are in seconds."""
        if self._closing:
            return
        if self._owes_ack and now_s - self.heard_at_s > _ACK_DELAY_S:
            self._owes_ack = False
            self.write(_BANDWIDTH_ACK)
        if not self.settings_seen:
            if now_s - self.opened_at_s > handshake_s:
                self._break_off(H2Error(ErrorCode.SETTINGS_TIMEOUT, "the preface and SETTINGS did not arrive in time"))
        elif self._pinged_at_s is not None and self.heard_at_s <= self._pinged_at_s:
            if now_s - self._pinged_at_s > answer_s:
                _log.info("event=connection_silent peer=%s", self.peer)
                self.abort()
        elif now_s - self.heard_at_s > idle_s:
            self._pinged_at_s = now_s
            self.write(frames.ping(_ALIVE_PING, ack=False))
        else:
            self._pinged_at_s = None

    def drain(self, why: str = STOPPING) -> None:
        """Ask the peer to use another connection. Running calls may finish. The connection closes after the last call,
        once the peer has confirmed."""
        if self._closing or self._draining:
            return
        self._draining, self._drained_at_s = True, self._server.clock.monotonic()
        self.write(frames.goaway(STREAM_ID_MAX, ErrorCode.NO_ERROR, why))
        self.write(frames.ping(_DRAIN_PING, ack=False))

    def leave(self, now_s: float) -> None:
        """Take the next step of closing the connection without failing a call. The server calls this repeatedly."""
        if self._last_stream_id or now_s - self.opened_at_s > _FIRST_REQUEST_S:
            self.drain()
        if self._draining and not self.streams and now_s - self._drained_at_s > _CONFIRM_S:
            self._close(ErrorCode.NO_ERROR, "")

    def stop(self, why: str = STOPPING) -> None:
        """End all calls now and close the connection."""
        for stream in list(self.streams.values()):
            stream.fail(_CODE_UNAVAILABLE, why)
        self._close(ErrorCode.NO_ERROR, why)
        self._loop.call_later(CLOSE_TIMEOUT_S, self.abort)

    def abort(self) -> None:
        """Close the connection without a GOAWAY frame."""
        self._closing = True
        if self._transport is not None:
            self._transport.abort()

    # -- reading

    def _read(self, data: bytes) -> None:
        at, end = 0, len(data)
        if not self.preface_seen:
            if not PREFACE.startswith(data[: len(PREFACE)]):
                raise H2Error(ErrorCode.PROTOCOL_ERROR, "no HTTP/2 preface")
            if end < len(PREFACE):
                self._rest = data
                return
            self.preface_seen = True
            at = len(PREFACE)
        unpack = FRAME_HEAD.unpack_from
        while end - at >= HEAD_BYTES:
            word, flags, stream_id = unpack(data, at)
            length = word >> 8
            if length > FRAME_BYTES_DEFAULT:
                raise H2Error(ErrorCode.FRAME_SIZE_ERROR, f"frame of {length} bytes")
            after = at + HEAD_BYTES + length
            if after > end:
                break
            payload = data[at + HEAD_BYTES : after]
            at = after
            try:
                self._on_frame(word & 0xFF, flags, stream_id & STREAM_ID_MAX, payload)
            except H2Error as error:
                if not error.stream_id:
                    raise
                self._reset(error)
            if self._closing:
                return
            self._turn_us += _FRAME_US
            if self._turn_us >= _TURN_US and at < end and self._paced is not None:
                self._server.received_bytes -= end - at
                self._paced.put_back(data[at:])
                at = end
        self._rest = data[at:] if at else data

    def _on_frame(self, kind: int, flags: int, stream_id: int, payload: bytes) -> None:
        if self._block_stream_id and (kind != FrameKind.CONTINUATION or stream_id != self._block_stream_id):
            raise H2Error(ErrorCode.PROTOCOL_ERROR, "a header block was interrupted")
        if kind == 0x0:
            self._on_data(stream_id, flags, payload)
        elif kind == 0x1:
            self._on_headers(stream_id, flags, payload)
        elif not self.settings_seen and kind != FrameKind.SETTINGS:
            raise H2Error(ErrorCode.PROTOCOL_ERROR, "the first frame must be SETTINGS")
        elif kind == FrameKind.WINDOW_UPDATE:
            self._on_window_update(stream_id, payload)
        elif kind == FrameKind.PING:
            self._on_ping(stream_id, flags, payload)
        elif kind == FrameKind.RST_STREAM:
            self._on_reset(stream_id, payload)
        elif kind == FrameKind.SETTINGS:
            self._on_settings(stream_id, flags, payload)
        elif kind == FrameKind.CONTINUATION:
            self._on_continuation(flags, payload)
        elif kind == FrameKind.GOAWAY:
            if stream_id or len(payload) < 8:
                raise H2Error(ErrorCode.PROTOCOL_ERROR, "malformed GOAWAY")
            # The client opens no further streams. Open streams continue normally.
        elif kind == FrameKind.PUSH_PROMISE:
            raise H2Error(ErrorCode.PROTOCOL_ERROR, "a client cannot push")
        elif kind == FrameKind.PRIORITY:
            if not stream_id:
                raise H2Error(ErrorCode.PROTOCOL_ERROR, "PRIORITY on stream 0")
            if len(payload) != 5:
                raise H2Error(ErrorCode.FRAME_SIZE_ERROR, "PRIORITY", stream_id)
            _check_priority(stream_id, payload)
            self._count_useless()
        else:
            self._count_useless()  # unknown frame types must be ignored (section 5.5)

    def _on_data(self, stream_id: int, flags: int, payload: bytes) -> None:
        length = len(payload)
        self._recv_window -= length
        if self._recv_window < 0:
            raise H2Error(ErrorCode.FLOW_CONTROL_ERROR, "more data than the connection's window")
        if self._recv_window < _CONNECTION_WINDOW // 2:
            self.write(frames.window_update(0, _CONNECTION_WINDOW - self._recv_window))
            self._recv_window = _CONNECTION_WINDOW
        stream = self.streams.get(stream_id)
        if stream is None:
            self._check_not_idle(stream_id, "DATA")
            if not self._may_be_under_way(stream_id):
                raise H2Error(ErrorCode.STREAM_CLOSED, "DATA on a closed stream", stream_id)
            if not length:
                self._count_useless()
            return
        if stream.ended:
            raise H2Error(ErrorCode.STREAM_CLOSED, "DATA after the end of the stream", stream_id)
        stream.recv_window -= length
        if stream.recv_window < 0:
            raise H2Error(ErrorCode.FLOW_CONTROL_ERROR, "more data than the stream's window", stream_id)
        if flags & PADDED:
            payload = frames.unpadded(payload, flags & PADDED)
        if payload:
            stream.receive(payload)
        elif not flags & END_STREAM:
            self._count_useless()
        if flags & END_STREAM:
            self._on_end(stream)
        elif not stream.closed:
            stream.replenish()
            if self.held > HELD_BYTES_MAX:
                stream.fail(_CODE_EXHAUSTED, "grpc: too many unread bytes on this connection")

    def _on_end(self, stream: Stream) -> None:
        if stream.closed:
            return
        whole = stream.end()
        if stream.method.request_streaming:
            if not whole:
                stream.fail(_CODE_INTERNAL, "grpc: the request stream ended inside a message")
        elif not whole or len(stream.messages) != 1:
            stream.fail(_CODE_INTERNAL, "grpc: want exactly one request message")
        else:
            stream.task = self._loop.create_task(serve(stream))

    def _on_headers(self, stream_id: int, flags: int, payload: bytes) -> None:
        if not self.settings_seen:
            raise H2Error(ErrorCode.PROTOCOL_ERROR, "the first frame must be SETTINGS")
        if not stream_id & 1:
            raise H2Error(ErrorCode.PROTOCOL_ERROR, f"HEADERS on stream {stream_id}")
        if flags & (PADDED | PRIORITY_FLAG):
            whole, payload = payload, frames.unpadded(payload, flags)
            if flags & PRIORITY_FLAG:
                _check_priority(stream_id, whole[1:5] if flags & PADDED else whole)
        if flags & END_HEADERS:
            self._on_block(stream_id, flags, payload)
        else:
            self._block_stream_id, self._block_flags, self._block = stream_id, flags, [payload]

    def _on_continuation(self, flags: int, payload: bytes) -> None:
        if not self._block_stream_id:
            raise H2Error(ErrorCode.PROTOCOL_ERROR, "CONTINUATION without HEADERS")
        self._block.append(payload)
        if len(self._block) > _CONTINUATIONS_MAX or sum(map(len, self._block)) > BLOCK_BYTES_MAX:
            raise H2Error(ErrorCode.ENHANCE_YOUR_CALM, f"header block of more than {BLOCK_BYTES_MAX} bytes")
        if flags & END_HEADERS:
            stream_id, first_flags, block = self._block_stream_id, self._block_flags, b"".join(self._block)
            self._block_stream_id, self._block = 0, []
            self._on_block(stream_id, first_flags, block)

    def _on_block(self, stream_id: int, flags: int, block: bytes) -> None:
        reader, requests = self._headers, self._server.requests
        request = requests.get(block) if reader.stateless else None
        if request is None or stream_id <= self._last_stream_id:
            try:
                fields = reader.read(block)  # always decode the block, because it may change the HPACK table
            except OversizedError as error:
                self._last_stream_id = max(stream_id, self._last_stream_id)
                raise H2Error(error.code, error.text, stream_id) from error
            if stream_id <= self._last_stream_id:
                self._on_trailers(stream_id, flags)
                return
            self._last_stream_id = stream_id
            request = read_request(fields, stream_id)
            if reader.stateless:
                requests.note(block, request)
        else:
            self._last_stream_id = stream_id
        self._on_request(stream_id, request, bool(flags & END_STREAM))

    def _on_trailers(self, stream_id: int, flags: int) -> None:
        """Handle a second header block on a stream. HTTP allows this, but gRPC clients do not send any."""
        stream = self.streams.get(stream_id)
        if stream is None:
            if not self._may_be_under_way(stream_id):
                raise H2Error(ErrorCode.PROTOCOL_ERROR, f"HEADERS on stream {stream_id}, which is closed")
            self._count_useless()
            return
        if stream.ended:
            raise H2Error(ErrorCode.STREAM_CLOSED, "HEADERS after the end of the stream", stream_id)
        if not flags & END_STREAM:
            raise H2Error(ErrorCode.PROTOCOL_ERROR, "trailers that do not end the stream", stream_id)
        self._on_end(stream)

    def _on_request(self, stream_id: int, request: RequestHeaders, ended: bool) -> None:
        server = self._server
        self._turn_us += _CALL_US
        if len(self.streams) + len(self._leaving) >= server.options.concurrent_streams_max:
            raise H2Error(ErrorCode.REFUSED_STREAM, "too many calls at once", stream_id)
        refusal = b""
        method = None
        if request.http_status:
            if request.fields and server.http1 is not None:
                self._begin_http(stream_id, request, ended, server.http1())
                return
            refusal = http_error(request.http_status)
        elif request.encoding and request.encoding != GZIP:
            text = f'grpc: Decompressor is not installed for grpc-encoding "{request.encoding}"'
            refusal = trailers_only(_CODE_UNIMPLEMENTED, text, (("grpc-accept-encoding", f"identity,{GZIP}"),))
        elif self.queued > _QUEUED_BYTES_MAX:
            refusal = trailers_only(_CODE_EXHAUSTED, "grpc: this connection does not read its responses")
        else:
            method = server.methods.get(request.method) or server.find_method(request.method)
            if method is None:
                refusal = trailers_only(_CODE_UNIMPLEMENTED, f"unknown method {request.method[:256]}")
            elif self.share is not None and not self.share.begin_call():
                text = f"too many open calls on this server, {self.share.calls} of them by this caller"
                method, refusal = None, trailers_only(_CODE_UNAVAILABLE, text, PUSHBACK)
        if method is None:
            self._control(self.header_frames(stream_id, refusal, end_stream=True))
            if not ended:
                self._note_cut_short(stream_id)
                self._control(frames.reset(stream_id, ErrorCode.NO_ERROR))
            return
        stream = self.streams[stream_id] = Stream(self, stream_id, request, method, self.heard_at_s)
        stream.is_call = True
        if self._streams_max < server.options.concurrent_streams_max and not self.has_sent_http:
            self._announce_streams(server.options.concurrent_streams_max)
        if request.timeout_s is not None:
            stream.timer = self._loop.call_later(request.timeout_s, stream.expire)
        if ended:
            self._on_end(stream)
            if not method.request_streaming:
                return
        if method.request_streaming and not stream.closed:
            self._turn_us += _HTTP_US  # a stream needs about as long to start
            stream.task = self._loop.create_task(serve(stream))

    def _announce_streams(self, streams_max: int) -> None:
        self._streams_max = streams_max
        self.write(frames.settings({Setting.MAX_CONCURRENT_STREAMS: streams_max}))

    def _begin_http(self, stream_id: int, request: RequestHeaders, ended: bool, protocol: asyncio.BaseProtocol) -> None:
        """Start an HTTP request that is not gRPC, and attach the protocol that serves it."""
        self._turn_us += _HTTP_US
        self.has_sent_http = True
        if self._streams_max > _HTTP_STREAMS_MAX:
            self._announce_streams(_HTTP_STREAMS_MAX)
        if self.http_streams >= _HTTP_STREAMS_MAX:
            raise H2Error(ErrorCode.REFUSED_STREAM, "too many requests at once", stream_id)
        stream = HttpStream(self, stream_id, request, self._server.plain, self.heard_at_s)
        self.http_streams += 1
        self.streams[stream_id] = stream
        stream.open(protocol, ended)
        if ended:
            self._on_end(stream)

    def _on_window_update(self, stream_id: int, payload: bytes) -> None:
        if len(payload) != 4:
            raise H2Error(ErrorCode.FRAME_SIZE_ERROR, "WINDOW_UPDATE")
        more = _U32.unpack(payload)[0] & WINDOW_MAX
        if not stream_id:
            self.send_window += more
            if not more:
                raise H2Error(ErrorCode.PROTOCOL_ERROR, "WINDOW_UPDATE of 0")
            if self.send_window > WINDOW_MAX:
                raise H2Error(ErrorCode.FLOW_CONTROL_ERROR, "window overflow")
            self._pump()
            return
        stream = self.streams.get(stream_id)
        if stream is None:
            self._check_not_idle(stream_id, "WINDOW_UPDATE")
            return
        if not more:
            raise H2Error(ErrorCode.PROTOCOL_ERROR, "WINDOW_UPDATE of 0", stream_id)
        if stream.send_window + more > WINDOW_MAX:
            raise H2Error(ErrorCode.FLOW_CONTROL_ERROR, "window overflow", stream_id)
        stream.widen(more)

    def _on_ping(self, stream_id: int, flags: int, payload: bytes) -> None:
        if stream_id or len(payload) != 8:
            code = ErrorCode.PROTOCOL_ERROR if stream_id else ErrorCode.FRAME_SIZE_ERROR
            raise H2Error(code, "malformed PING")
        if flags & ACK:
            if payload == _DRAIN_PING and self._draining:
                self._drain_acked = True
                self._close_if_drained()
            return
        if not self._pings.take(self.heard_at_s):
            raise H2Error(ErrorCode.ENHANCE_YOUR_CALM, "too_many_pings")  # gRPC clients look for this text
        if payload == _BANDWIDTH_PING and not (self._owes_ack or self.queued or self.paused):
            # No data waits for a larger window, so the answer can wait for the next write or :meth:`check`. Otherwise
            # these pings would double the packets of a client with small calls.
            self._owes_ack = True
        else:
            self._control(frames.ping(payload, ack=True))

    def _on_reset(self, stream_id: int, payload: bytes) -> None:
        if len(payload) != 4:
            raise H2Error(ErrorCode.FRAME_SIZE_ERROR, "RST_STREAM")
        stream = self.streams.get(stream_id)
        if stream is None:
            self._check_not_idle(stream_id, "RST_STREAM")
            return
        rapid = self.heard_at_s - stream.opened_s < _RAPID_S
        stream.abandon()
        self._cut_short.pop(stream_id, None)
        if rapid and not self._resets.take(self.heard_at_s):
            raise H2Error(ErrorCode.ENHANCE_YOUR_CALM, "too many streams opened and reset")

    def _on_settings(self, stream_id: int, flags: int, payload: bytes) -> None:
        if stream_id:
            raise H2Error(ErrorCode.PROTOCOL_ERROR, "SETTINGS on a stream")
        if flags & ACK:
            if payload:
                raise H2Error(ErrorCode.FRAME_SIZE_ERROR, "SETTINGS ACK with a payload")
            if not self.settings_seen:
                raise H2Error(ErrorCode.PROTOCOL_ERROR, "the first frame must be SETTINGS")
            self._headers.table_is_zero()
            return
        if self.settings_seen:
            self._count_useless()
        self.settings_seen = True
        for key, value in frames.read_settings(payload):
            if key == Setting.INITIAL_WINDOW_SIZE:
                more, self.initial_send_window = value - self.initial_send_window, value
                for stream in list(self.streams.values()):
                    if stream.send_window + more > WINDOW_MAX:
                        raise H2Error(ErrorCode.FLOW_CONTROL_ERROR, "window overflow by SETTINGS")
                    stream.send_window += more
            elif key == Setting.HEADER_TABLE_SIZE and value < _HEADER_TABLE_BYTES_DEFAULT:
                self.owes_table_size = True
            elif key == Setting.MAX_FRAME_SIZE:
                self.peer_frame_bytes_max = min(value, _PUMP_BYTES)
        # gRPC's clients accept data for a larger window only after this acknowledgement.
        self._control(frames.frame(FrameKind.SETTINGS, ACK, 0))
        for stream in list(self.streams.values()):
            stream.widen(0)

    def _check_not_idle(self, stream_id: int, what: str) -> None:
        if stream_id > self._last_stream_id or not stream_id & 1:
            raise H2Error(ErrorCode.PROTOCOL_ERROR, f"{what} on stream {stream_id}, which was never opened")

    def _count_useless(self) -> None:
        if not self._useless.take(self.heard_at_s):
            raise H2Error(ErrorCode.ENHANCE_YOUR_CALM, "too many frames without effect")

    def _control(self, data: bytes) -> None:
        """Send an answer to a control frame. If the peer does not read these answers, the connection ends."""
        if self.paused:
            self._unread_control += 1
            if self._unread_control > _UNREAD_CONTROL_MAX:
                raise H2Error(ErrorCode.ENHANCE_YOUR_CALM, "the client does not read the responses")
        self.write(data)

    # -- closing

    def _reset(self, error: H2Error) -> None:
        stream = self.streams.get(error.stream_id)
        _log.debug("event=stream_reset peer=%s code=%s reason=%r", self.peer, error.code.name, error.text)
        if stream is not None:
            stream.abandon()
        self._note_cut_short(error.stream_id)
        self._control(frames.reset(error.stream_id, error.code))
        if error.code != ErrorCode.REFUSED_STREAM:
            self._count_useless()

    def _break_off(self, error: H2Error) -> None:
        _log.info("event=connection_ended peer=%s code=%s reason=%r", self.peer, error.code.name, error.text)
        self._server.count_protocol_error(error.code.name)
        self._close(error.code, error.text)
        self._loop.call_later(CLOSE_TIMEOUT_S, self.abort)
        for stream in list(self.streams.values()):
            stream.abandon()

    def _close_if_drained(self) -> None:
        if self._drain_acked and not self.streams:
            self._close(ErrorCode.NO_ERROR, "")

    def _close(self, code: ErrorCode, text: str) -> None:
        """Send GOAWAY and close the connection afterwards."""
        if self._closing or self._transport is None:
            return
        self.write(frames.goaway(self._last_stream_id, code, text))
        self._closing = True
        self.flush()
        self._transport.close()


def _check_priority(stream_id: int, priority: bytes) -> None:
    if _U32.unpack_from(priority)[0] & STREAM_ID_MAX == stream_id:
        raise H2Error(ErrorCode.PROTOCOL_ERROR, f"stream {stream_id} depends on itself")


def _peer_name(address: Any) -> str:
    """Format the address of a peer as gRPC does."""
    if not isinstance(address, tuple):
        return "unix:"
    host, port = address[0], address[1]
    return f"ipv6:[{host}]:{port}" if ":" in host else f"ipv4:{host}:{port}"


#: Number of pings above the allowed rate that are tolerated, as in gRPC.
PING_STRIKES_MAX: Final = 2


class PingLimit:
    """Limit the rate of pings, as gRPC does. A ping less than ``min_s`` seconds after the previous one counts as a
    strike. Strikes are reset whenever the server sends headers or data."""

    __slots__ = ("_last_s", "_min_s", "_strikes")

    def __init__(self, min_s: float) -> None:
        self._min_s = min_s
        self._last_s = float("-inf")
        self._strikes = 0

    def we_sent(self) -> None:
        """Reset the strikes after sending headers or data, because clients use pings to measure bandwidth."""
        self._strikes = 0
        self._last_s = float("-inf")

    def take(self, now_s: float) -> bool:
        """Count a ping. Returns whether it is within the limit."""
        if now_s - self._last_s < self._min_s:
            self._strikes += 1
        else:
            self._last_s = now_s
        return self._strikes <= PING_STRIKES_MAX
