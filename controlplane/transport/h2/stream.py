"""An HTTP/2 stream, which corresponds to one gRPC call: its received messages, its messages to send, and its state.

This module splits DATA frames into messages, and queues outgoing data until flow control allows it.

Invariants:

- A stream is in the table of its connection from its first HEADERS frame until both sides have finished or one side
  resets it.
- The data of a stream counts towards ``held`` (received) and ``queued`` (to be sent) of its connection, and is
  subtracted exactly once.
"""

from __future__ import annotations

import asyncio
import zlib
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from struct import Struct
from typing import Any, Final

from controlplane.base.event_loop.cancellation import shielded
from controlplane.transport.h2.frames import (
    END_HEADERS,
    END_STREAM,
    FRAME_BYTES_DEFAULT,
    FRAME_HEAD,
    WINDOW_DEFAULT,
    ErrorCode,
    FrameKind,
    headers,
    reset,
    window_update,
)
from controlplane.transport.h2.headers import (
    RESPONSE_BLOCK,
    STATUS_OK_BLOCK,
    Metadata,
    RequestHeaders,
    response_block,
    status_block,
    trailers_only,
)
from controlplane.transport.h2.shares import SMALL_MESSAGE_BYTES, Share
from controlplane.transport.handlers import HandlerTable

__all__ = [
    "GZIP",
    "HELD_BYTES_MAX",
    "PREFIX_BYTES",
    "PUSHBACK",
    "SEND_AHEAD_BYTES",
    "STREAM_WINDOW",
    "Method",
    "Stream",
    "StreamConnection",
]

#: Flow-control window of a stream. Requests up to the maximum size in etcd need no window update.
STREAM_WINDOW: Final = 512 * 1024
#: A handler must wait while more than this is queued for a slow peer.
SEND_AHEAD_BYTES: Final = 64 * 1024
#: Size of a message prefix: the compression flag and the length.
PREFIX_BYTES: Final = 5

#: Maximum number of received bytes that wait for the handlers of one connection. A call that exceeds it fails.
HELD_BYTES_MAX: Final = 64 * 1024 * 1024
#: The trailer of a call that was refused for lack of room. It asks the client to try again after a second.
PUSHBACK: Final = (("grpc-retry-pushback-ms", "1000"),)
#: A handler takes this many waiting messages of its stream before other tasks run.
_MESSAGES_AT_ONCE: Final = 32
#: The only compression of requests that is supported, as in etcd.
GZIP: Final = "gzip"
#: The HPACK instruction that sets the size of the dynamic table to 0. Our header blocks never use that table.
_NO_TABLE: Final = b"\x20"

_CODE_INTERNAL: Final = 13
_CODE_EXHAUSTED: Final = 8
_CODE_UNAVAILABLE: Final = 14
_PREFIX: Final = Struct(">BI")
#: The first part of a response in a single operation: a HEADERS frame, and the header and
#: message prefix of a DATA frame.
_HEAD: Final = Struct(f">IBI{len(RESPONSE_BLOCK)}sIBIBI")
_TAIL: Final = Struct(f">IBI{len(STATUS_OK_BLOCK)}s")
_HEADERS_WORD: Final = len(RESPONSE_BLOCK) << 8 | FrameKind.HEADERS
_TRAILERS_WORD: Final = len(STATUS_OK_BLOCK) << 8 | FrameKind.HEADERS
_TRAILERS_FLAGS: Final = END_HEADERS | END_STREAM


class Method:
    """A method of a service. ``resolved`` is the handler wrapped by the interceptors, if it is the same for all
    calls."""

    __slots__ = ("_cacheable", "_table", "request_streaming", "resolved")

    def __init__(self, table: HandlerTable, request_streaming: bool, cacheable: bool) -> None:
        self._table = table
        self._cacheable = cacheable
        self.request_streaming = request_streaming
        self.resolved: Any = None

    async def resolve(self, request: RequestHeaders) -> Any:
        """Find the handler and let the interceptors wrap it."""
        handler = await self._table.find(request.method, request.metadata)
        if self._cacheable:
            self.resolved = handler
        return handler


class StreamConnection:
    """A connection as its streams use it. ``connection.Connection`` implements the methods."""

    def __init__(self, recv_bytes_max: int) -> None:
        self.peer = ""
        self.recv_bytes_max = recv_bytes_max
        #: The caller's share of the server, while the connection is open.
        self.share: Share | None = None
        self.initial_send_window = WINDOW_DEFAULT
        self.send_window = WINDOW_DEFAULT
        self.peer_frame_bytes_max = FRAME_BYTES_DEFAULT
        #: Received bytes that handlers have not taken yet, and response bytes that wait for flow control.
        self.held = self.queued = 0
        #: Whether the buffer of the transport is full.
        self.paused = False
        #: Whether headers or data were written since the last flush.
        self.spoke = False
        #: Number of streams that are not gRPC calls.
        self.http_streams = 0
        #: Whether the peer has made its header table smaller. The next header block must confirm that (RFC 9113,
        #: section 4.3.1).
        self.owes_table_size = False

    def header_frames(self, stream_id: int, block: bytes, *, end_stream: bool) -> bytes:
        """Return the frames of a header block. The caller must write them at once."""
        if self.owes_table_size:
            self.owes_table_size, block = False, _NO_TABLE + block
        return headers(stream_id, block, end_stream=end_stream, frame_bytes_max=self.peer_frame_bytes_max)

    def write(self, data: bytes | memoryview) -> None:
        """Send data at the end of this iteration of the event loop."""
        raise NotImplementedError

    def want_pump(self, stream: Stream) -> None:
        """Register that ``stream`` has data to send and that its own window allows it."""
        raise NotImplementedError

    def forget(self, stream: Stream) -> None:
        """Remove a stream that has ended."""
        raise NotImplementedError

    def cancel_handler(self, task: asyncio.Task[None]) -> None:
        """Cancel the handler of a call that has ended, and keep track of the task until it finishes."""
        raise NotImplementedError

    def drain(self, why: str = "") -> None:
        """Ask the peer to use another connection for its next requests."""
        raise NotImplementedError

    def extra_info(self, name: str, default: Any) -> Any:
        """Extra information from the transport, such as the address of the peer."""
        raise NotImplementedError

    def auth_context(self) -> Mapping[str, Sequence[bytes]]:
        """The certificate of the peer in the same form as in grpcio, or an empty mapping without TLS."""
        raise NotImplementedError


class Stream:
    __slots__ = (
        "_on_close",
        "_partial",
        "_queue",
        "_reader",
        "_reserved",
        "_taken",
        "_trailers",
        "_writer",
        "closed",
        "connection",
        "ended",
        "headers_sent",
        "held",
        "id",
        "is_call",
        "messages",
        "method",
        "opened_s",
        "queued",
        "recv_window",
        "request",
        "send_window",
        "task",
        "timer",
    )

    def __init__(
        self, connection: StreamConnection, stream_id: int, request: RequestHeaders, method: Method, now_s: float
    ) -> None:
        self.connection = connection
        self.id = stream_id
        self.request = request
        self.method = method
        self.opened_s = now_s
        self.send_window = connection.initial_send_window
        self.recv_window = STREAM_WINDOW
        self.messages: deque[bytes] = deque()
        #: Whether the peer has finished sending.
        self.ended = False
        #: Whether the stream has ended in both directions.
        self.closed = False
        self.headers_sent = False
        self.held = 0
        self.queued = 0
        self.task: asyncio.Task[None] | None = None
        self.timer: asyncio.TimerHandle | None = None
        #: Whether the stream counts as a gRPC call in the share of its caller.
        self.is_call = False
        #: The bytes that the arriving message has reserved in that share.
        self._reserved = 0
        self._taken = 0
        self._partial: bytearray | None = None
        self._queue: deque[memoryview] | None = None
        self._trailers: bytes | None = None
        self._reader: asyncio.Future[None] | None = None
        self._writer: asyncio.Future[None] | None = None
        self._on_close: Callable[[], None] | None = None

    # -- receiving

    def receive(self, data: bytes) -> None:
        """Receive a part of the request. A message that exceeds a limit ends the call with an error status."""
        partial, end = self._partial, len(data)
        if partial is None and end >= PREFIX_BYTES:
            flag, length = _PREFIX.unpack_from(data)
            if length == end - PREFIX_BYTES and not flag and length <= self.connection.recv_bytes_max:
                self._hold(end)
                self._deliver(data[PREFIX_BYTES:])
                return
        if partial is None:
            partial = self._partial = bytearray()
        partial += data
        self._hold(end)
        while len(partial) >= PREFIX_BYTES:
            flag, length = _PREFIX.unpack_from(partial)
            limit = self.connection.recv_bytes_max
            if flag and (flag != 1 or self.request.encoding != GZIP):
                self.fail(_CODE_INTERNAL, "grpc: compressed flag set with identity or empty encoding")
            elif length > limit:
                self.fail(_CODE_EXHAUSTED, f"grpc: received message larger than max ({length} vs. {limit})")
            if self.closed:
                return
            if len(partial) < PREFIX_BYTES + length:
                if length > SMALL_MESSAGE_BYTES and not self._reserved:
                    self._reserve(length)
                return
            self._end_reservation()
            message = bytes(partial[PREFIX_BYTES : PREFIX_BYTES + length])
            del partial[: PREFIX_BYTES + length]
            if flag:
                self._deliver_unpacked(message)
            else:
                self._deliver(message)
        if not partial:
            self._partial = None

    def _reserve(self, size: int) -> None:
        """Reserve memory for a large message, or refuse the call with the status that flow control would choose."""
        share = self.connection.share
        if share is None:
            return
        if share.reserve(size):
            self._reserved = size
            return
        request = self.request
        has_id = any(pair[0] == "qd-request-id" for pair in request.metadata)
        self._drop_queue()
        self._trailers = None
        if request.method.startswith("/etcdserverpb.KV/") and not has_id:
            self.finish(_CODE_EXHAUSTED, "etcdserver: too many requests", PUSHBACK)
        else:
            self.finish(_CODE_UNAVAILABLE, "too many large messages are arriving; try again later", PUSHBACK)
        self._cancel_task()

    def _end_reservation(self) -> None:
        if self._reserved and self.connection.share is not None:
            self.connection.share.release(self._reserved)
            self._reserved = 0

    def _deliver_unpacked(self, packed: bytes) -> None:
        """Deliver a message in gzip. The limit for messages applies to its unpacked size too."""
        limit = self.connection.recv_bytes_max
        if self.connection.held > HELD_BYTES_MAX:  # one read from the socket can unpack to hundreds of megabytes
            self.fail(_CODE_EXHAUSTED, "grpc: too many unread bytes on this connection")
            return
        unpacker = zlib.decompressobj(16 + zlib.MAX_WBITS)
        try:
            message = unpacker.decompress(packed, limit + 1)
        except zlib.error as error:
            self.fail(_CODE_INTERNAL, f"grpc: failed to decompress the received message: {error}")
            return
        if len(message) > limit:
            self.fail(_CODE_EXHAUSTED, f"grpc: received message after decompression larger than max {limit}")
        elif not unpacker.eof or unpacker.unused_data:
            self.fail(_CODE_INTERNAL, "grpc: failed to decompress the received message: it is not one gzip member")
        else:
            self._hold(len(message) - len(packed))
            self._deliver(message)

    def end(self) -> bool:
        """Handle the end of the request. Returns False if the last message is incomplete."""
        self.ended = True
        self._wake_reader()
        return self._partial is None

    def take(self) -> bytes:
        """Remove and return the oldest received message."""
        message = self.messages.popleft()
        self._give_back(len(message) + PREFIX_BYTES)
        self.replenish()
        return message

    async def next_message(self) -> bytes | None:
        """Wait for the next message. Returns None at the end. As in gRPC, only one task may wait at a time."""
        self._taken += 1
        if self._taken % _MESSAGES_AT_ONCE == 0 and self.messages:
            await asyncio.sleep(0)
        while not self.messages:
            if self.ended or self.closed:
                return None
            self._reader = asyncio.get_running_loop().create_future()
            await self._reader
        return self.take()

    def replenish(self) -> None:
        """Extend the flow-control window, unless the handler still has many messages to process."""
        if self.ended or self.closed or self.recv_window > STREAM_WINDOW // 2:
            return
        waiting = self.held - len(self._partial or b"")
        if waiting <= STREAM_WINDOW // 2:
            self.connection.write(window_update(self.id, STREAM_WINDOW - self.recv_window))
            self.recv_window = STREAM_WINDOW

    def _deliver(self, message: bytes) -> None:
        self.messages.append(message)
        self._wake_reader()

    def _wake_reader(self) -> None:
        reader, self._reader = self._reader, None
        if reader is not None and not reader.done():
            reader.set_result(None)

    def _hold(self, size: int) -> None:
        self.held += size
        self.connection.held += size

    def _give_back(self, size: int) -> None:
        self.held -= size
        self.connection.held -= size

    # -- sending

    def respond(self, payload: bytes) -> None:
        """Send the only response and the status OK. If flow control allows it, this is a single write."""
        connection = self.connection
        size = len(payload) + PREFIX_BYTES
        if (
            self.headers_sent
            or self.closed
            or connection.paused
            or connection.owes_table_size
            or size > self.send_window
            or size > connection.send_window
            or size > connection.peer_frame_bytes_max
        ):
            self.send(payload)
            self.finish(0, "", ())
            return
        stream_id = self.id
        self.headers_sent = True
        connection.send_window -= size
        connection.write(
            _HEAD.pack(
                _HEADERS_WORD, END_HEADERS, stream_id, RESPONSE_BLOCK, size << 8, 0, stream_id, 0, size - PREFIX_BYTES
            )
            + payload
            + _TAIL.pack(_TRAILERS_WORD, _TRAILERS_FLAGS, stream_id, STATUS_OK_BLOCK)
        )
        connection.spoke = True
        self._done()

    def send_headers(self, metadata: Metadata = ()) -> None:
        """Send the response headers. Only the first call has an effect."""
        if self.headers_sent or self.closed:
            return
        self.headers_sent = True
        connection = self.connection
        block = response_block(metadata)
        connection.write(connection.header_frames(self.id, block, end_stream=False))
        connection.spoke = True

    def send(self, payload: bytes) -> None:
        """Send a message. Data that flow control does not allow yet is queued."""
        if self.closed:
            return
        self.send_headers()
        connection = self.connection
        size = len(payload) + PREFIX_BYTES
        prefix = _PREFIX.pack(0, size - PREFIX_BYTES)
        if (
            not self.queued
            and not connection.paused
            and size <= self.send_window
            and size <= connection.send_window
            and size <= connection.peer_frame_bytes_max
        ):
            self.send_window -= size
            connection.send_window -= size
            connection.write(FRAME_HEAD.pack(size << 8, 0, self.id) + prefix)
            connection.write(payload)
            connection.spoke = True
            return
        if self._queue is None:
            self._queue = deque()
        self._queue.append(memoryview(prefix + payload if size <= 1024 else prefix))
        if size > 1024:
            self._queue.append(memoryview(payload))
        self.queued += size
        connection.queued += size
        self._want_pump()

    def send_pieces(self, pieces: Sequence[bytes]) -> None:
        """Send a message that consists of several pieces, without joining them."""
        if self.closed:
            return
        self.send_headers()
        size = sum(map(len, pieces))
        if self._queue is None:
            self._queue = deque()
        self._queue.extend(memoryview(piece) for piece in (_PREFIX.pack(0, size), *pieces) if piece)
        self.queued += size + PREFIX_BYTES
        self.connection.queued += size + PREFIX_BYTES
        self._want_pump()

    def finish(self, code: int, details: str, metadata: Metadata) -> None:
        """End the call with a status, after all queued data."""
        if self.closed or self._trailers is not None:
            return
        if self.headers_sent:
            self._trailers = status_block(code, details, metadata)
        else:
            self._trailers = trailers_only(code, details, metadata)
            self.headers_sent = True
        if not self.queued:
            self._send_trailers()

    def fail(self, code: int, details: str) -> None:
        """End the call at once because of an error in the transport. Queued data is dropped and the handler is
        cancelled."""
        if self.closed:
            return
        self._drop_queue()
        self._trailers = None
        self.finish(code, details, ())
        self._cancel_task()

    async def drained(self) -> None:
        """Wait until most of the queued data has been sent.

        Raises:
            asyncio.CancelledError: the call has ended.
        """
        while self.queued > SEND_AHEAD_BYTES and not self.closed:
            if self._writer is None:
                self._writer = asyncio.get_running_loop().create_future()
            await shielded(self._writer)
        if self.closed:
            raise asyncio.CancelledError

    def pump(self, budget: int) -> bool:
        """Send queued data as far as flow control allows, up to ``budget`` bytes. Returns whether more could be sent at
        once."""
        connection, queue = self.connection, self._queue
        while queue:
            head = queue[0]
            size = min(len(head), self.send_window, connection.send_window, connection.peer_frame_bytes_max, budget)
            if size <= 0:
                break
            connection.write(FRAME_HEAD.pack(size << 8, 0, self.id))
            connection.write(head[:size])
            connection.spoke = True
            self.send_window -= size
            connection.send_window -= size
            self.queued -= size
            connection.queued -= size
            budget -= size
            if size == len(head):
                queue.popleft()
            else:
                queue[0] = head[size:]
        if self.queued <= SEND_AHEAD_BYTES:
            self._wake_writer()
        if not queue:
            if self._trailers is not None:
                self._send_trailers()
            return False
        return self.send_window > 0

    def widen(self, more: int) -> None:
        """Extend the send window by ``more`` bytes, and send the waiting data that the window allows."""
        self.send_window += more
        self._want_pump()

    def _want_pump(self) -> None:
        if self.queued and self.send_window > 0:
            self.connection.want_pump(self)

    def _send_trailers(self) -> None:
        block, connection = self._trailers, self.connection
        assert block is not None
        connection.write(connection.header_frames(self.id, block, end_stream=True))
        connection.spoke = True
        self._done()

    # -- end of the stream

    def _done(self) -> None:
        """Close the stream after everything has been sent."""
        if not self.ended:
            # Ask the peer to stop sending (RFC 9113, section 8.1).
            self.connection.write(reset(self.id, ErrorCode.NO_ERROR))
        self._close()

    def abandon(self) -> None:
        """Drop the stream without sending anything, because the peer reset it or the connection is closed. The handler
        is cancelled."""
        if not self.closed:
            self._close()
            self._cancel_task()

    def when_closed(self, callback: Callable[[], None], timeout_s: float) -> None:
        """Run ``callback`` once: when the stream has closed, or after ``timeout_s``. A stream has only one callback."""
        if self.closed:
            callback()
            return

        def run() -> None:
            self._on_close = None
            timer.cancel()
            callback()

        timer = asyncio.get_running_loop().call_later(timeout_s, run)
        self._on_close = run

    def expire(self) -> None:
        """End the call because its deadline has passed."""
        self.timer = None
        self.fail(4, "Deadline Exceeded")

    def _close(self) -> None:
        self.closed = True
        self._give_back(self.held)
        self._drop_queue()
        self.messages.clear()
        self._partial = None
        self._end_reservation()
        if self.timer is not None:
            self.timer.cancel()
            self.timer = None
        self._wake_reader()
        self._wake_writer()
        self.connection.forget(self)
        if self._on_close is not None:
            self._on_close()

    def _drop_queue(self) -> None:
        self.connection.queued -= self.queued
        self.queued = 0
        self._queue = None

    def _wake_writer(self) -> None:
        writer, self._writer = self._writer, None
        if writer is not None and not writer.done():
            writer.set_result(None)

    def _cancel_task(self) -> None:
        task, self.task = self.task, None
        if task is not None and not task.done():
            self.connection.cancel_handler(task)


assert STREAM_WINDOW > WINDOW_DEFAULT
