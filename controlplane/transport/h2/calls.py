"""Run the handler of each call in its own task, with a context that behaves like that of grpc.aio."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any, Final, NoReturn

import grpc

from controlplane.transport.h2.headers import Metadata
from controlplane.transport.h2.stream import SEND_AHEAD_BYTES, Stream

_log = logging.getLogger("quarterdeck.grpc")

_CANCELLED: Final = 1
_UNKNOWN: Final = 2
_UNIMPLEMENTED: Final = 12
_INTERNAL: Final = 13


async def serve(stream: Stream) -> None:
    """Execute a call until its status is sent. A unary request must be complete before; a request stream starts after
    its headers."""
    method = stream.method
    handler: Any = method.resolved
    context: CallContext | None = None
    try:
        if handler is None:
            handler = await method.resolve(stream.request)
            if handler is None:
                stream.finish(_UNIMPLEMENTED, f"unknown method {stream.request.method[:256]}", ())
                return
        context = CallContext(stream, handler.request_deserializer, handler.response_serializer)
        if method.request_streaming:
            request: Any = RequestIterator(context)
        else:
            request = _parse(stream, handler)
            if request is None:
                return
        if handler.response_streaming:
            await _stream_out(handler, request, context)
            stream.finish(*context.status())
        else:
            response = (handler.stream_unary if handler.request_streaming else handler.unary_unary)(request, context)
            if hasattr(response, "__await__"):
                response = await response
            _respond(response, handler, context, stream)
    except asyncio.CancelledError:
        # This has no effect if the caller or the server already ended the call.
        stream.finish(_CANCELLED, "the call was cancelled", ())
        raise
    except grpc.aio.AbortError:
        stream.finish(*(context.status() if context is not None else (_UNKNOWN, "", ())))
    except Exception as error:  # noqa: BLE001 - a handler's bug ends its call, not the server
        _log.exception("event=rpc_failed method=%s", stream.request.method)
        stream.finish(_UNKNOWN, f"Unexpected {type(error).__name__}", ())
    finally:
        stream.task = None
        if context is not None:
            context.ended()


def _parse(stream: Stream, handler: Any) -> Any:
    message = stream.take()
    if handler.request_deserializer is None:
        return message
    try:
        return handler.request_deserializer(message)
    except Exception as error:  # noqa: BLE001 - any exception means that the caller sent invalid bytes
        stream.finish(_INTERNAL, f"grpc: error unmarshalling request: {type(error).__name__}", ())
        return None


def _respond(response: Any, handler: Any, context: CallContext, stream: Stream) -> None:
    if isinstance(response, list):
        stream.send_pieces(response)
        stream.finish(*context.status())
        return
    done = isinstance(response, bytes) or handler.response_serializer is None
    payload = response if done else handler.response_serializer(response)
    code, details, trailing = context.status()
    if code or details or trailing:
        stream.send(payload)
        stream.finish(code, details, trailing)
    else:
        stream.respond(payload)


async def _stream_out(handler: Any, request: Any, context: CallContext) -> None:
    responses = (handler.stream_stream if handler.request_streaming else handler.unary_stream)(request, context)
    if hasattr(responses, "__aiter__"):
        async for response in responses:
            await context.write(response)
    else:
        await responses


#: After this many bytes, a handler that never waits yields to other tasks.
_YIELD_BYTES = SEND_AHEAD_BYTES


class CallContext(grpc.aio.ServicerContext[Any, Any]):
    """The context of a call. It behaves as the documentation of grpc.aio says, but never compresses a response."""

    #: A unary handler may return a serialized response, as bytes or as a list of pieces. :meth:`write` takes such a
    #: list, too.
    takes_pieces = True

    def __init__(
        self,
        stream: Stream,
        deserialize: Callable[[bytes], Any] | None,
        serialize: Callable[[Any], bytes] | None,
    ) -> None:
        self._stream = stream
        self._deserialize = deserialize
        self._serialize = serialize
        self._code: Any = 0
        self._details = ""
        self._trailing: Metadata = ()
        self._callbacks: list[Callable[[Any], None]] | None = None
        self._unyielded = 0
        self._ended = False

    # -- messages

    async def read(self) -> Any:
        """Read the next request message. Returns ``grpc.aio.EOF`` at the end."""
        message = await self._stream.next_message()
        if message is None:
            return grpc.aio.EOF
        return message if self._deserialize is None else self._deserialize(message)

    async def write(self, message: Any) -> None:
        """Send one response message. This waits if the peer reads too slowly.

        Raises:
            asyncio.CancelledError: the call has ended.
        """
        stream = self._stream
        if stream.closed:
            raise asyncio.CancelledError
        if isinstance(message, list):
            stream.send_pieces(message)
            await stream.drained()
            return
        payload = message if self._serialize is None else self._serialize(message)
        stream.send(payload)
        if stream.queued > SEND_AHEAD_BYTES:
            self._unyielded = 0
            await stream.drained()
        else:
            self._unyielded += len(payload) + 256
            if self._unyielded > _YIELD_BYTES:
                self._unyielded = 0
                await asyncio.sleep(0)

    async def send_initial_metadata(self, initial_metadata: Any) -> None:
        self._stream.send_headers(tuple(initial_metadata))

    # -- status

    async def abort(self, code: grpc.StatusCode, details: str = "", trailing_metadata: Any = ()) -> NoReturn:
        """End the call with this status.

        Raises:
            grpc.aio.AbortError: always. The handler must not catch it.
        """
        if code is grpc.StatusCode.OK:
            code, details = grpc.StatusCode.UNKNOWN, "a handler aborted with OK"
        self._code, self._details = code, details
        if trailing_metadata:
            self._trailing = tuple(trailing_metadata)
        raise grpc.aio.AbortError("Locally aborted.")

    async def abort_with_status(self, status: Any) -> NoReturn:
        await self.abort(status.code, status.details, status.trailing_metadata or ())

    def set_trailing_metadata(self, trailing_metadata: Any) -> None:
        self._trailing = tuple(trailing_metadata)

    def trailing_metadata(self) -> Any:
        return self._trailing

    def set_code(self, code: Any) -> None:
        self._code = code

    def code(self) -> Any:
        return self._code

    def set_details(self, details: str) -> None:
        self._details = details

    def details(self) -> str:
        return self._details

    def status(self) -> tuple[int, str, Metadata]:
        """The status that the handler set: numeric code, details and trailing metadata."""
        code = self._code
        return (code.value[0] if isinstance(code, grpc.StatusCode) else int(code)), self._details, self._trailing

    # -- the caller

    def invocation_metadata(self) -> Any:
        return self._stream.request.metadata

    def time_remaining(self) -> Any:
        """Seconds until the caller's deadline, or None if there is no deadline."""
        timeout_s, timer = self._stream.request.timeout_s, self._stream.timer
        if timeout_s is None:
            return None
        return max(0.0, timer.when() - asyncio.get_running_loop().time()) if timer is not None else 0.0

    def peer(self) -> str:
        return self._stream.connection.peer

    def auth_context(self) -> Mapping[str, Sequence[bytes]]:  # type: ignore[override, unused-ignore]
        return self._stream.connection.auth_context()

    def peer_identity_key(self) -> str | None:
        auth = self.auth_context()
        return next((key for key in ("x509_subject_alternative_name", "x509_common_name") if key in auth), None)

    def peer_identities(self) -> Iterable[bytes] | None:
        key = self.peer_identity_key()
        return None if key is None else self.auth_context()[key]

    # -- life cycle

    def cancelled(self) -> bool:
        return self._stream.closed and not self._ended

    def done(self) -> bool:
        return self._ended or self._stream.closed

    def add_done_callback(self, callback: Callable[[Any], None]) -> None:
        if self._callbacks is None:
            self._callbacks = []
        self._callbacks.append(callback)

    def when_sent(self, callback: Callable[[], None], timeout_s: float) -> None:
        """Run ``callback`` when the response has left the queue of the stream or was dropped, but after ``timeout_s``
        at the latest. grpc.aio has no such method."""
        self._stream.when_closed(callback, timeout_s)

    def ended(self) -> None:
        """Run the callbacks, because the handler has returned or failed."""
        self._ended = True
        for callback in self._callbacks or ():
            callback(self)

    def set_compression(self, compression: Any) -> None:
        """Does nothing, because responses are never compressed."""

    def disable_next_message_compression(self) -> None:
        """Does nothing, because responses are never compressed."""


class RequestIterator:
    """An iterator over the request messages of a streaming call."""

    __slots__ = ("_context",)

    def __init__(self, context: CallContext) -> None:
        self._context = context

    def __aiter__(self) -> RequestIterator:
        return self

    async def __anext__(self) -> Any:
        message = await self._context.read()
        if message is grpc.aio.EOF:
            raise StopAsyncIteration
        return message
