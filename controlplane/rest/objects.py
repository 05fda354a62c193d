"""Serve the requests of the HTTP API for objects, collections and subresources.

The method and the target of a request determine the operation of ``api.operations`` that answers it.
"""

from __future__ import annotations

import asyncio
import base64
import dataclasses
import json
import logging
import re
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import suppress
from functools import partial
from typing import Any, Final

from aiohttp import web

from controlplane.api.client_requests import AnswerStream, ClientRequests
from controlplane.api.codec import as_answered, message_class, to_dict
from controlplane.api.lifecycle import POD_PARTS, is_gone
from controlplane.api.open_streams import LeavingError, StaleError
from controlplane.api.operations import DeleteResult
from controlplane.api.options import ListOptions, Patch, PatchType, WatchOptions
from controlplane.api.registry import Kind, invalid
from controlplane.api.request import ANY_VERSION, Request
from controlplane.api.scale import scale_of
from controlplane.api.stored.listing import Page, token_at, token_at_newest, too_large_version
from controlplane.api.stored.objects import Stored
from controlplane.api.stored.selectors import required_value
from controlplane.api.stored.watching import parse_resource_version
from controlplane.api.writes import WriteResult
from controlplane.base.clock import Clock
from controlplane.base.errors import Code, StatusError, StoppedError
from controlplane.base.event_loop.cooperative import CooperativeLoop
from controlplane.base.limits import MIB
from controlplane.kube.errors import (
    ApiError,
    ConflictError,
    DecodingError,
    ErrorSubject,
    NotFoundError,
    UidConflictError,
    bad_request,
)
from controlplane.kube.field_errors import FieldErrors
from controlplane.kube.names import check_path_segment
from controlplane.pb.k8s.meta_v1_pb2 import DeleteOptions
from controlplane.pb.quarterdeck.v1 import api_pb2
from controlplane.rest import bodies, discovery, query_parameters, request_parsing, scale, special_writes, status, usage
from controlplane.rest.audit import records_answer
from controlplane.rest.deletion import (
    as_before_deletion,
    deletion,
    deletion_write_options,
    eviction_options,
    gone,
    sent_options,
)
from controlplane.rest.exec import ExecClients
from controlplane.rest.flow import HttpFlow
from controlplane.rest.forward import PortForwards
from controlplane.rest.log_options import logs_request
from controlplane.rest.messages import MessageStream, is_websocket
from controlplane.rest.negotiation import FORM, WHOLE, ResponseForm, form_of, is_converted
from controlplane.rest.relay import begin_response
from controlplane.rest.request_parsing import REQUEST, RequestTarget, request_attributes
from controlplane.rest.tables import ObjectTexts, Pieces
from controlplane.rest.watches import EventWriter
from controlplane.transport.authorization import authorize
from controlplane.transport.ports.http import json_response, send_away

__all__ = ["ObjectApi", "warned"]

_log = logging.getLogger("quarterdeck.rest")

_SERVICE: Final = "/quarterdeck.v1.Resources/"
#: Longer lists are sent in chunks. Otherwise HTTP and TLS would each copy the whole list, in one step.
_AT_ONCE_BYTES_MAX, _CHUNK_BYTES = MIB, 96 * 1024
#: WebSocket subprotocols for logs: base64, or binary data, which is the default.
_BASE64: Final = "base64.binary.k8s.io"
_LOG_PROTOCOLS: Final = ("binary.k8s.io", _BASE64)
#: Subresources whose answer is a stream that lasts as long as the client wants.
_STREAMED: Final = ("attach", "exec", "log", "portforward")


class _HttpStream:
    """Sends the answers of a call to an HTTP client.

    The API server sends initial metadata when a watch is open or a command is running. At that point ``response`` is
    prepared, if it is given. Earlier failures become HTTP errors.
    """

    def __init__(
        self, request: web.Request, response: web.StreamResponse | None, write: Callable[[Any], Awaitable[None]]
    ) -> None:
        self._request = request
        self._response = response
        self.write = write

    async def send_initial_metadata(self, metadata: Any) -> None:
        if self._response is not None:
            await begin_response(self._request, self._response)


def _api_error(error: Exception, request: Request) -> ApiError:
    """Convert an error of the API server."""
    if isinstance(error, StatusError):
        return ApiError(error.code, error.message, unknown_outcome=error.unknown_outcome)
    if isinstance(error, StoppedError):
        return ApiError(Code.UNAVAILABLE, "the control-plane replica is shutting down: try another replica")
    _log.error("event=request_failed id=%s operation=%r", request.id, request.description, exc_info=error)
    return ApiError(Code.INTERNAL, f"internal error; the API server's log has the details under the id {request.id}")


class ObjectApi:
    """Translates HTTP requests to operations of the API server, and their results back."""

    def __init__(self, requests: ClientRequests, flow: HttpFlow, clock: Clock) -> None:
        self._flow = flow
        self._requests = requests
        self._api = requests.api
        self._operations = requests.api.operations
        self._clock = clock
        self._texts = ObjectTexts(clock)
        self._execs = ExecClients()
        self._forwards = PortForwards()

    async def serve(self, request: web.Request, target: RequestTarget) -> web.StreamResponse:
        """Answer a request for an object or a collection. A failure is answered with its Status."""
        try:
            return await self._serve_target(request, target)
        except ApiError as error:
            name = target.name or request.get(bodies.NAMED, "")
            return warned(request, status.respond(status.failure(status.about(target.kind, name, error))))

    async def _serve_target(self, request: web.Request, target: RequestTarget) -> web.StreamResponse:
        traced, kind = request[REQUEST], target.kind
        traced.operation = attributes = request_attributes(request, target)
        serve = _method_of(request.method, attributes.verb, target)
        _check_names(target, attributes.verb)
        traced.warnings = query_parameters.request_warnings(request)
        if kind.deprecation:
            traced.warnings.warn([kind.deprecation])
        if target.subresource in _STREAMED:
            return await serve(self, request, target)
        request[FORM] = _form_for(request, attributes.verb, kind)
        timeout_s = None if attributes.verb == "watch" else request_parsing.timeout_s(request)
        try:
            if timeout_s is None:
                return await serve(self, request, target)
            async with asyncio.timeout(timeout_s):
                return await serve(self, request, target)
        except TimeoutError as error:
            text = "Timeout: the request did not complete within the requested timeout"
            raise ApiError(Code.DEADLINE_EXCEEDED, text, reason="Timeout", subject=ErrorSubject()) from error

    # -- one call ---------------------------------------------------------------------------------------------------

    async def _call[T](self, method: str, traced: Request, call: Callable[[], Awaitable[T]]) -> T:
        """Return the result of ``call``, if the client's certificate permits this method of the resource API.

        Raises:
            ApiError: the call failed.
        """
        try:
            if traced.identity is not None:
                authorize(traced.identity, _SERVICE + method)
            return await call()
        except ApiError, ConnectionError:  # the latter means that the client has disconnected
            raise
        except Exception as error:
            raise _api_error(error, traced) from error

    def _authorized[T](
        self, method: str, traced: Request, operation: Callable[[], Awaitable[T]], *, writes: bool = False
    ) -> Awaitable[T]:
        """Run an operation if the client may do what the URL names, even if the operation only helps to answer."""
        answer = partial(self._requests.answer, traced, (traced.operation,), operation, writes=writes)
        return self._call(method, traced, answer)

    def _write[T](
        self,
        method: str,
        request: web.Request,
        target: RequestTarget,
        operation: Callable[[Request, Kind, Any, api_pb2.WriteOptions], Awaitable[T]],
        sent: Any,
        wanted: api_pb2.WriteOptions,
    ) -> Awaitable[T]:
        """Run the operation that writes ``sent``: an object, a patch or a deletion."""
        traced = request[REQUEST]

        def run() -> Awaitable[T]:
            # The definition of a custom kind may have changed while the body arrived.
            kind = self._api.served_kinds.of_resource(target.kind.request_name)
            return operation(traced, kind, sent, wanted)

        return self._authorized(method, traced, run, writes=True)

    def _stored(self, request: web.Request, target: RequestTarget) -> Awaitable[Stored]:
        """Read the object that the path refers to."""
        get = partial(self._operations.get, target.kind, target.namespace, target.name)
        return self._authorized("Get", request[REQUEST], get)

    def _listed(self, request: web.Request, kind: Kind, selected: ListOptions) -> Awaitable[Page]:
        return self._authorized("List", request[REQUEST], partial(self._operations.page, kind, selected))

    # -- reads ------------------------------------------------------------------------------------------------------

    async def _get(self, request: web.Request, target: RequestTarget) -> web.StreamResponse:
        wanted = parse_resource_version(request.query.get("resourceVersion", ""))
        try:
            stored = await self._stored(request, target)
        except NotFoundError:
            if wanted:
                await self._revision_from(wanted, request, target)
            raise
        if wanted > stored.read_revision:
            raise too_large_version(wanted, stored.read_revision)
        return await self._one(request, stored)

    async def _revision_from(self, wanted: int, request: web.Request, target: RequestTarget) -> int:
        """Return the newest revision. Raises ApiError if it is older than ``wanted``."""
        page = await self._listed(request, target.kind, ListOptions(target.namespace, limit=1))
        if wanted > page.revision:
            raise too_large_version(wanted, page.revision)
        return page.revision

    async def _one(self, request: web.Request, stored: Stored, *, status: int = 200) -> web.Response:
        """Respond with an object in the requested format, and with the warnings of the request."""
        form = request[FORM]
        return warned(request, _typed(await self._texts.one(form, stored), form, status))

    async def _list(self, request: web.Request, target: RequestTarget) -> web.StreamResponse:
        try:
            page = await self._page(request, target)
        except ApiError as error:
            if error.reason != "Expired" or not (token := request.query.get("continue")):
                raise
            failure = status.failure(error)
            text = f"{error.message}, or go on at the newest revision with the continue token of this answer"
            return status.respond({**failure, "message": text, "metadata": {"continue": token_at_newest(token)}})
        return await self._many(request, page)

    async def _page(self, request: web.Request, target: RequestTarget) -> Page:
        """List the objects that the path and the query select."""
        wanted = query_parameters.list_query(request)
        selected = ListOptions(
            namespace=target.namespace,
            label_selector=request.query.get("labelSelector", ""),
            field_selector=request.query.get("fieldSelector", ""),
            limit=wanted.limit,
            continue_token=token_at(wanted.revision) if wanted.is_exact else wanted.continue_token,
        )
        page = await self._listed(request, target.kind, selected)
        if wanted.revision > page.revision:
            raise too_large_version(wanted.revision, page.revision)
        return page

    async def _many(self, request: web.Request, page: Page) -> web.Response:
        """Respond with a list in the requested format."""
        meta: dict[str, Any] = {"resourceVersion": str(page.revision)}
        if page.continue_token:
            meta["continue"] = page.continue_token
            if page.remaining:
                meta["remainingItemCount"] = page.remaining
        form = request[FORM]
        pieces = await self._texts.many(form, page.kind, page.items, meta)
        size_bytes = sum(map(len, pieces))
        is_read_again = records_answer(request) or (is_converted(request) and not form.is_protobuf)
        if size_bytes <= _AT_ONCE_BYTES_MAX or is_read_again:
            return warned(request, _typed(b"".join(pieces), form))
        response = _typed(b"", form)
        response.body, response.headers["Content-Length"] = _in_chunks(pieces, self._clock), str(size_bytes)
        return warned(request, response)

    async def _watch(self, request: web.Request, target: RequestTarget) -> web.StreamResponse:
        wanted, fields = query_parameters.list_query(request, is_watch=True), request.query.get("fieldSelector", "")
        if target.name and not fields:
            fields = "metadata.name=" + re.sub(r"[\\,=]", r"\\\g<0>", target.name)
        elif target.name and required_value(fields, "metadata.name") != target.name:
            raise bad_request("fieldSelector metadata.name doesn't match requested name")
        since = wanted.revision
        if wanted.initial_events == bool(since):
            # The existing objects must not be older than this revision, or the watch begins after the newest change.
            since = await self._revision_from(since, request, target)
        selected = WatchOptions(
            namespace=target.namespace,
            label_selector=request.query.get("labelSelector", ""),
            field_selector=fields,
            resource_version="" if wanted.initial_events else str(since),
            bookmarks=request_parsing.flag(request, "allowWatchBookmarks"),
        )
        writer = EventWriter(
            self._texts,
            target.kind,
            request[FORM],
            framed=not is_websocket(request),
            bookmarks=selected.bookmarks,
            is_list=wanted.initial_events,
        )
        response = web.StreamResponse(headers={"Content-Type": writer.content_type})
        if is_websocket(request):
            offered = request_parsing.websocket_protocols(request)
            response = MessageStream(request, offered, is_text=not request[FORM].is_protobuf)
        traced = request[REQUEST]
        watch = partial(self._requests.watch, traced, (traced.operation,), target.kind, selected)
        return await self._stream(request, response, "Watch", watch, writer.events, writer.error, wanted.timeout_s)

    async def _stream(
        self,
        request: web.Request,
        response: web.StreamResponse,
        method: str,
        run: Callable[[AnswerStream], Awaitable[None]],
        write: Callable[[Any], Awaitable[Sequence[bytes]]],
        failed: Callable[[dict[str, Any]], bytes] | None = None,
        timeout_s: int = 0,
    ) -> web.StreamResponse:
        """Stream the messages that ``run`` sends. The response headers are sent when it starts to answer.

        ``write`` serializes each message. ``failed`` serializes an error that occurs after the headers were sent;
        without it, such an error aborts the response. The stream ends after ``timeout_s``, unless that is 0.
        """

        async def send(message: Any) -> None:
            for data in await write(message):
                if data:
                    if not response.prepared:
                        await begin_response(request, response)
                    await response.write(data)

        limit = asyncio.timeout(timeout_s or None)
        try:
            async with limit:
                if isinstance(response, MessageStream):
                    response.on_close = lambda: _expire(limit)
                with self._flow.stream(request, response):
                    # With a task of its own, a message need not resume all coroutines of the HTTP server.
                    call = self._call(method, request[REQUEST], partial(run, _HttpStream(request, response, send)))
                    await asyncio.create_task(call, name=f"stream-{method}")
        except TimeoutError:
            pass  # the time limit that the client requested has expired
        except ApiError as error:
            if not response.prepared:
                raise
            if failed is None:
                await _break_off(request, response, error)
                return response
            if isinstance(error.__cause__, StaleError | LeavingError):  # after an error, clients would list again
                send_away(request)
            else:
                await response.write(failed(status.failure(error)))
        except ConnectionError:
            _log.debug("event=stream_gone path=%s", request.path)
            if request.transport is not None:  # the client may still be there, but does not read
                request.transport.abort()
            return response
        finally:
            if isinstance(response, MessageStream):
                response.on_close = None  # the time limit has ended and can no longer be changed
        with suppress(ConnectionError):  # the client has disconnected just as the stream ended
            await begin_response(request, response)
            await response.write_eof()
        return response

    async def _logs(self, request: web.Request, target: RequestTarget) -> web.StreamResponse:
        asked = logs_request(request, target.namespace, target.name, self._clock.wall_ms())
        logs = partial(self._requests.logs, request[REQUEST], asked)
        if not is_websocket(request):
            response = web.StreamResponse(headers={"Content-Type": "text/plain"})
            return await self._stream(request, response, "Logs", logs, _log_bytes)
        offered = [name for name in request_parsing.websocket_protocols(request) if name in _LOG_PROTOCOLS]
        is_text = offered[:1] == [_BASE64]
        messages = MessageStream(request, _LOG_PROTOCOLS, is_text=is_text)
        return await self._stream(request, messages, "Logs", logs, _log_text if is_text else _log_bytes)

    async def _exec(self, request: web.Request, target: RequestTarget) -> web.StreamResponse:
        async def call(inputs: Any, response: web.StreamResponse, write: Any) -> dict[str, Any]:
            run = partial(self._requests.exec, request[REQUEST], inputs, _HttpStream(request, response, write))
            try:
                await self._call("Exec", request[REQUEST], run)
            except ApiError as error:
                return status.failure(error)
            return {}

        attach = target.subresource == "attach"
        return await self._execs.serve(request, target.namespace, target.name, call, attach=attach)

    async def restores(self, request: web.Request) -> web.Response:
        """Answer a request for the count of restores, which every authenticated caller may read."""
        traced = request[REQUEST]
        read = partial(self._api.restores, api_pb2.RestoresRequest())
        found = await self._call("Restores", traced, partial(self._requests.answer, traced, (), read, writes=False))
        return json_response({"count": found.count, "revision": found.revision})

    async def usage(self, request: web.Request, target: RequestTarget) -> web.StreamResponse:
        """Answer a request for the metrics of pods or nodes."""

        def ask_agents(asked: api_pb2.UsageRequest) -> Awaitable[api_pb2.UsageResponse]:
            return self._authorized("Usage", request[REQUEST], partial(self._api.running.usage, asked))

        request[REQUEST].operation = request_attributes(request, target)
        return json_response(await usage.measured(partial(self._listed, request), ask_agents, target, request.query))

    async def _forward(self, request: web.Request, target: RequestTarget) -> web.StreamResponse:
        # If the pod does not exist, respond with an HTTP error. Later failures are reported on the streams of the
        # client.
        await self._stored(request, target)

        async def connect(inputs: Any, write: Callable[[Any], Awaitable[None]]) -> str:
            request[REQUEST].restart_deadline()
            run = partial(self._requests.forward, request[REQUEST], inputs, _HttpStream(request, None, write))
            try:
                await self._call("Forward", request[REQUEST], run)
            except ApiError as error:
                return error.message
            return ""

        return await self._forwards.serve(request, target.namespace, target.name, connect)

    # -- writes -----------------------------------------------------------------------------------------------------

    async def _create(self, request: web.Request, target: RequestTarget) -> web.StreamResponse:
        wanted = query_parameters.write_options(request)
        obj = await bodies.sent(request, target)
        meta = obj.metadata
        # Kubernetes checks the version only when it stores the object, and only if it is a number other than 0.
        if meta.resourceVersion and (wanted.dry_run or not re.fullmatch("0*[1-9][0-9]*", meta.resourceVersion)):
            meta.ClearField("resourceVersion")
        stored = await self._write("Create", request, target, self._operations.create, obj, wanted)
        return await self._one(request, stored, status=201)

    async def _update(self, request: web.Request, target: RequestTarget) -> web.StreamResponse:
        wanted = query_parameters.write_options(request)
        obj = await bodies.sent(request, target)
        written = await self._write("Update", request, target, self._operations.update, obj, wanted)
        return await self._one(request, written.stored, status=201 if written.created else 200)

    async def _update_status(self, request: web.Request, target: RequestTarget) -> web.StreamResponse:
        wanted = query_parameters.write_options(request)
        obj = await bodies.sent(request, target)
        if not obj.metadata.resourceVersion:
            obj.metadata.resourceVersion = ANY_VERSION
        written = await self._write("UpdateStatus", request, target, self._operations.update_status, obj, wanted)
        return await self._one(request, written.stored)

    async def _patch(self, request: web.Request, target: RequestTarget) -> web.StreamResponse:
        type_ = request_parsing.patch_type(request)
        written = await self._patched(request, target, type_, await bodies.read(request))
        return await self._one(request, written.stored, status=201 if written.created else 200)

    async def _update_part(self, request: web.Request, target: RequestTarget) -> web.StreamResponse:
        """Update a subresource that can only be patched, by a patch that replaces the whole object."""
        obj = await bodies.sent(request, target)
        if obj.metadata.resourceVersion == ANY_VERSION:
            obj.metadata.ClearField("resourceVersion")
        body = json.dumps([{"op": "replace", "path": "", "value": to_dict(obj)}]).encode()
        written = await self._patched(request, target, PatchType.JSON, body)
        return await self._one(request, written.stored)

    async def _patched(self, request: web.Request, target: RequestTarget, type_: PatchType, body: bytes) -> WriteResult:
        wanted = query_parameters.write_options(request)
        force = request.method == "PATCH" and request_parsing.flag(request, "force")
        patch = Patch(target.namespace, target.name, type_, body, target.subresource, force)
        try:
            return await self._write("Patch", request, target, self._operations.patch, patch, wanted)
        except DecodingError as error:
            is_patch = request.method == "PATCH" and type_ is not PatchType.APPLY
            raise (status.invalid_patch(error) if is_patch else bad_request(error.message)) from error
        except UidConflictError as error:
            if request.method != "PATCH":
                raise
            faults = FieldErrors()  # only in a complete object is the uid a precondition
            faults.invalid("metadata.uid", error.uid, "field is immutable")
            raise invalid(target.kind, target.name, faults) from error

    async def _delete(self, request: web.Request, target: RequestTarget) -> web.StreamResponse:
        kind, wanted = target.kind, await sent_options(request, target.kind)
        deleted = await self._deleted(request, target, wanted)
        stored = deleted.stored
        obj = stored.message()
        if not is_gone(kind, obj):  # it stays until its finalizers are removed or its agent has stopped it
            is_accepted = wanted.HasField("orphanDependents") and not wanted.orphanDependents
            return await self._one(request, stored, status=202 if is_accepted else 200)
        if not kind.returns_deleted:
            return warned(request, json_response(gone(kind, obj)))
        if deleted.metadata_before is not None:
            as_before_deletion(kind, obj, deleted.metadata_before)
            stored = Stored.of(kind, obj)
        return await self._one(request, stored)

    async def _deleted(self, request: web.Request, target: RequestTarget, sent: DeleteOptions) -> DeleteResult:
        asked = deletion(target, sent)
        wanted = deletion_write_options(request, sent)
        try:
            return await self._write("Delete", request, target, self._operations.delete, asked, wanted)
        except ConflictError as error:
            if target.kind.qualified != "namespaces":  # a failed precondition names the kind, not the resource
                error.subject = ErrorSubject(target.kind.kind, target.name, target.kind.group)
            raise

    async def _delete_all(self, request: web.Request, target: RequestTarget) -> web.StreamResponse:
        """Delete the selected objects, and answer with their states before the deletion."""
        wanted = await sent_options(request, target.kind)
        page = await self._page(request, target)
        for item in page.items:
            request[REQUEST].restart_deadline()
            name = item.message().metadata.name
            with suppress(NotFoundError):  # another client may have deleted the object first
                await self._deleted(request, dataclasses.replace(target, name=name), wanted)
        return await self._many(request, page)

    async def _evict(self, request: web.Request, target: RequestTarget) -> web.StreamResponse:
        traced = request[REQUEST]
        sent = eviction_options(request, target, await bodies.value(request))
        evict = partial(self._operations.evict, traced, deletion(target, sent), deletion_write_options(request, sent))
        try:
            await self._authorized("Evict", traced, evict, writes=True)
        except ConflictError as error:
            error.subject = error.subject or ErrorSubject(target.kind.kind, target.name)
            raise
        return warned(request, json_response(status.success(code=201), status=201))

    async def _bind(self, request: web.Request, target: RequestTarget) -> web.StreamResponse:
        traced = request[REQUEST]
        binding = special_writes.binding(request, target, await bodies.value(request))
        bind = partial(self._operations.bind, traced, [binding], query_parameters.write_options(request))
        (result,) = await self._authorized("Bind", traced, bind, writes=True)
        special_writes.check_bound(binding.name, result)
        return warned(request, json_response(status.success(code=201), status=201))

    # -- scale ------------------------------------------------------------------------------------------------------

    async def _get_scale(self, request: web.Request, target: RequestTarget) -> web.StreamResponse:
        stored = await self._stored(request, target)
        return json_response(scale_of(target.kind, as_answered(stored.message())))

    async def _set_scale(self, request: web.Request, target: RequestTarget) -> web.StreamResponse:
        written = await self._patched(request, target, *await scale.patch_of(request))
        return warned(request, json_response(scale_of(target.kind, as_answered(written.stored.message()))))


_Serve = Callable[[ObjectApi, web.Request, RequestTarget], Awaitable[web.StreamResponse]]
_OF_ONE: Final[dict[str, _Serve]] = {
    "GET": ObjectApi._get, "PUT": ObjectApi._update, "PATCH": ObjectApi._patch,
    "DELETE": ObjectApi._delete,
}  # fmt: skip
_OF_MANY: Final[dict[str, _Serve]] = {
    "GET": ObjectApi._list, "POST": ObjectApi._create, "DELETE": ObjectApi._delete_all,
}  # fmt: skip
_OF_BINDINGS: Final[dict[str, _Serve]] = {"POST": ObjectApi._bind}
_SUBRESOURCES: Final[dict[tuple[str, str], _Serve]] = {
    ("GET", "status"): ObjectApi._get,
    ("PUT", "status"): ObjectApi._update_status,
    ("PATCH", "status"): ObjectApi._patch,
    **{("GET", part): ObjectApi._get for part in POD_PARTS},
    **{("PUT", part): ObjectApi._update_part for part in POD_PARTS},
    **{("PATCH", part): ObjectApi._patch for part in POD_PARTS},
    ("GET", "scale"): ObjectApi._get_scale,
    ("PUT", "scale"): ObjectApi._set_scale,
    ("PATCH", "scale"): ObjectApi._set_scale,
    ("GET", "log"): ObjectApi._logs,
    ("POST", "eviction"): ObjectApi._evict,
    ("POST", "binding"): ObjectApi._bind,
    ("GET", "approval"): ObjectApi._get,
    ("PATCH", "approval"): ObjectApi._patch,
    ("PUT", "approval"): ObjectApi._update_part,
    ("PUT", "finalize"): ObjectApi._update_part,
    ("GET", "exec"): ObjectApi._exec,
    ("POST", "exec"): ObjectApi._exec,
    ("GET", "attach"): ObjectApi._exec,
    ("POST", "attach"): ObjectApi._exec,
    ("GET", "portforward"): ObjectApi._forward,
    ("POST", "portforward"): ObjectApi._forward,
}


def _method_of(http_method: str, verb: str, target: RequestTarget) -> _Serve:
    """Choose the method that serves a request. Raises ApiError if there is none."""
    kind = target.kind
    found: _Serve | None = None
    if not kind.has_go_type and kind.namespaced and not target.namespace and verb not in ("list", "watch"):
        raise status.no_such_resource()
    if verb == "watch":
        found = ObjectApi._watch if http_method == "GET" and kind is not special_writes.BINDING else None
    elif target.subresource:
        if target.subresource not in [name for name, *_ in discovery.subresources(kind)]:
            if message_class(kind) is not None:
                raise status.no_such_resource()
            raise NotFoundError(Code.NOT_FOUND, f'{kind.qualified} "{target.name}" not found', reason="NotFound")
        found = _SUBRESOURCES.get((http_method, target.subresource))
    elif kind is special_writes.BINDING:
        found = _OF_BINDINGS.get(http_method)
    elif target.name:
        found = _OF_ONE.get(http_method)
    elif verb == "list" or (verb in discovery.verbs_of(kind) and not _lacks_namespace(target)):
        found = _OF_MANY.get(http_method)
    if found is None:
        raise status.no_such_method()
    return found


def _lacks_namespace(target: RequestTarget) -> bool:
    return target.kind.namespaced and not (target.namespace or target.has_empty_namespace)


def _check_names(target: RequestTarget, verb: str) -> None:
    """Refuse a name or namespace that no object can have. Only lists and watches may cover all namespaces."""
    if (target.name or target.subresource) and (problem := check_path_segment(target.name)):
        raise bad_request(f"Name parameter invalid: {target.name[:300]!r}: {problem}")
    is_needed = target.kind.namespaced and verb not in ("list", "watch")
    if (target.namespace or is_needed) and (problem := check_path_segment(target.namespace)):
        raise bad_request(f"Namespace parameter invalid: {target.namespace[:300]!r}: {problem}")


async def _break_off(request: web.Request, response: web.StreamResponse, error: ApiError) -> None:
    """End a stream whose format has no errors, so that the client cannot take it for complete."""
    _log.info("event=stream_broken_off path=%s reason=%r", request.path, error.message)
    if isinstance(response, MessageStream):
        await response.fail(error.message)
    elif request.transport is not None:
        request.transport.close()


def _expire(limit: asyncio.Timeout) -> None:
    if not limit.expired():
        limit.reschedule(0)


def _form_for(request: web.Request, verb: str, kind: Kind) -> ResponseForm:
    """Choose the format in which objects of a kind are serialized for a request."""
    form = form_of(request, verb, has_message=kind is special_writes.BINDING or message_class(kind) is not None)
    # The audit log can include only JSON.
    return WHOLE if form.is_protobuf and not form.kind and records_answer(request) else form


async def _in_chunks(pieces: Pieces, clock: Clock) -> AsyncIterator[bytes]:
    turns, first, size_bytes = CooperativeLoop(clock), 0, 0
    for end, piece in enumerate(pieces, 1):
        size_bytes += len(piece)
        if size_bytes >= _CHUNK_BYTES or end == len(pieces):
            await turns.give()
            yield b"".join(pieces[first:end])
            first, size_bytes = end, 0


def _typed(body: bytes, form: ResponseForm = WHOLE, status: int = 200) -> web.Response:
    return web.Response(body=body, status=status, headers={"Content-Type": form.content_type})


async def _log_bytes(chunk: api_pb2.LogChunk) -> Sequence[bytes]:
    return (chunk.data,)


async def _log_text(chunk: api_pb2.LogChunk) -> Sequence[bytes]:
    return (base64.b64encode(chunk.data),)


def warned(request: web.Request, response: web.Response) -> web.Response:
    """Add the warnings of a request to its response."""
    for warning in request[REQUEST].warnings.told():
        response.headers.add("Warning", f"299 - {json.dumps(warning)}")
    return response
