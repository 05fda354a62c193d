"""The JSON gateway: the etcd v3 API over HTTP, for clients without gRPC (etcd3gw, curl).

Paths, JSON and errors are those of etcd's own gateway (etcd documentation, "gRPC gateway"; grpc-gateway's runtime). A
request is ``POST /v3/...`` with a JSON body. Field names are those of the protocol, bytes are base64, and 64-bit
numbers are strings. A stream sends one line ``{"result": ...}`` for each message. An error is ``{"error", "message",
"code"}``. A stream also accepts a WebSocket, which carries one JSON document in each message.

The gateway calls the handlers of the gRPC services in this process, with the same interceptors as on the gRPC port:
metrics, errors, permissions.

In a cluster with TLS, the caller must use TLS and a client certificate, as on the gRPC port. The HTTP port also serves
metrics to any client, so the gateway checks each request itself.
"""

from __future__ import annotations

import asyncio
import json
import logging
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Mapping, Sequence
from contextlib import suppress
from typing import Any, Final

import grpc
from aiohttp import WSMsgType, web
from google.protobuf import descriptor_pool, json_format
from google.protobuf.descriptor import MethodDescriptor
from google.protobuf.message import Message
from google.protobuf.message_factory import GetMessageClass

from controlplane.base.errors import Code
from controlplane.base.limits import GRPC_RECV_BYTES_MAX
from controlplane.etcd.streams import together
from controlplane.pb.etcd import rpc_pb2, v3election_pb2, v3lock_pb2
from controlplane.transport.handlers import HandlerTable, LocalContext
from controlplane.transport.ports.http import json_response

_log = logging.getLogger("quarterdeck.gateway")

#: Largest body of a request: gRPC's limit in base64, which makes four bytes of three, and space for names and braces.
BODY_BYTES_MAX: Final = GRPC_RECV_BYTES_MAX * 4 // 3 + 64 * 1024
#: Most streams (watches, keep-alives, elections) that may be open through this gateway.
_STREAMS_MAX: Final = 1_000
#: Time limit for receiving the body of a request with a single message.
_BODY_S: Final = 60.0
#: Most messages of a request stream that wait for their handler.
_QUEUED_MAX: Final = 16

_FILES: Final = (rpc_pb2.DESCRIPTOR, v3lock_pb2.DESCRIPTOR, v3election_pb2.DESCRIPTOR)


def _service(package: str, name: str, prefix: str, methods: Mapping[str, str]) -> dict[str, str]:
    return {f"/v3/{prefix}/{path}": f"{package}.{name}/{method}" for path, method in methods.items()}


#: HTTP path -> "package.Service/Method".
ROUTES: Final[Mapping[str, str]] = {
    **_service(
        "etcdserverpb", "KV", "kv",
        {"range": "Range", "put": "Put", "deleterange": "DeleteRange", "txn": "Txn", "compaction": "Compact"},
    ),
    "/v3/watch": "etcdserverpb.Watch/Watch",
    **_service(
        "etcdserverpb", "Lease", "lease",
        {
            "grant": "LeaseGrant", "revoke": "LeaseRevoke", "keepalive": "LeaseKeepAlive",
            "timetolive": "LeaseTimeToLive", "leases": "LeaseLeases",
        },
    ),
    # These are the paths of etcd 3.3, which older clients still use.
    **_service(
        "etcdserverpb", "Lease", "kv/lease",
        {"revoke": "LeaseRevoke", "timetolive": "LeaseTimeToLive", "leases": "LeaseLeases"},
    ),
    **_service(
        "etcdserverpb", "Cluster", "cluster/member",
        {
            "add": "MemberAdd", "remove": "MemberRemove", "update": "MemberUpdate", "list": "MemberList",
            "promote": "MemberPromote",
        },
    ),
    **_service(
        "etcdserverpb", "Maintenance", "maintenance",
        {
            "alarm": "Alarm", "status": "Status", "defragment": "Defragment", "hash": "Hash", "hashkv": "HashKV",
            "snapshot": "Snapshot", "transfer-leadership": "MoveLeader",
        },
    ),
    **_service(
        "etcdserverpb", "Auth", "auth",
        {
            "enable": "AuthEnable", "disable": "AuthDisable", "status": "AuthStatus", "authenticate": "Authenticate",
            "user/add": "UserAdd", "user/get": "UserGet", "user/list": "UserList", "user/delete": "UserDelete",
            "user/changepw": "UserChangePassword", "user/grant": "UserGrantRole", "user/revoke": "UserRevokeRole",
            "role/add": "RoleAdd", "role/get": "RoleGet", "role/list": "RoleList", "role/delete": "RoleDelete",
            "role/grant": "RoleGrantPermission", "role/revoke": "RoleRevokePermission",
        },
    ),
    **_service("v3lockpb", "Lock", "lock", {"lock": "Lock", "unlock": "Unlock"}),
    **_service(
        "v3electionpb", "Election", "election",
        {
            "campaign": "Campaign", "proclaim": "Proclaim", "leader": "Leader", "observe": "Observe",
            "resign": "Resign",
        },
    ),
}  # fmt: skip

#: HTTP status of each gRPC code, as in grpc-gateway's HTTPStatusFromCode.
_HTTP_STATUS: Final = {
    Code.CANCELLED: 408,
    Code.UNKNOWN: 500,
    Code.INVALID_ARGUMENT: 400,
    Code.DEADLINE_EXCEEDED: 504,
    Code.NOT_FOUND: 404,
    Code.ALREADY_EXISTS: 409,
    Code.PERMISSION_DENIED: 403,
    Code.RESOURCE_EXHAUSTED: 429,
    Code.FAILED_PRECONDITION: 400,
    Code.ABORTED: 409,
    Code.OUT_OF_RANGE: 400,
    Code.UNIMPLEMENTED: 501,
    Code.INTERNAL: 500,
    Code.UNAVAILABLE: 503,
    Code.DATA_LOSS: 500,
    Code.UNAUTHENTICATED: 401,
}

#: Returns the caller's certificate in the form of ``auth_context()``. Raises PermissionError if the connection may not
#: use the gateway. The error's text is sent to the caller.
Authenticate = Callable[[web.BaseRequest], Mapping[str, Sequence[bytes]]]


class _BadJsonError(Exception):
    """The request is not a valid message. The text gives the reason."""


class Gateway:
    """Serves :data:`ROUTES` with the services in a handler table."""

    def __init__(self, table: HandlerTable, authenticate: Authenticate) -> None:
        self._table = table
        self._authenticate = authenticate
        self._streams = 0

    def routes(self) -> list[web.RouteDef]:
        """The routes for the HTTP server."""
        methods = {path: _method(method) for path, method in ROUTES.items() if _known(method)}
        return [
            web.route(verb, path, self._handler(method))
            for path, method in methods.items()
            for verb in (("POST", "GET") if method.server_streaming else ("POST",))
        ]

    def _handler(self, method: MethodDescriptor) -> Callable[[web.Request], Awaitable[web.StreamResponse]]:
        name = f"/{method.containing_service.full_name}/{method.name}"
        request_type: type[Message] = GetMessageClass(method.input_type)

        async def handle(request: web.Request) -> web.StreamResponse:
            if request.method != "POST" and "Upgrade" not in request.headers:
                return web.Response(status=405, headers={"Allow": "POST"}, text="use POST, or open a WebSocket\n")
            try:
                auth = self._authenticate(request)
            except PermissionError as error:
                return _failure(Code.UNAUTHENTICATED, str(error))
            context = LocalContext(_metadata(request), peer_name=f"http:{request.remote}", auth=auth)
            handler = await self._table.find(name, context.metadata)
            if handler is None:
                return _failure(Code.UNIMPLEMENTED, f"this gateway does not support {name}")
            if not method.server_streaming:
                return await _unary(handler, request, request_type, context)
            if self._streams >= _STREAMS_MAX:
                return _failure(Code.RESOURCE_EXHAUSTED, f"this gateway already has {_STREAMS_MAX} open streams")
            self._streams += 1
            try:
                serve = _stream if request.method == "POST" else _websocket
                return await serve(handler, request, request_type, context, many=method.client_streaming)
            finally:
                self._streams -= 1

        return handle


def _known(name: str) -> bool:
    service, _, method = name.partition("/")
    return any(method in f.services_by_name[s].methods_by_name for f in _FILES for s in f.services_by_name
               if f.services_by_name[s].full_name == service)  # fmt: skip


def _method(name: str) -> MethodDescriptor:
    service, _, method = name.partition("/")
    found: MethodDescriptor = descriptor_pool.Default().FindServiceByName(service).methods_by_name[method]
    return found


def _metadata(request: web.Request) -> tuple[tuple[str, str | bytes], ...]:
    """Convert HTTP headers to gRPC metadata: the token, under both names that etcd knows, the leader requirement, and
    the request id."""
    metadata: list[tuple[str, str | bytes]] = []
    token = request.headers.get("Authorization") or request.headers.get("Grpc-Metadata-token")
    if token is not None:
        metadata += [("token", token), ("authorization", token)]
    for header, key in (("Grpc-Metadata-hasleader", "hasleader"), ("Grpc-Metadata-qd-request-id", "qd-request-id")):
        if (value := request.headers.get(header)) is not None:
            metadata.append((key, value))
    return tuple(metadata)


# -- one request, one answer ------------------------------------------------------------------------------------------


async def _unary(
    handler: Any, request: web.Request, message_type: type[Message], context: LocalContext
) -> web.Response:
    body = await _read(request)
    try:
        message = _parse(body, message_type)
    except _BadJsonError as error:
        return _failure(Code.INVALID_ARGUMENT, str(error))
    try:
        answer = await handler.unary_unary(message, context)
    except grpc.aio.AbortError:
        return _failure(_code(context), context.message)
    return web.Response(body=_dump(answer).encode(), headers={"Content-Type": "application/json"})


async def _read(request: web.Request) -> bytes:
    """Read the whole body. A caller that does not send it in time gets an error."""
    try:
        async with asyncio.timeout(_BODY_S):
            return await request.read()
    except TimeoutError as error:
        raise web.HTTPRequestTimeout(text=f"the request body did not arrive within {_BODY_S:g} s\n") from error


def _parse(body: bytes | str, message_type: type[Message]) -> Message:
    """Parse a JSON message.

    Raises:
        _BadJsonError: the message is invalid. The text says what is wrong, and where.
    """
    try:
        return json_format.Parse(
            body if body.strip() else b"{}", message_type(), ignore_unknown_fields=True, max_recursion_depth=50
        )
    except (json_format.ParseError, UnicodeDecodeError, RecursionError) as error:
        raise _BadJsonError(str(error)) from error


def _dump(message: Message) -> str:
    return json.dumps(_plain(message), separators=(",", ":"))


def _plain(message: Message) -> Any:
    return json_format.MessageToDict(message, preserving_proto_field_name=True)


# -- streams ----------------------------------------------------------------------------------------------------------


async def _stream(
    handler: Any, request: web.Request, message_type: type[Message], context: LocalContext, *, many: bool
) -> web.StreamResponse:
    response = web.StreamResponse(headers={"Content-Type": "application/json"})

    async def write(message: Any) -> None:
        # The status line is sent with the first message, so that an earlier error can set its own status.
        if not response.prepared:
            await response.prepare(request)
        await response.write(json.dumps({"result": _plain(message)}, separators=(",", ":")).encode() + b"\n")

    context.writer = write
    try:
        if many:
            await _with_requests(handler.stream_stream, _documents(request.content), message_type, context)
        else:
            await handler.unary_stream(_parse(await _read(request), message_type), context)
    except _BadJsonError as error:
        return await _end(response, Code.INVALID_ARGUMENT, str(error))
    except grpc.aio.AbortError:
        return await _end(response, _code(context), context.message)
    except ConnectionError:
        _log.debug("event=stream_gone path=%s", request.path)
        return response
    if not response.prepared:
        await response.prepare(request)
    await response.write_eof()
    return response


async def _websocket(
    handler: Any, request: web.Request, message_type: type[Message], context: LocalContext, *, many: bool
) -> web.StreamResponse:
    socket = web.WebSocketResponse(compress=False, max_msg_size=BODY_BYTES_MAX)
    await socket.prepare(request)

    async def texts() -> AsyncIterator[str]:
        while (message := await socket.receive()).type in (WSMsgType.TEXT, WSMsgType.BINARY):
            yield message.data
        raise ConnectionResetError("the client has closed the WebSocket")

    async def call(messages: AsyncIterator[Message], context: LocalContext) -> None:
        await (
            handler.stream_stream(messages, context) if many else handler.unary_stream(await anext(messages), context)
        )
        await socket.close()

    context.writer = lambda message: socket.send_json({"result": _plain(message)})
    with suppress(ConnectionError):
        try:
            await _with_requests(call, texts(), message_type, context)
        except _BadJsonError as error:
            await socket.send_json(_stream_error(Code.INVALID_ARGUMENT, str(error)))
        except grpc.aio.AbortError:
            await socket.send_json(_stream_error(_code(context), context.message))
    return socket


async def _with_requests(
    call: Callable[[AsyncIterator[Message], LocalContext], Coroutine[Any, Any, None]],
    texts: AsyncIterator[str],
    message_type: type[Message],
    context: LocalContext,
) -> None:
    """Run a handler on the JSON messages of a client. An invalid message ends the call."""
    messages: asyncio.Queue[Message | None] = asyncio.Queue(_QUEUED_MAX)

    async def feed() -> None:
        async for text in texts:
            await messages.put(_parse(text, message_type))
        await messages.put(None)

    async def received() -> AsyncIterator[Message]:
        while (message := await messages.get()) is not None:
            yield message

    # As in etcd, the end of the body does not end a watch. The client must close the connection.
    await together(feed(), call(received(), context))


async def _documents(content: Any) -> AsyncIterator[str]:
    """The JSON documents in a body, one after the other, as they arrive.

    Raises:
        _BadJsonError: the body is not JSON, or a document exceeds the size limit.
    """
    decoder = json.JSONDecoder()
    buffer = ""
    while True:
        chunk = await content.readany()
        try:
            buffer += chunk.decode()
        except UnicodeDecodeError as error:
            raise _BadJsonError(f"the body is not UTF-8: {error}") from error
        while buffer := buffer.lstrip():
            try:
                _, end = decoder.raw_decode(buffer)
            except json.JSONDecodeError as error:
                if not chunk:
                    raise _BadJsonError(f"the body is not JSON: {error}") from error
                break
            yield buffer[:end]
            buffer = buffer[end:]
        if not chunk:
            return
        if len(buffer) > BODY_BYTES_MAX:
            raise _BadJsonError(f"the message exceeds {BODY_BYTES_MAX} bytes")


# -- errors -----------------------------------------------------------------------------------------------------------


def _code(context: LocalContext) -> Code:
    return Code(context.status.value[0])


def _failure(code: Code, message: str) -> web.Response:
    body = {"error": message, "message": message, "code": int(code)}
    return json_response(body, status=_HTTP_STATUS.get(code, 500))


async def _end(response: web.StreamResponse, code: Code, message: str) -> web.StreamResponse:
    """End a failed stream. If nothing was sent yet, the response gets the error's status. Otherwise, the error is sent
    as the last line."""
    if not response.prepared:
        return _failure(code, message)
    try:
        await response.write(json.dumps(_stream_error(code, message), separators=(",", ":")).encode() + b"\n")
        await response.write_eof()
    except ConnectionError:
        _log.debug("event=stream_gone code=%d", code)
    return response


def _stream_error(code: Code, message: str) -> dict[str, Any]:
    status = _HTTP_STATUS.get(code, 500)
    error = {"grpc_code": int(code), "http_code": status, "message": message, "http_status": _REASONS.get(status, "")}
    return {"error": error}


_REASONS: Final = {
    400: "Bad Request", 401: "Unauthorized", 403: "Forbidden", 404: "Not Found", 408: "Request Timeout",
    409: "Conflict", 429: "Too Many Requests", 500: "Internal Server Error",
    501: "Not Implemented", 503: "Service Unavailable", 504: "Gateway Timeout",
}  # fmt: skip
