"""Handles the clients' calls to the resource API, over gRPC (``quarterdeck.v1.Resources``) and Kubernetes' HTTP API.

:meth:`ResourceService.answer` takes a request through all its steps: authorization, admission, commit and answer. The
answers of gets, lists and watches contain the bytes from the store.

Errors over gRPC have ``google.rpc.Status`` details in three formats: Kubernetes' ``Status`` with reason and causes,
ErrorInfo, and BadRequest. So each kind of client finds a format that it supports.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Iterable, Iterator
from contextlib import aclosing, contextmanager
from dataclasses import dataclass
from typing import Any, Final, Protocol, cast

import grpc
from google.protobuf.message import Message
from google.rpc import error_details_pb2, status_pb2  # type: ignore[import-untyped]

from controlplane.api import metrics
from controlplane.api.access.gate import VERBS, attributes_of
from controlplane.api.access.pod_peers import reads_peers, reduced_event, reduced_list
from controlplane.api.flow.calls import pushback
from controlplane.api.flow.control import OverloadedError
from controlplane.api.lifecycle import POD_PARTS
from controlplane.api.open_streams import OpenStreams, StaleError, StreamKind
from controlplane.api.registry import Kind, kind_of_resource
from controlplane.api.request import Request, new_request_id
from controlplane.api.server import ApiServer
from controlplane.api.stored.changes import ObjectEvent, PartialBatch
from controlplane.api.stored.listing import Page
from controlplane.api.stored.objects import Stored
from controlplane.base.clock import Clock, SystemClock
from controlplane.base.errors import Code, StatusError
from controlplane.base.limits import REQUEST_S_MAX, UNREAD_S_MAX
from controlplane.base.loop.long_steps import works_on
from controlplane.base.rand import Rand, SystemRand
from controlplane.base.security.identity import IdentityKind
from controlplane.kube.errors import ApiError, FieldCause, bad_request
from controlplane.kube.objects import MIRROR_ANNOTATION
from controlplane.kube.users import Attributes
from controlplane.pb.k8s import meta_v1_pb2
from controlplane.pb.quarterdeck.v1 import api_pb2
from controlplane.transport.error_texts import fitting_text, text_room, wire_bytes
from controlplane.transport.handlers import put_back
from controlplane.transport.tls import caller_of

__all__ = ["ERROR_DOMAIN", "SERVICE_NAMES", "AnswerStream", "ResourceService", "add_services", "request_of"]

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

_audit = logging.getLogger("quarterdeck.audit")

_Context = grpc.aio.ServicerContext[Any, Any]
#: Calls return the records of objects, and do not parse them into messages.
_Answer = Message | Stored | Page | ObjectEvent | bytes


class AnswerStream(Protocol):
    """Sends the answers of a call to its client: a gRPC context, or an HTTP response."""

    async def send_initial_metadata(self, metadata: Any) -> None:
        """Tell the client that the call was accepted. An error before this point refuses the call."""
        ...

    def write(self, message: Any, /) -> Awaitable[None]:
        """Send one message, or a batch of a watch's events. Wait while flow control blocks the stream."""
        ...


class _EventMessages:
    """Sends each event of a watch as one gRPC message."""

    def __init__(self, context: AnswerStream) -> None:
        self._context = context

    async def send_initial_metadata(self, metadata: Any) -> None:
        await self._context.send_initial_metadata(metadata)

    async def write(self, message: Any) -> None:
        for event in message:
            await self._context.write(event)


@dataclass(frozen=True, slots=True)
class _Call:
    """A call with one request message and one answer.

    Attributes:
        run: returns the answer. For calls that write, it also takes the client's request.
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
    """Authorizes, executes and measures the clients' calls to the resource API.

    Args:
        log_index: returns the index of the last log entry that this replica has applied; None: the store has no Raft
            log. The client of a write receives this index before the write is proposed. If the client retries the write
            at another replica, it sends the index as ``WriteOptions.born_index``.
        streams: the replica's streams, to which this service adds its own.
    """

    def __init__(
        self,
        api: ApiServer,
        clock: Clock | None = None,
        rand: Rand | None = None,
        log_index: Callable[[], int] | None = None,
        streams: OpenStreams | None = None,
    ) -> None:
        self._api = api
        self.streams = streams or OpenStreams()
        self.flow = api.flow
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
            "Logs": (pb.LogsRequest, self._logs),
            "Exec": (pb.ExecInput, self._exec),
            "Forward": (pb.ForwardInput, self._forward),
        }

    # -- one answer -------------------------------------------------------------------------------------------------

    @works_on(lambda said: said["request"].description)
    async def answer(self, name: str, message: Any, request: Request, stream: AnswerStream | None = None) -> _Answer:
        """Execute a client's call and return the answer. ``name`` is the name of the method, such as ``Create``.

        Raises:
            StatusError: the call was refused or has failed. Errors of the resource API are ApiErrors.
        """
        call, access = self._calls[name], self._api.access
        path = call.path
        asked = self._asked(request, path, message)
        if not request.operation.verb:
            request.operation = _operation(name, call, self._kind_of(message, call.resource), message)
        inflight = metrics.inflight(writes=call.writes)
        inflight.inc()
        try:
            request.begin_step("authorization")
            await access.check_agent(request, path, message)
            await access.check(request, asked, local=getattr(message, "serializable", False))
            if call.writes:
                self._date_automatic_retry(message.options, request)
                if stream is not None and self._log_index is not None and message.options.request_id:
                    await stream.send_initial_metadata(((LOG_INDEX_KEY, str(self._log_index())),))
                answer = await call.run(message, request)
            else:
                request.begin_step("read")
                answer = await call.run(message)
                if isinstance(message, api_pb2.CreateTokenRequest):
                    await self._api.chain.newcomers.notice_token(request, message.namespace, message.service_account)
                elif isinstance(answer, Page):
                    # An HTTP client's get or watch lists one object only to learn the newest revision.
                    if answer.unreadable and request.operation.verb not in ("get", "watch"):
                        answer.check(may_omit=_is_agent(request))
                    request.answers_with(answer.size_bytes)
                    if reads_peers(request.identity, message):
                        answer = reduced_list(await answer.serialized())
            return answer
        finally:
            inflight.dec()
            request.begin_step("answer")

    def _date_automatic_retry(self, options: api_pb2.WriteOptions, request: Request) -> None:
        """Set ``born_index`` for a retry by gRPC's retry policy, which repeats the bytes of the first attempt. With the
        index, a retry that would be refused gets the answer of the first attempt."""
        if options.request_id and not options.born_index and any(key == _RETRY_KEY for key, _ in request.headers):
            options.born_index = self._log_index() if self._log_index is not None else 1  # etcd ignores the value

    def _asked(self, request: Request, path: str, message: Any) -> Iterable[Attributes]:
        """Return the operations that roles must allow. For an HTTP request, this is the operation in its URL, even if
        other calls execute the request."""
        if isinstance(message, api_pb2.RestoresRequest):  # every authenticated caller may read the count
            return ()
        return (request.operation,) if request.operation.verb else self._api.access.attributes(path, message)

    def _kind_of(self, message: Any, resource: str = "") -> Kind | None:
        """Return the kind of the object or resource in a message. None if there is no such kind."""
        try:
            if hasattr(message, "object"):
                return self._api.served_kinds.of_object(message.object)[0]
            return self._api.served_kinds.of_resource(resource or getattr(message, "resource", ""))
        except ApiError:
            return None

    # -- streams ----------------------------------------------------------------------------------------------------

    async def stream(self, name: str, message: Any, request: Request, stream: AnswerStream) -> None:
        """Execute a client's call that is answered with a stream. For ``Exec`` and ``Forward``, ``message`` is an
        iterator of messages.

        Raises:
            StatusError: see :meth:`answer`.
        """
        await self._streams[name][1](message, request, stream)

    async def _watch(self, message: api_pb2.WatchRequest, request: Request, stream: AnswerStream) -> None:
        try:
            await self._send_events(message, request, stream)
        except StaleError as error:
            # client-go repeats a watch that got TooManyRequests. After most other errors, it lists again.
            raise OverloadedError(
                Code.RESOURCE_EXHAUSTED, error.message, reason="TooManyRequests", retry_after_s=1
            ) from error

    async def _send_events(self, message: api_pb2.WatchRequest, request: Request, stream: AnswerStream) -> None:
        access, kind = self._api.access, self._kind_of(message)
        labels = metrics.labels_of("WATCH", "", kind, one=False)
        sent = metrics.WATCH_EVENTS.labels(*labels[1:4])
        with metrics.LONGRUNNING.labels(*labels).track_inprogress():
            await access.check_agent(request, "WATCH", message)
            asked = tuple(self._asked(request, "WATCH", message))
            await access.check(request, asked, local=True)
            by_roles = (await access.caller(request)).limited
            reduce = reads_peers(request.identity, message)
            objects_left, allowing = 0, None
            if message.resource_version not in ("", "0"):  # the watch does not begin with the existing objects
                request.answers_with(0)
                request.leave_flow_control()

            def listed(page: Page) -> None:
                nonlocal objects_left
                objects_left = len(page.items) + 1  # a bookmark follows them
                if request.ticket is not None:
                    request.ticket.answers_with(page.size_bytes, copies=1)  # events are serialized in small batches
                    request.ticket.free_seats()

            async with self._api.watch_batches(message, listed, may_omit=_is_agent(request)) as batches:
                self.streams.check_fresh()
                # The headers tell the client that the watch is open, because the first event may come much later.
                await stream.send_initial_metadata(())
                async with self.streams.guard(StreamKind.WATCH) as guarded:
                    async for events in batches:
                        if by_roles:  # end the watch when the caller loses the permission
                            allowing = await access.check_again(request, asked, allowing)
                        sent.inc(len(events))
                        batch = [reduced_event(event.SerializeToString()) for event in events] if reduce else events
                        guarded.hold()  # a client cannot resume within a revision, nor within the existing objects
                        if objects_left:
                            await _write_in_time(stream, batch)
                            objects_left -= len(batch)
                            if objects_left:
                                continue
                            request.leave_flow_control()
                        elif batch:
                            await stream.write(batch)
                        if not isinstance(events, PartialBatch):
                            guarded.release()

    async def _logs(self, message: api_pb2.LogsRequest, request: Request, stream: AnswerStream) -> None:
        with _connected("log"):
            await self._api.access.check(request, self._asked(request, "GET log", message))
            await self._pass_on(self._api.running.logs(message), stream)

    async def _exec(self, inputs: AsyncIterator[Any], request: Request, stream: AnswerStream) -> None:
        first = await anext(aiter(inputs), api_pb2.ExecInput())
        await self._connect("exec" if first.start.command else "attach", first, inputs, request, stream)

    async def _forward(self, inputs: AsyncIterator[Any], request: Request, stream: AnswerStream) -> None:
        first = await anext(aiter(inputs), api_pb2.ForwardInput())
        await self._connect("portforward", first, inputs, request, stream)

    async def _connect(
        self, subresource: str, first: Any, inputs: AsyncIterator[Any], request: Request, stream: AnswerStream
    ) -> None:
        """Connect the client to the agent of the pod that the first message names."""
        start, method = first.start, "Forward" if subresource == "portforward" else "Exec"
        with _connected(subresource):
            await self._api.access.check(request, self._asked(request, f"POST {subresource}", start))
            if not first.HasField("start"):
                raise bad_request("the first message must be a start message that names the pod")
            await self._ask_webhooks(subresource, start, request)
            place = await self._api.running.find(start.namespace, start.pod, getattr(start, "container", None))
            await self._api.chain.pod_security.admit_connection(request, place.pod)
            # The node may have another pod with this name. A static pod does not have the UID of its mirror pod.
            meta = place.pod.metadata
            start.pod_uid = "" if MIRROR_ANNOTATION in meta.annotations else meta.uid
            if place.container:
                start.container = place.container
            where = f"{start.namespace}/{start.pod}"
            _audit.info("event=connect method=%s object=%s caller=%r", method, where, request.caller_name)
            # An error before this point refuses the connection upgrade of an HTTP client. Later errors come from the
            # node, and are sent in the open stream.
            await stream.send_initial_metadata(())
            await self._pass_on(place.stream(method, put_back(first, inputs)), stream)

    async def _pass_on(self, messages: AsyncGenerator[Any], stream: AnswerStream) -> None:
        # Close the messages now, and not at garbage collection, so that the agent stops the command of this call.
        async with aclosing(messages), self.streams.guard(StreamKind.TRANSFER):
            async for message in messages:
                await stream.write(message)

    async def _ask_webhooks(self, subresource: str, start: Any, request: Request) -> None:
        """Ask the admission webhooks whether a client may connect to a pod. Raise an error if a webhook denies it."""
        options: dict[str, Any]
        if subresource == "portforward":
            kind, options = "PodPortForwardOptions", {"ports": [start.port]}
        else:
            kind = "PodExecOptions" if start.command else "PodAttachOptions"
            options = {"stdin": start.stdin, "stdout": True, "stderr": not start.tty, "tty": start.tty}
            options |= {"container": start.container} if start.container else {}
            options |= {"command": list(start.command)} if start.command else {}
        review = await self._api.admission.review(request, "CONNECT", _PODS, subresource=subresource, object_kind=kind)
        if review is not None:
            await review.passed(start.namespace, start.pod, {"apiVersion": "v1", "kind": kind, **options})

    # -- gRPC -------------------------------------------------------------------------------------------------------

    def handlers(self) -> dict[str, Any]:
        """Return the gRPC handlers by method name."""
        unary = {name: self._unary(name, call.message) for name, call in self._calls.items()}
        return {**unary, **{name: self._streaming(name, message) for name, (message, _) in self._streams.items()}}

    def _unary(self, name: str, message_type: type[Message]) -> Any:
        async def handle(message: Any, context: _Context) -> Message | Stored | ObjectEvent | bytes:
            request = self._request_of(context)
            call, code = self._calls[name], 200
            kind = self._kind_of(message, call.resource)
            with _rich_errors():
                try:
                    await self._enter(request, _operation(name, call, kind, message), message)
                    answer = await self.answer(name, message, request, context)
                    return await answer.serialized() if isinstance(answer, Page) else answer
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
            handle, request_deserializer=message_type.FromString, response_serializer=_as_bytes
        )

    def _streaming(self, name: str, message_type: type[Message]) -> Any:
        async def handle(message: Any, context: _Context) -> None:
            request, code = self._request_of(context), 200
            with _rich_errors():
                try:
                    if name == "Watch" and (kind := self._kind_of(message)) is not None:
                        await self._enter(request, attributes_of(kind, "watch", message.namespace, ""), message)
                    else:
                        await self._enter(request, Attributes("post", url=f"/{SERVICE_NAMES[0]}/{name}"), None)
                        request.leave_flow_control()
                    await self.stream(name, message, request, _EventMessages(context) if name == "Watch" else context)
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
) -> ResourceService:
    """Serve the resource API on ``server``. See :class:`ResourceService` for the arguments."""
    service = ResourceService(api, clock, log_index=log_index, streams=streams)
    server.add_generic_rpc_handlers((grpc.method_handlers_generic_handler(SERVICE_NAMES[0], service.handlers()),))
    return service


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


def _is_agent(request: Request) -> bool:
    return request.identity is not None and request.identity.kind is IdentityKind.NODE


def _subresource(call: _Call, message: Any) -> str:
    """Return the subresource of a call for metrics. Clients can send any name, so unknown names share one label."""
    part: str = call.subresource or getattr(message, "subresource", "")
    return part if part in _SUBRESOURCES else "unknown"


@contextmanager
def _connected(subresource: str) -> Iterator[None]:
    labels = metrics.labels_of("CONNECT", subresource, _PODS, one=True)
    with metrics.LONGRUNNING.labels(*labels).track_inprogress():
        yield


async def _write_in_time(stream: AnswerStream, events: object) -> None:
    """Send some of the first objects of a watch. All of them stay in memory until the client has read the last one."""
    try:
        async with asyncio.timeout(UNREAD_S_MAX):
            await stream.write(events)
    except TimeoutError as error:
        raise ConnectionResetError(f"the client has not read its watch for {UNREAD_S_MAX:g} s") from error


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
