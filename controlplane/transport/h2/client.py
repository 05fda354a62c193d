"""A gRPC client connection on the event loop, for the calls of a replica to etcd.

grpcio needs several iterations of the event loop for each message of a stream, so a busy process falls behind a watch.
Here, a reader gets all messages that have arrived, and the requests of one iteration share one write to the socket.

Every failure is a StatusError. Its ``unknown_outcome`` is False only if the server certainly did not run the call.
"""

from __future__ import annotations

import asyncio
import ssl
from collections import deque
from collections.abc import Iterable
from typing import Final, cast
from urllib.parse import unquote

from controlplane.base.errors import Code, StatusError
from controlplane.base.limits import MIB
from controlplane.base.processes.options import split_address
from controlplane.transport.h2 import frames
from controlplane.transport.h2.frames import ErrorCode, FrameKind, H2Error, Setting
from controlplane.transport.h2.headers import BLOCK_BYTES_MAX, FieldMemory, HeaderReader, literal

__all__ = ["ClientCall", "ClientConnection"]

#: A call whose messages are not read buffers this much, in addition to one message.
_CALL_WINDOW: Final = 4 * MIB
_CONNECTION_WINDOW: Final = 64 * MIB
_CONNECT_S: Final = 3.0
#: The connection is closed if calls time out for this long, and nothing arrives meanwhile.
_SILENCE_S: Final = 2.0
_PREFIX_BYTES: Final = 5
_CODES: Final = {b"%d" % code: code for code in Code}


class ClientCall:
    """A gRPC call on one stream. Cancel it when its answers are no longer needed."""

    def __init__(self, connection: ClientConnection, stream_id: int, window: int) -> None:
        self.id = stream_id
        self.window = window
        self.timer: asyncio.TimerHandle | None = None
        self.has_ended = False
        #: Whether all requests are on their way. Otherwise, the end of the call must reset its stream.
        self.is_sent = False
        self._connection = connection
        self._partial = bytearray()
        self._messages: list[bytes] = []
        self._uncredited = 0
        self._error: StatusError | None = None
        self._news = asyncio.Event()

    def send(self, message: bytes, *, is_last: bool = False) -> None:
        self._connection.send_data(self, len(message).to_bytes(_PREFIX_BYTES, "big") + message, is_last)

    async def read(self) -> list[bytes]:
        """Wait for messages, and return all that have arrived. Return none if the call has ended without an error."""
        while not (self._messages or self.has_ended):
            self._news.clear()
            await self._news.wait()
        messages, self._messages = self._messages, []
        if not messages and self._error is not None:
            raise self._error
        self._credit()
        return messages

    def cancel(self) -> None:
        if not self.has_ended:
            self._connection.end(self, _lost("the call was cancelled", Code.CANCELLED), resets=True)

    def receive(self, data: bytes, frame_bytes: int) -> None:
        partial = self._partial
        partial += data
        while len(partial) >= (end := _PREFIX_BYTES + int.from_bytes(partial[1:_PREFIX_BYTES], "big")):
            self._messages.append(bytes(partial[_PREFIX_BYTES:end]))
            del partial[:end]
            self._news.set()
        self._uncredited += frame_bytes
        self._credit()

    def finish(self, error: StatusError | None) -> None:
        if error is None and self._partial:
            error = _lost(f"{self._connection.endpoint} has ended the call within a message")
        self.has_ended, self._error = True, error
        self._news.set()
        if self.timer is not None:
            self.timer.cancel()

    def _credit(self) -> None:
        if self._uncredited > _CALL_WINDOW // 4 and not self._messages and not self.has_ended:
            self._connection.write(frames.window_update(self.id, self._uncredited))
            self._uncredited = 0


class ClientConnection(asyncio.Protocol):
    """One HTTP/2 connection to ``host:port``. Call :meth:`connect` once. It never connects again."""

    def __init__(self, endpoint: str, tls: ssl.SSLContext | None) -> None:
        self.endpoint = endpoint
        #: Why no further call can begin, or an empty string.
        self.refusal = ""
        self._tls = tls
        self._loop = asyncio.get_running_loop()
        self._transport: asyncio.Transport | None = None
        self._greeted = asyncio.Event()
        self._calls: dict[int, ClientCall] = {}
        self._calls_max = frames.STREAM_ID_MAX
        self._next_id = 1
        self._window = self._call_window = frames.WINDOW_DEFAULT
        #: Requests that wait for the server's flow control.
        self._unsent: deque[tuple[ClientCall, memoryview, bool]] = deque()
        self._output: list[bytes] = []
        self._input = b""
        self._uncredited = 0
        self._headers = HeaderReader(FieldMemory())
        self._block, self._block_ends_call = b"", False
        self._silent_since_s: float | None = None

    async def connect(self) -> None:
        """Connect, and wait for the server's settings. With TLS 1.3, only they show that it accepts our certificate."""
        try:
            async with asyncio.timeout(_CONNECT_S):
                await self._loop.create_connection(lambda: self, *split_address(self.endpoint), ssl=self._tls)
                await self._greeted.wait()
        except (OSError, UnicodeError) as error:
            self.close(str(error) or "it does not answer")
        if self.refusal:
            raise StatusError(Code.UNAVAILABLE, f"cannot connect to {self.endpoint}: {self.refusal}")

    def request_headers(self, path: str, metadata: Iterable[tuple[str, str]]) -> bytes:
        """Encode the headers for :meth:`open`. They can be used for many calls."""
        fields = [
            (":method", "POST"), (":scheme", "https" if self._tls else "http"), (":path", path),
            (":authority", self.endpoint), ("content-type", "application/grpc"), ("te", "trailers"), *metadata,
        ]  # fmt: skip
        return b"".join(literal(name.encode(), value.encode()) for name, value in fields)

    def open(self, headers: bytes, timeout_s: float | None = None) -> ClientCall:
        if self._next_id > frames.STREAM_ID_MAX:
            self.close("its stream ids are used up")
        if self.refusal or len(self._calls) >= self._calls_max:
            why = self.refusal or f"it allows only {self._calls_max} calls at once"
            raise StatusError(Code.UNAVAILABLE, f"cannot call {self.endpoint}: {why}")
        call = self._calls[self._next_id] = ClientCall(self, self._next_id, self._call_window)
        self._next_id += 2
        if timeout_s is not None:
            call.timer = self._loop.call_later(timeout_s, self._time_out, call)
        self.write(frames.headers(call.id, headers, end_stream=False))
        return call

    def close(self, why: str = "it was closed") -> None:
        self.refusal = self.refusal or why
        self._greeted.set()
        transport, self._transport = self._transport, None
        for call in list(self._calls.values()):
            self.end(call, _lost(f"lost the connection to {self.endpoint}: {why}"))
        if transport is not None:
            transport.abort()

    # -- for calls

    def write(self, data: bytes) -> None:
        if not self._output:
            self._loop.call_soon(self._flush)
        self._output.append(data)

    def send_data(self, call: ClientCall, data: bytes, is_last: bool) -> None:
        self._unsent.append((call, memoryview(data), is_last))
        self._send_unsent()

    def end(self, call: ClientCall, error: StatusError | None, *, resets: bool = False) -> None:
        del self._calls[call.id]
        call.finish(error)
        if resets:
            self.write(frames.reset(call.id, ErrorCode.CANCEL))
        self._send_unsent()

    def _send_unsent(self) -> None:
        while self._unsent:
            call, data, is_last = self._unsent.popleft()
            while data and not call.has_ended:
                size = min(len(data), self._window, call.window, frames.FRAME_BYTES_DEFAULT)
                if size <= 0:
                    self._unsent.appendleft((call, data, is_last))
                    return
                self._window -= size
                call.window -= size
                call.is_sent = is_last and size == len(data)
                self.write(frames.frame(FrameKind.DATA, frames.END_STREAM * call.is_sent, call.id, bytes(data[:size])))
                data = data[size:]

    def _flush(self) -> None:
        output, self._output = self._output, []
        if self._transport is not None and not self._transport.is_closing():
            self._transport.write(b"".join(output))

    def _time_out(self, call: ClientCall) -> None:
        self.end(call, _lost(f"{self.endpoint} did not respond in time", Code.DEADLINE_EXCEEDED), resets=True)
        if self._silent_since_s is None:
            self._silent_since_s = self._loop.time()
            self.write(frames.ping(bytes(8), ack=False))
        elif self._loop.time() - self._silent_since_s > _SILENCE_S:
            self.close("it does not answer")

    # -- for the transport

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)
        ours = {Setting.HEADER_TABLE_SIZE: 0, Setting.ENABLE_PUSH: 0, Setting.INITIAL_WINDOW_SIZE: _CALL_WINDOW}
        self.write(frames.PREFACE + frames.settings(ours) + frames.window_update(0, _CONNECTION_WINDOW))

    def connection_lost(self, exc: Exception | None) -> None:
        hint = "" if self._greeted.is_set() else "; check whether it needs TLS or a client certificate"
        self.close(f"{str(exc or '') or 'the server has closed the connection'}{hint}")

    def data_received(self, data: bytes) -> None:
        self._silent_since_s = None
        data, at = self._input + data, 0
        try:
            while len(data) - at >= frames.HEAD_BYTES:
                head, flags, stream_id = frames.FRAME_HEAD.unpack_from(data, at)
                if head >> 8 > frames.FRAME_BYTES_DEFAULT:
                    raise H2Error(ErrorCode.FRAME_SIZE_ERROR, "it needs TLS, or is not a gRPC server")
                if (end := at + frames.HEAD_BYTES + (head >> 8)) > len(data):
                    break
                self._on_frame(head & 0xFF, flags, stream_id & frames.STREAM_ID_MAX, data[at + frames.HEAD_BYTES : end])
                at = end
        except H2Error as error:
            self.close(f"its answer is invalid: {error.text}")
        self._input = data[at:]

    def _on_frame(self, kind: int, flags: int, stream_id: int, payload: bytes) -> None:
        call = self._calls.get(stream_id)
        if kind == FrameKind.DATA:
            self._on_data(call, flags, payload)
        elif kind in (FrameKind.HEADERS, FrameKind.CONTINUATION):
            if kind == FrameKind.HEADERS:
                payload, self._block_ends_call = frames.unpadded(payload, flags), bool(flags & frames.END_STREAM)
            self._on_headers(call, flags, payload)
        elif kind == FrameKind.WINDOW_UPDATE:
            if call is not None:
                call.window += _number(payload)
            elif not stream_id:
                self._window += _number(payload)
            self._send_unsent()
        elif kind == FrameKind.PING and not flags & frames.ACK:
            self.write(frames.ping(payload, ack=True))
        elif kind == FrameKind.SETTINGS:
            self._on_settings(flags, payload)
        elif kind == FrameKind.RST_STREAM and call is not None:
            has_run = _number(payload) != ErrorCode.REFUSED_STREAM
            self.end(
                call, StatusError(Code.UNAVAILABLE, f"{self.endpoint} has reset the call", unknown_outcome=has_run)
            )
        elif kind == FrameKind.GOAWAY:
            self.refusal = "it is stopping"
            for unseen in [one for one in self._calls.values() if one.id > _number(payload)]:
                self.end(unseen, StatusError(Code.UNAVAILABLE, f"{self.endpoint} is stopping"))
            self._loop.call_later(_SILENCE_S, self.close, self.refusal)  # the server would wait for our watches

    def _on_data(self, call: ClientCall | None, flags: int, payload: bytes) -> None:
        self._uncredited += len(payload)
        if self._uncredited > _CONNECTION_WINDOW // 4:
            self.write(frames.window_update(0, self._uncredited))
            self._uncredited = 0
        if call is not None:
            call.receive(frames.unpadded(payload, flags & frames.PADDED), len(payload))
            if flags & frames.END_STREAM:
                self.end(call, _lost(f"{self.endpoint} has ended the call without a status"), resets=not call.is_sent)

    def _on_headers(self, call: ClientCall | None, flags: int, payload: bytes) -> None:
        self._block += payload
        if len(self._block) > BLOCK_BYTES_MAX:
            raise H2Error(ErrorCode.ENHANCE_YOUR_CALM, "its headers are too large")
        if not flags & frames.END_HEADERS:
            return
        fields, self._block = dict(self._headers.read(self._block)), b""
        if call is not None and (self._block_ends_call or fields.get(b":status") != b"200"):
            status, error = fields.get(b"grpc-status", b""), None
            if status != b"0":
                text = unquote(fields.get(b"grpc-message", b"")) or f"{self.endpoint} has refused the call"
                error = _lost(text, _CODES.get(status, Code.UNKNOWN))
            self.end(call, error, resets=not call.is_sent)

    def _on_settings(self, flags: int, payload: bytes) -> None:
        if flags & frames.ACK:
            self._headers.table_is_zero()
            return
        for key, value in frames.read_settings(payload):
            if key == Setting.MAX_CONCURRENT_STREAMS:
                self._calls_max = value
            elif key == Setting.INITIAL_WINDOW_SIZE:
                for call in self._calls.values():
                    call.window += value - self._call_window
                self._call_window = value
        self.write(frames.frame(FrameKind.SETTINGS, frames.ACK, 0))
        self._send_unsent()
        self._greeted.set()


def _number(payload: bytes) -> int:
    return int.from_bytes(payload[:4], "big") & frames.WINDOW_MAX


def _lost(text: str, code: Code = Code.UNAVAILABLE) -> StatusError:
    return StatusError(code, text, unknown_outcome=True)
