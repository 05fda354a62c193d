"""Calls between two processes on one machine over a socket pair. A manager process calls the replica that started it.

gRPC is not used, because its overhead would exceed the cost of most calls, and controllers make hundreds of calls in a
second. A frame consists of a header (:data:`_HEADER`), the name of the method if it is a request, and a protobuf
message. Every call has an id, so answers may arrive in any order. The two processes may have slightly different
releases, so methods are identified by name.

Callers are trusted, because only a process that was given the other end of the socket pair can call.
"""

from __future__ import annotations

import asyncio
import logging
import struct
from collections import deque
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from typing import Final, cast

from controlplane.base.errors import Code, StatusError

__all__ = ["CallError", "Responder", "SocketCaller", "StreamMethod", "UnaryMethod"]

log = logging.getLogger("quarterdeck.socket-calls")

#: Number of bytes after the header, id of the call, kind of the frame, and length of the method name.
_HEADER: Final = struct.Struct("<IIBB")
_CALL, _OPEN, _CANCEL, _ANSWER, _ITEM, _END, _ERROR = range(7)
#: Maximum number of unread items of a stream. The stream of a slower reader ends, like the watch of a slow watcher.
_ITEMS_MAX: Final = 100_000
#: Unsent frames of this size are written without delay, so that the socket's flow control can stop a stream.
_UNSENT_BYTES_MAX: Final = 64 * 1024

UnaryMethod = Callable[[bytes], Awaitable[bytes]]
StreamMethod = Callable[[bytes], AbstractAsyncContextManager[AsyncIterator[bytes]]]
#: Converts an exception to the payload of an error frame.
EncodeError = Callable[[Exception], bytes]


class CallError(Exception):
    """The other process answered with an error. ``payload`` is the result of its ``encode_error``."""

    def __init__(self, payload: bytes) -> None:
        super().__init__(payload)
        self.payload = payload


class _Frames(asyncio.Protocol):
    """Split received data into frames. The frames that one iteration of the event loop sends are written together,
    because each write costs a system call and wakes the other process."""

    def __init__(self) -> None:
        self._transport: asyncio.Transport | None = None
        self._received = bytearray()
        self._unsent = bytearray()
        #: Set when the connection has ended.
        self.closed = asyncio.Event()

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)

    def connection_lost(self, _error: Exception | None) -> None:
        self._transport = None
        self.closed.set()

    def data_received(self, data: bytes) -> None:
        received = self._received
        received += data
        start, end = 0, len(received)
        while end - start >= _HEADER.size:
            size, call_id, kind, name_size = _HEADER.unpack_from(received, start)
            body = start + _HEADER.size
            if end - body < size:
                break
            name = received[body : body + name_size].decode()
            self._take(call_id, kind, name, bytes(received[body + name_size : body + size]))
            start = body + size
        if start:
            del received[:start]

    def _take(self, call_id: int, kind: int, name: str, payload: bytes) -> None:
        raise NotImplementedError

    def _send(self, call_id: int, kind: int, payload: bytes = b"", name: str = "") -> None:
        if self._transport is None:
            return
        if not self._unsent:
            asyncio.get_running_loop().call_soon(self._flush)
        method = name.encode()
        self._unsent += _HEADER.pack(len(method) + len(payload), call_id, kind, len(method)) + method
        self._unsent += payload
        if len(self._unsent) >= _UNSENT_BYTES_MAX:
            self._flush()

    def _flush(self) -> None:
        data, self._unsent = self._unsent, bytearray()
        if data and self._transport is not None and not self._transport.is_closing():
            self._transport.write(data)

    def close(self) -> None:
        self._flush()
        if self._transport is not None:
            self._transport.close()


class Responder(_Frames):
    """The side of the connection that answers calls.

    Args:
        unary: methods with a single answer.
        streams: methods with a stream of answers.
        encode_error: converts an exception to the payload of an error frame.
    """

    def __init__(
        self, unary: Mapping[str, UnaryMethod], streams: Mapping[str, StreamMethod], encode_error: EncodeError
    ) -> None:
        super().__init__()
        self._unary = unary
        self._streams = streams
        self._encode_error = encode_error
        self._tasks: dict[int, asyncio.Task[None]] = {}
        self._writable = asyncio.Event()
        self._writable.set()

    def pause_writing(self) -> None:
        self._writable.clear()

    def resume_writing(self) -> None:
        self._writable.set()

    def connection_lost(self, error: Exception | None) -> None:
        super().connection_lost(error)
        self._writable.set()
        for task in self._tasks.values():
            task.cancel()

    def _take(self, call_id: int, kind: int, name: str, payload: bytes) -> None:
        if kind == _CANCEL:
            if (task := self._tasks.get(call_id)) is not None:
                task.cancel()
            return
        work = self._answer(call_id, name, payload) if kind == _CALL else self._stream(call_id, name, payload)
        task = asyncio.get_running_loop().create_task(work, name=f"manager-{name}")
        self._tasks[call_id] = task
        task.add_done_callback(lambda _: self._tasks.pop(call_id, None))

    async def _answer(self, call_id: int, name: str, payload: bytes) -> None:
        try:
            method = self._unary.get(name)
            if method is None:
                raise StatusError(Code.UNIMPLEMENTED, f"this replica has no method {name}")
            self._send(call_id, _ANSWER, await method(payload))
        except asyncio.CancelledError:  # cancelled by the caller, who ignores the answer, or inside the replica
            text = f"{name} was cancelled in the replica"
            self._fail(call_id, name, StatusError(Code.UNAVAILABLE, text, unknown_outcome=True))
            raise
        except Exception as error:  # noqa: BLE001 - the caller gets it
            self._fail(call_id, name, error)

    async def _stream(self, call_id: int, name: str, payload: bytes) -> None:
        try:
            method = self._streams.get(name)
            if method is None:
                raise StatusError(Code.UNIMPLEMENTED, f"this replica has no stream {name}")
            async with method(payload) as items:
                async for item in items:
                    self._send(call_id, _ITEM, item)
                    if not self._writable.is_set():
                        await self._writable.wait()
            self._send(call_id, _END)
        except Exception as error:  # noqa: BLE001 - the caller gets it
            self._fail(call_id, name, error)

    def _fail(self, call_id: int, name: str, error: Exception) -> None:
        if not isinstance(error, StatusError):
            log.error("event=call_crashed method=%s", name, exc_info=error)
        self._send(call_id, _ERROR, self._encode_error(error))


class _Stream:
    """The received but unread items of a stream."""

    __slots__ = ("arrived", "ended", "items")

    def __init__(self) -> None:
        self.items: deque[bytes] = deque()
        self.arrived = asyncio.Event()
        self.ended: Exception | None = None


class SocketCaller(_Frames):
    """The side of the connection that makes calls. Calls raise :class:`CallError`, or ConnectionError if the connection
    has ended."""

    def __init__(self) -> None:
        super().__init__()
        self._next_id = 0
        self._calls: dict[int, asyncio.Future[bytes]] = {}
        self._streams: dict[int, _Stream] = {}

    async def call(self, method: str, payload: bytes) -> bytes:
        """Call a method with a single answer. Cancelling this call also cancels the work in the other process."""
        call_id = self._id()
        answer: asyncio.Future[bytes] = asyncio.get_running_loop().create_future()
        self._calls[call_id] = answer
        self._send(call_id, _CALL, payload, method)
        try:
            return await answer
        except asyncio.CancelledError:
            self._send(call_id, _CANCEL)
            raise
        finally:
            del self._calls[call_id]

    @asynccontextmanager
    async def stream(self, method: str, payload: bytes) -> AsyncIterator[AsyncIterator[bytes]]:
        """Call a method with a stream of answers. Leaving the context ends the stream."""
        call_id = self._id()
        stream = self._streams[call_id] = _Stream()
        self._send(call_id, _OPEN, payload, method)
        try:
            yield _items(stream)
        finally:
            del self._streams[call_id]
            if stream.ended is None:
                self._send(call_id, _CANCEL)

    def connection_lost(self, error: Exception | None) -> None:
        super().connection_lost(error)
        for answer in self._calls.values():
            if not answer.done():
                answer.set_exception(_lost())
        for stream in self._streams.values():
            _end(stream, _lost())

    def _id(self) -> int:
        if self._transport is None:
            raise _lost()
        self._next_id = (self._next_id + 1) % (1 << 32)
        return self._next_id

    def _take(self, call_id: int, kind: int, name: str, payload: bytes) -> None:
        if kind in (_ANSWER, _ERROR) and (answer := self._calls.get(call_id)) is not None:
            if answer.done():
                return  # cancelled
            if kind == _ANSWER:
                answer.set_result(payload)
            else:
                answer.set_exception(CallError(payload))
        elif (stream := self._streams.get(call_id)) is not None:
            if kind == _ITEM:
                stream.items.append(payload)
                stream.arrived.set()
                if len(stream.items) > _ITEMS_MAX:
                    _end(stream, ConnectionError(f"{_ITEMS_MAX} items of a stream have not been read"))
                    self._send(call_id, _CANCEL)
            elif kind == _END:
                _end(stream, StopAsyncIteration())
            else:
                _end(stream, CallError(payload))


def _lost() -> ConnectionError:
    return ConnectionError("the connection to the replica has ended")


def _end(stream: _Stream, why: Exception) -> None:
    if stream.ended is None:
        stream.ended = why
        stream.arrived.set()


async def _items(stream: _Stream) -> AsyncIterator[bytes]:
    while True:
        while stream.items:
            yield stream.items.popleft()
        if stream.ended is not None:
            if isinstance(stream.ended, StopAsyncIteration):
                return
            raise stream.ended
        stream.arrived.clear()
        await stream.arrived.wait()
