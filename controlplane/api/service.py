"""The gRPC service ``quarterdeck.v1.Resources``.

``client_requests`` authorizes each call, and ``message_calls`` translates its message to an operation.

Errors have ``google.rpc.Status`` details in three formats: Kubernetes' ``Status`` with reason and causes, ErrorInfo,
and BadRequest. So each kind of client finds a format that it supports.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial
from typing import Any, Final, cast

import grpc
from google.protobuf.message import Message
from google.rpc import error_details_pb2, status_pb2  # type: ignore[import-untyped]

from controlplane.api import metrics
from controlplane.api.access.gate import VERBS, attributes_of
from controlplane.api.access.pod_peers import reads_peers, reduced_event, reduced_list
from controlplane.api.client_requests import AnswerStream, ClientRequests
from controlplane.api.flow.calls import pushback
from controlplane.api.flow.control import OverloadedError
from controlplane.api.lifecycle import POD_PARTS
from controlplane.api.message_calls import watch_options
from controlplane.api.open_streams import OpenStreams
from controlplane.api.registry import Kind, kind_of_resource
from controlplane.api.request import Request, new_request_id
from controlplane.api.server import ApiServer
from controlplane.api.stored.changes import ObjectEvent
from controlplane.api.stored.listing import Page
from controlplane.api.stored.objects import Stored
from controlplane.base.clock import Clock, SystemClock
from controlplane.base.errors import Code, StatusError
from controlplane.base.limits import REQUEST_S_MAX
from controlplane.base.rand import Rand, SystemRand
from controlplane.kube.errors import ApiError, FieldCause
from controlplane.kube.users import Attributes
from controlplane.pb.k8s import meta_v1_pb2
from controlplane.pb.quarterdeck.v1 import api_pb2
from controlplane.transport.error_texts import fitting_text, text_room, wire_bytes
from controlplane.transport.tls import caller_of

__all__ = ["ERROR_DOMAIN", "SERVICE_NAMES", "ResourceService", "add_services", "request_of"]

#: Full service names, for the health and reflection services.
SERVICE_NAMES: Final = ("quarterdeck.v1.Resources",)
#: The domain in ErrorInfo, which names the system that defines the reasons.
ERROR_DOMAIN: Final = "quarterdeck"
#: The key of a log index in the initial metadata of a write's answer. The index is read before the write is proposed.
LOG_INDEX_KEY: Final = "qd-log-index"
#: gRPC libraries add this header when they repeat a call.
_RETRY_KEY: Final = "grpc-previous-rpc-attempts"
#: Limits for the text and the causes of an error, which its trailers contain several times.
_MESSAGE_CHARS_MAX: Final = 1_000
_MESSAGE_WIRE_BYTES_MAX: Final = 2_400
_CAUSES_CHARS_MAX: Final = 1_500
#: The size of the trailer with the outcome, which is added later.
_OUTCOME_BYTES: Final = 64

_SUBRESOURCES: Final = ("", "status", "scale", "approval", "finalize", "binding", "eviction", "token", *POD_PARTS)
_PODS: Final = kind_of_resource("pods")

_Context = grpc.aio.ServicerContext[Any, Any]
#: Calls return the records of objects, and do not parse them into messages.
_Answer = Message | Stored | Page | ObjectEvent | bytes


class _EventMessages:
    """Sends each event of a watch as one gRPC message. With ``reduce``, pods have only the fields of ``pod_peers``."""

    def __init__(self, context: AnswerStream, *, reduce: bool) -> None:
        self._context = context
        self._reduce = reduce

    async def send_initial_metadata(self, metadata: Any) -> None:
        await self._context.send_initial_metadata(metadata)

    async def write(self, message: Any) -> None:
        for event in message:
            await self._context.write(reduced_event(event.SerializeToString()) if self._reduce else event)


@dataclass(frozen=True, slots=True)
class _Call:
    """A call with one request message and one answer.

    Attributes:
        run: returns the answer to a message. For calls that write, it also takes the client's request.
        verb, subresource: the labels in metrics, which are also the names in ``access.gate``.
        resource: the resource, if the message does not name it.
        writes: whether the call changes objects.
        one: whether the call is for a single object.
    """

    message: type[Message]
    run: Callable[..., Awaitable[_Answer]]
    verb: str
    subresource: str = ""
    resource: str = ""
    writes: bool = True
    one: bool = True

    @property
    def path(self) -> str:
        """The name of the call in ``access.gate``."""
        return f"{self.verb} {self.subresource}".rstrip()


class ResourceService:
    """Receives, queues and measures the calls of gRPC clients.

    Args:
        log_index: returns the index of the last log entry that this replica has applied; None: the store has no Raft
            log. The client of a write receives this index before the write is proposed. If the client retries the write
            at another replica, it sends the index as ``WriteOptions.born_index``.
    """

    def __init__(
        self,
        requests: ClientRequests,
        clock: Clock | None = None,
        rand: Rand | None = None,
        log_index: Callable[[], int] | None = None,
    ) -> None:
        self._requests = requests
        self._api = api = requests.api
        self._clock = clock or SystemClock()
        self._rand = rand or SystemRand()
        self._log_index = log_index
        pb = api_pb2
        self._calls = {
            "Get": _Call(pb.GetRequest, api.stored, "GET", writes=False),
            "List": _Call(pb.ListRequest, api.unchecked_page, "LIST", writes=False, one=False),
            "Kinds": _Call(pb.KindsRequest, api.kinds, "GET", writes=False),
            "Restores": _Call(pb.RestoresRequest, api.restores, "GET", writes=False),
            "Create": _Call(pb.CreateRequest, api.created, "POST"),
            "Update": _Call(pb.UpdateRequest, api.updated, "PUT"),
            "UpdateStatus": _Call(pb.UpdateRequest, api.status_updated, "PUT", "status"),
            "Patch": _Call(pb.PatchRequest, api.patched, "PATCH"),
            "Apply": _Call(pb.ApplyRequest, api.apply, "APPLY"),
            "Delete": _Call(pb.DeleteRequest, api.deleted, "DELETE"),
            "Bind": _Call(pb.BindRequest, api.bind, "POST", "binding", "pods"),
            "Evict": _Call(pb.EvictRequest, api.evicted, "POST", "eviction", "pods"),
            "Usage": _Call(pb.UsageRequest, api.running.usage, "LIST", writes=False, one=False),
            "CreateToken": _Call(
                pb.CreateTokenRequest, api.create_token, "POST", "token", "serviceaccounts", writes=False
            ),
        }
        self._streams: dict[str, tuple[type[Message], Callable[..., Awaitable[None]]]] = {
            "Watch": (pb.WatchRequest, self._watch),
            "Logs": (pb.LogsRequest, requests.logs),
            "Exec": (pb.ExecInput, requests.exec),
            "Forward": (pb.ForwardInput, requests.forward),
        }

    async def _run(self, call: _Call, message: Any, request: Request, context: _Context) -> _Answer:
        """Execute an authorized call."""
        if call.writes:
            self._date_automatic_retry(message.options, request)
            if self._log_index is not None and message.options.request_id:
                await context.send_initial_metadata(((LOG_INDEX_KEY, str(self._log_index())),))
            return await call.run(message, request)
        answer = await call.run(message)
        if isinstance(message, api_pb2.CreateTokenRequest):
            await self._api.chain.newcomers.notice_token(request, message.namespace, message.service_account)
        return answer

    def _date_automatic_retry(self, options: api_pb2.WriteOptions, request: Request) -> None:
        """Set ``born_index`` for a retry by gRPC's retry policy, which repeats the bytes of the first attempt. With the
        index, a retry that would be refused gets the answer of the first attempt."""
        if options.request_id and not options.born_index and any(key == _RETRY_KEY for key, _ in request.headers):
            options.born_index = self._log_index() if self._log_index is not None else 1  # etcd ignores the value

    def _asked(self, method: str, message: Any) -> Iterable[Attributes]:
        """Return the operations that roles must allow."""
        if isinstance(message, api_pb2.RestoresRequest):  # every authenticated caller may read the count
            return ()
        return self._api.access.attributes(method, message)

    def _kind_of(self, message: Any, resource: str = "") -> Kind | None:
        """Return the kind of the object or resource in a message. None if there is no such kind."""
        try:
            if hasattr(message, "object"):
                return self._api.served_kinds.of_object(message.object)[0]
            return self._api.served_kinds.of_resource(resource or getattr(message, "resource", ""))
        except ApiError:
            return None

    async def _watch(self, request: Request, message: api_pb2.WatchRequest, context: AnswerStream) -> None:
        await self._api.access.check_agent(request, "WATCH", message)
        kind = self._api.served_kinds.of_resource(message.resource)
        stream = _EventMessages(context, reduce=reads_peers(request.identity, message))
        await self._requests.watch(request, tuple(self._asked("WATCH", message)), kind, watch_options(message), stream)

    def handlers(self) -> dict[str, Any]:
        """Return the gRPC handlers by method name."""
        unary = {name: self._unary(name, call) for name, call in self._calls.items()}
        return unary | {name: self._streaming(name, message, run) for name, (message, run) in self._streams.items()}

    def _unary(self, name: str, call: _Call) -> Any:
        path = call.path

        async def handle(message: Any, context: _Context) -> Message | Stored | ObjectEvent | bytes:
            request = self._request_of(context)
            code = 200
            kind = self._kind_of(message, call.resource)
            with _rich_errors():
                try:
                    request.operation = _operation(name, call, kind, message)
                    await self._enter(request, request.operation, message)
                    answer = await self._requests.answer(
                        request,
                        self._asked(path, message),
                        partial(self._run, call, message, request, context),
                        writes=call.writes,
                        local=getattr(message, "serializable", False),
                        grpc_call=(path, message),
                    )
                    if not isinstance(answer, Page):
                        return answer
                    page = await answer.serialized()
                    return reduced_list(page) if reads_peers(request.identity, message) else page
                except BaseException as error:
                    code = metrics.code_after(error)
                    raise
                finally:
                    request.keep_list_until_sent(context)
                    request.end(code)
                    labels = metrics.labels_of(call.verb, _subresource(call, message), kind, one=call.one)
                    dry_run = "All" if hasattr(message, "options") and message.options.dry_run else ""
                    metrics.count_request(labels, dry_run, code, request.served_s)

        return grpc.unary_unary_rpc_method_handler(
            handle, request_deserializer=call.message.FromString, response_serializer=_as_bytes
        )

    def _streaming(self, name: str, message_type: type[Message], run: Callable[..., Awaitable[None]]) -> Any:
        async def handle(message: Any, context: _Context) -> None:
            request, code = self._request_of(context), 200
            with _rich_errors():
                try:
                    if name == "Watch" and (kind := self._kind_of(message)) is not None:
                        await self._enter(request, attributes_of(kind, "watch", message.namespace, ""), message)
                    else:
                        await self._enter(request, Attributes("post", url=f"/{SERVICE_NAMES[0]}/{name}"), None)
                        request.leave_flow_control()
                    await run(request, message, context)
                except BaseException as error:
                    code = metrics.code_after(error, is_stream=True)
                    raise
                finally:
                    request.leave_flow_control()
                    part = _POD_STREAMS.get(name, "")
                    verb, kind = ("CONNECT", _PODS) if part else ("WATCH", self._kind_of(message))
                    metrics.count_request(metrics.labels_of(verb, part, kind, one=bool(part)), "", code, 0.0)

        make = grpc.stream_stream_rpc_method_handler if name in _BOTH_WAYS else grpc.unary_stream_rpc_method_handler
        return make(handle, request_deserializer=message_type.FromString, response_serializer=_as_bytes)

    async def _enter(self, request: Request, operation: Attributes, message: Any) -> None:
        """Wait until flow control starts a gRPC client's request. Raises OverloadedError."""
        flow, user = self._api.flow, await self._api.access.flow_user(request)
        variant = None
        if operation.verb in ("list", "watch"):
            is_partial = any(getattr(message, name, "") for name in ("label_selector", "field_selector", "limit"))
            variant = is_partial, getattr(message, "resource_version", "") in ("", "0")
        request.begin_step("queue")
        size_bytes = 0 if message is None else message.ByteSize()
        request.ticket = await flow.enter(
            flow.classify(user, operation, variant=variant), size_bytes, request.remaining_s
        )

    def _request_of(self, context: Any) -> Request:
        """Return the request of a gRPC client. If the audit log records the call, it has created the request before."""
        known: Request | None = getattr(context, "request", None)
        return known or request_of(context, self._clock, self._rand)


#: Calls in which the client also sends a stream.
_BOTH_WAYS: Final = ("Exec", "Forward")
_POD_STREAMS: Final = {"Logs": "log", "Exec": "exec", "Forward": "portforward"}


def add_services(
    server: grpc.aio.Server,
    api: ApiServer,
    *,
    clock: Clock | None = None,
    log_index: Callable[[], int] | None = None,
    streams: OpenStreams | None = None,
) -> ClientRequests:
    """Serve the resource API on ``server``. The HTTP API shares the result. For the arguments, see
    :class:`ResourceService` and :class:`ClientRequests`."""
    requests = ClientRequests(api, streams)
    service = ResourceService(requests, clock, log_index=log_index)
    server.add_generic_rpc_handlers((grpc.method_handlers_generic_handler(SERVICE_NAMES[0], service.handlers()),))
    return requests


def request_of(context: _Context, clock: Clock, rand: Rand) -> Request:
    """Create the request of a gRPC client. Its operation is unknown until the message is read.

    Raises:
        StatusError: Unauthenticated, if the certificate does not name a member, node or user.
    """
    headers: Any = context.invocation_metadata() or ()
    remaining_s: float | None = cast(Any, context).time_remaining()
    return Request(
        clock,
        Attributes(""),
        id=new_request_id(rand),
        address=context.peer(),
        identity=caller_of(context),
        headers=tuple(headers),
        timeout_s=REQUEST_S_MAX if remaining_s is None else remaining_s,
    )


def _operation(name: str, call: _Call, kind: Kind | None, message: Any) -> Attributes:
    """Return the operation of a gRPC client's call."""
    verb, subresource = VERBS[call.path]
    if kind is None:
        return Attributes(verb, url=f"/{SERVICE_NAMES[0]}/{name}")
    named = message
    if hasattr(message, "object"):
        named = getattr(message.object, message.object.WhichOneof("kind")).metadata
    subresource = subresource or _subresource(call, message)
    return attributes_of(kind, verb, getattr(named, "namespace", ""), getattr(named, "name", ""), subresource)


def _subresource(call: _Call, message: Any) -> str:
    """Return the subresource of a call for metrics. Clients can send any name, so unknown names share one label."""
    part: str = call.subresource or getattr(message, "subresource", "")
    return part if part in _SUBRESOURCES else "unknown"


def _as_bytes(answer: Message | Stored | ObjectEvent | bytes) -> bytes:
    return answer if isinstance(answer, bytes) else answer.SerializeToString()


# -- errors ---------------------------------------------------------------------------------------------------------


class _RichError(StatusError):
    """An ApiError with its details as trailing metadata."""

    def __init__(self, error: ApiError) -> None:
        # Clients of every release try again after Unavailable.
        is_overloaded = isinstance(error, OverloadedError)
        code = Code.UNAVAILABLE if is_overloaded else error.code
        text = fitting_text(_cut(error.message), _MESSAGE_WIRE_BYTES_MAX)
        super().__init__(code, text, unknown_outcome=error.unknown_outcome)
        causes = _fitting(error.causes)
        while True:
            details = _details(error, text, causes)
            details.code = int(code)
            self.trailing_metadata = (
                ("grpc-status-details-bin", details.SerializeToString()),
                *([pushback(error)] if is_overloaded else ()),
            )
            if not causes or text_room(self.trailing_metadata) >= wire_bytes(text) + _OUTCOME_BYTES:
                return
            causes.pop()


@contextmanager
def _rich_errors() -> Iterator[None]:
    try:
        yield
    except ApiError as error:
        raise _RichError(error) from error
    except ConnectionResetError as error:
        raise StatusError(Code.UNAVAILABLE, str(error)) from error


def _details(error: ApiError, message: str, causes: list[FieldCause]) -> Any:
    status = status_pb2.Status(code=int(error.code), message=message)
    status.details.add().Pack(
        meta_v1_pb2.Status(
            status="Failure",
            message=message,
            reason=error.reason,
            code=metrics.http_code_of(error),
            details=meta_v1_pb2.StatusDetails(
                causes=[meta_v1_pb2.StatusCause(reason=c.reason, message=c.message, field=c.field) for c in causes]
            ),
        )
    )
    if error.reason:
        status.details.add().Pack(error_details_pb2.ErrorInfo(reason=error.reason, domain=ERROR_DOMAIN))
    if causes:
        violations = [error_details_pb2.BadRequest.FieldViolation(field=c.field, description=c.message) for c in causes]
        status.details.add().Pack(error_details_pb2.BadRequest(field_violations=violations))
    return status


def _fitting(causes: tuple[FieldCause, ...]) -> list[FieldCause]:
    kept: list[FieldCause] = []
    room = _CAUSES_CHARS_MAX
    for cause in causes:
        shown = FieldCause(fitting_text(cause.field, 200), fitting_text(cause.message, 400), cause.reason)
        room -= len(shown.field) + len(shown.message) + len(shown.reason)
        if room < 0:
            break
        kept.append(shown)
    return kept


def _cut(message: str) -> str:
    return message if len(message) <= _MESSAGE_CHARS_MAX else f"{message[: _MESSAGE_CHARS_MAX - 3]}..."
