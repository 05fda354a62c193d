"""Find the handlers of gRPC methods without a server, and wrap each handler once.

:class:`HandlerTable` is for servers with another protocol than gRPC, such as the JSON gateway.
"""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Final

import grpc

type _Handler = "grpc.RpcMethodHandler[Any, Any]"


@dataclass(frozen=True, slots=True)
class _Details:
    """A grpc.HandlerCallDetails for interceptors and generic handlers."""

    method: str
    invocation_metadata: tuple[tuple[str, str | bytes], ...]


class HandlerTable:
    """A table of services. Like a server, it is filled with ``add_XServicer_to_server(servicer, table)``."""

    def __init__(self, interceptors: Sequence[grpc.aio.ServerInterceptor] = ()) -> None:
        """The first interceptor is the outermost one, as in a server."""
        self._generic: list[Any] = []
        self._interceptors = tuple(interceptors)

    def add_generic_rpc_handlers(self, handlers: Sequence[Any]) -> None:
        """Add handlers. Generated code calls this."""
        self._generic += handlers

    def add_registered_method_handlers(self, service_name: str, method_handlers: object) -> None:
        """Ignore these handlers, because generated code also passes them to :meth:`add_generic_rpc_handlers`."""

    async def find(self, method: str, metadata: Sequence[tuple[str, str | bytes]]) -> _Handler | None:
        """The handler of ``/package.Service/Method``, wrapped by the interceptors, or None if the method does not
        exist."""
        details = _Details(method, tuple(metadata))

        async def bottom(asked: Any) -> _Handler | None:
            for generic in self._generic:
                handler: _Handler | None = generic.service(asked)
                if handler is not None:
                    return handler
            return None

        step: Callable[[Any], Awaitable[_Handler | None]] = bottom
        for interceptor in reversed(self._interceptors):
            step = _behind(interceptor, step)
        return await step(details)


class FanOutRegistrar:
    """Add services to several servers at once, such as the gRPC server and a :class:`HandlerTable`."""

    def __init__(self, *servers: Any) -> None:
        self._servers = servers

    def add_generic_rpc_handlers(self, handlers: Sequence[Any]) -> None:
        """Add handlers. Generated code calls this."""
        for server in self._servers:
            server.add_generic_rpc_handlers(handlers)

    def add_registered_method_handlers(self, service_name: str, method_handlers: Any) -> None:
        """Add handlers. Generated code calls this."""
        for server in self._servers:
            server.add_registered_method_handlers(service_name, method_handlers)


def _behind(
    interceptor: grpc.aio.ServerInterceptor, rest: Callable[[Any], Awaitable[_Handler | None]]
) -> Callable[[Any], Awaitable[_Handler | None]]:
    async def step(details: Any) -> _Handler | None:
        return await interceptor.intercept_service(rest, details)

    return step


@dataclass(slots=True)
class LocalContext:
    """The context of a call that is made inside this process. It has those parts of ``grpc.aio.ServicerContext`` that
    our handlers use.

    Attributes:
        metadata: the metadata of the request.
        writer: receives each message of a response stream, and waits if the receiver is slow.
        peer_name: the name of the caller for logs.
        auth: the caller's certificate in the form of ``auth_context()``, or empty without one.
        remaining_s: seconds until the caller's deadline, or None.
    """

    metadata: tuple[tuple[str, str | bytes], ...]
    writer: Callable[[Any], Awaitable[None]] | None = None
    peer_name: str = "local"
    auth: Mapping[str, Sequence[bytes]] = field(default_factory=dict)
    remaining_s: float | None = None
    status: grpc.StatusCode = grpc.StatusCode.OK
    message: str = ""
    trailing: tuple[tuple[str, str | bytes], ...] = ()

    def invocation_metadata(self) -> tuple[tuple[str, str | bytes], ...]:
        return self.metadata

    def time_remaining(self) -> float | None:
        return self.remaining_s

    def peer(self) -> str:
        return self.peer_name

    def auth_context(self) -> Mapping[str, Sequence[bytes]]:
        return self.auth

    def code(self) -> grpc.StatusCode:
        return self.status

    def set_code(self, code: grpc.StatusCode) -> None:
        self.status = code

    def set_details(self, details: str) -> None:
        self.message = details

    def set_trailing_metadata(self, metadata: Sequence[tuple[str, str | bytes]]) -> None:
        self.trailing = tuple(metadata)

    async def send_initial_metadata(self, metadata: Sequence[tuple[str, str | bytes]]) -> None:
        """Does nothing, because callers in this process do not read it."""

    async def write(self, message: Any) -> None:
        if self.writer is None:
            raise TypeError("a unary call writes no stream")
        await self.writer(message)

    async def abort(
        self, code: grpc.StatusCode, details: str = "", trailing_metadata: Sequence[tuple[str, str | bytes]] = ()
    ) -> None:
        """End the call.

        Raises:
            grpc.aio.AbortError: always. The status is in :attr:`status` and :attr:`message`.
        """
        self.status, self.message, self.trailing = code, details, tuple(trailing_metadata)
        raise grpc.aio.AbortError(details)


_MAKE: Final[dict[tuple[bool, bool], Any]] = {
    (False, False): grpc.unary_unary_rpc_method_handler,
    (False, True): grpc.unary_stream_rpc_method_handler,
    (True, False): grpc.stream_unary_rpc_method_handler,
    (True, True): grpc.stream_stream_rpc_method_handler,
}
#: The names that gRPC metrics use.
_KINDS: Final = {
    (False, False): "unary",
    (False, True): "server_stream",
    (True, False): "client_stream",
    (True, True): "bidi_stream",
}


def kind_of(handler: grpc.RpcMethodHandler[Any, Any]) -> str:
    """The type of a method: ``unary``, ``client_stream``, ``server_stream`` or ``bidi_stream``."""
    return _KINDS[bool(handler.request_streaming), bool(handler.response_streaming)]


class WrappingInterceptor(grpc.aio.ServerInterceptor):
    """The base class for interceptors that wrap each handler once. Each server needs its own instance."""

    #: The result depends only on the method, so a server may cache it.
    per_method = True

    def __init__(self) -> None:
        self._wrapped: dict[str, tuple[object, grpc.RpcMethodHandler[Any, Any]]] = {}

    @abstractmethod
    def around(self, method: str, handler: grpc.RpcMethodHandler[Any, Any], inner: Any) -> Any:
        """Return a function to call instead of ``inner``, the function of the handler. It gets the same two arguments.
        If the method streams responses, the function must write them to its context (see :func:`respond`)."""

    async def intercept_service(
        self,
        continuation: Callable[[grpc.HandlerCallDetails], Awaitable[grpc.RpcMethodHandler[Any, Any] | None]],
        handler_call_details: grpc.HandlerCallDetails,
    ) -> grpc.RpcMethodHandler[Any, Any] | None:
        handler = await continuation(handler_call_details)
        if handler is None:  # unknown methods are not cached, because callers can send any name
            return None
        method = handler_call_details.method
        known = self._wrapped.get(method)
        if known is None or known[0] is not handler:
            known = self._wrapped[method] = (handler, self._wrap(method, handler))
        return known[1]

    def _wrap(self, method: str, handler: grpc.RpcMethodHandler[Any, Any]) -> grpc.RpcMethodHandler[Any, Any]:
        if handler.response_streaming:
            inner = handler.stream_stream if handler.request_streaming else handler.unary_stream
        else:
            inner = handler.stream_unary if handler.request_streaming else handler.unary_unary
        make = _MAKE[bool(handler.request_streaming), bool(handler.response_streaming)]
        wrapped: grpc.RpcMethodHandler[Any, Any] = make(
            self.around(method, handler, inner),
            request_deserializer=handler.request_deserializer,
            response_serializer=handler.response_serializer,
        )
        return wrapped


async def put_back(first: Any, rest: AsyncIterator[Any]) -> AsyncIterator[Any]:
    """Yield all messages of a stream whose first message has been read already. It is None if the stream is empty."""
    if first is not None:
        yield first
    async for message in rest:
        yield message


async def respond(inner: Any, request: Any, context: Any) -> None:
    """Call a handler that streams responses, and write them to the context, which waits for flow control. Both styles
    of gRPC handlers are supported."""
    result = inner(request, context)
    if hasattr(result, "__aiter__"):
        async for response in result:
            await context.write(response)
    else:
        await result
