"""The HTTP API of Kubernetes.

The path and method of a request determine its kind, its object and the call of ``api.service`` that answers it. gRPC
clients use the same calls. The answer is JSON, a Table if kubectl requests one, or a Kubernetes Status if the call
failed.

Request bodies may be JSON, YAML or protobuf, which ``kubectl create`` sends. Answers have the same formats; see
``negotiation``.
"""

from __future__ import annotations

import asyncio
import base64
import dataclasses
import io
import json
import logging
import re
from collections.abc import Awaitable, Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, nullcontext, suppress
from typing import Any, Final

from aiohttp import web

from controlplane.api.access.gate import Access, forbidden
from controlplane.api.kinds import ServedKinds
from controlplane.api.lifecycle import POD_PARTS, is_gone
from controlplane.api.patches.codec import message_class, to_dict
from controlplane.api.registry import BUILT_IN, Kind, invalid
from controlplane.api.request import Request, new_request_id
from controlplane.api.rules.rbac import Attributes
from controlplane.api.scale import scale_of
from controlplane.api.service import SERVICE_NAMES, ResourceService
from controlplane.api.stored.byte_limited_cache import ByteLimitedCache
from controlplane.api.stored.listing import Page, token_at, token_at_newest, too_large_version
from controlplane.api.stored.objects import Stored
from controlplane.api.stored.selectors import required_value
from controlplane.api.stored.watching import ANY_VERSION, parse_resource_version
from controlplane.base.clock import Clock
from controlplane.base.cooperative import call_cooperatively
from controlplane.base.errors import Code, StatusError, StoppedError
from controlplane.base.http import json_response
from controlplane.base.identity import Identity, IdentityKind
from controlplane.base.limits import MIB
from controlplane.base.long_steps import works_on
from controlplane.base.rand import Rand, SystemRand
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
from controlplane.rest import (
    bodies,
    discovery,
    issuer,
    openapi,
    options,
    parameters,
    reviews,
    scale,
    special_writes,
    status,
    usage,
)
from controlplane.rest.aggregator import Aggregator
from controlplane.rest.audit import AuditRecorder, records_answer
from controlplane.rest.deletion import as_before_deletion, deletion, eviction, gone, sent_options
from controlplane.rest.exec import ExecClients
from controlplane.rest.extension_discovery import ExtensionApi, with_schemas
from controlplane.rest.flow import DUMP_PATHS, HttpFlow
from controlplane.rest.forward import PortForwards
from controlplane.rest.messages import MessageStream, is_websocket
from controlplane.rest.negotiation import FORM, WHOLE, ResponseForm, form_of, in_wanted_format, is_converted
from controlplane.rest.parameters import REQUEST, RequestTarget, request_attributes, target_of
from controlplane.rest.proxy import Proxy, proxy_target
from controlplane.rest.relay import begin_response
from controlplane.rest.tables import ObjectTexts, as_listed, shown
from controlplane.rest.watches import EventWriter
from controlplane.transport.authorization import authorize
from controlplane.transport.tls import DENIED, identity_in

__all__ = ["Authenticate", "KubernetesApi"]

_log = logging.getLogger("quarterdeck.rest")

_SERVICE: Final = "/quarterdeck.v1.Resources/"
#: Longer lists are sent as a file, in pieces. Otherwise HTTP and TLS would each copy the whole list, in one step.
_AT_ONCE_BYTES_MAX: Final = MIB
#: WebSocket subprotocols for logs: base64, or binary data, which is the default.
_BASE64: Final = "base64.binary.k8s.io"
_LOG_PROTOCOLS: Final = ("binary.k8s.io", _BASE64)
#: Subresources whose answer is not the object that was written.
_OTHER_ANSWER: Final = ("eviction", "scale")
#: Subresources whose answer is a stream that lasts as long as the client wants.
_STREAMED: Final = ("attach", "exec", "log", "portforward")

#: Returns the client certificate of a connection, in the format of ``auth_context()`` in grpc.
Authenticate = Callable[[web.BaseRequest], Mapping[str, Sequence[bytes]]]


class _HttpStream:
    """Sends the answers of a call to an HTTP client.

    The service sends initial metadata when a watch is open or a command is running. At that point ``response`` is
    prepared, if it is given. Earlier failures become HTTP errors.
    """

    def __init__(
        self, request: web.Request, response: web.StreamResponse | None, write: Callable[[Any], Awaitable[None]]
    ) -> None:
        self._request = request
        self._response = response
        self._write = write

    async def send_initial_metadata(self, metadata: Any) -> None:
        if self._response is not None:
            await begin_response(self._request, self._response)

    async def write(self, message: Any) -> None:
        await self._write(message)


@contextmanager
def _api_errors(name: str, request: Request) -> Iterator[None]:
    """Check that the identity in the client certificate may use the service. Convert every error to an ApiError."""
    try:
        if request.identity is not None:
            authorize(request.identity, _SERVICE + name)
        yield
    except ApiError:
        raise
    except StatusError as error:
        raise ApiError(error.code, error.message, unknown_outcome=error.unknown_outcome) from error
    except StoppedError as error:
        raise ApiError(Code.UNAVAILABLE, "the replica is shutting down: try another") from error
    except ConnectionError:  # the client has disconnected
        raise
    except Exception as error:
        _log.exception("event=request_failed id=%s operation=%r", request.id, request.description)
        text = f"internal error; the replica's log has it under the id {request.id}"
        raise ApiError(Code.INTERNAL, text) from error


def _over_http(identity: Identity | None) -> Identity | None:
    """Treat the certificate of a node as that of a kubelet, because Kubernetes gives kubelets the same subject."""
    is_node = identity is not None and identity.kind is IdentityKind.NODE
    return dataclasses.replace(identity, kind=IdentityKind.KUBELET) if identity and is_node else identity


class KubernetesApi:
    """Serve ``/api``, ``/apis``, ``/openapi`` and the discovery of the token issuer."""

    def __init__(
        self,
        service: ResourceService,
        kinds: ServedKinds,
        authenticate: Authenticate,
        clock: Clock,
        *,
        access: Access | None = None,
        refresh: Callable[[], Awaitable[None]] | None = None,
        audit: AuditRecorder | None = None,
        proxy: Proxy | None = None,
        aggregator: Aggregator | None = None,
        rand: Rand | None = None,
    ) -> None:
        """
        Args:
            access: authenticates callers before their bodies are read, and answers reviews. None disables both.
            refresh: updates ``kinds``. It is called before the server reports that a kind does not exist.
            audit: records every request. None disables the audit log.
            proxy: serves the proxy subresources. None disables them.
            aggregator: forwards requests to extension API servers. None disables it.
            rand: generates request ids.
        """
        self.refresh = refresh
        self._audit = audit
        self._proxy = proxy
        self._aggregator = aggregator
        self._access = access
        self._service = service
        self.kinds = kinds
        self._authenticate = authenticate
        self._clock = clock
        self._rand = rand or SystemRand()
        self._texts = ObjectTexts(clock)
        #: Serialized events, shared by all watches that request the same format.
        self._events = ByteLimitedCache[bytes](16 << 20)
        self._flow = HttpFlow(service.flow, access, clock)
        self._execs = ExecClients()
        self._forwards = PortForwards()

    @property
    def versions(self) -> dict[str, str]:
        """The fields of ``/version``."""
        return discovery.release()

    def routes(self) -> list[web.RouteDef]:
        """The routes of this API, for the HTTP server."""
        paths = [f"/{top}{rest}" for top in ("api", "apis", "openapi") for rest in ("", "/{path:.*}")]
        of_issuer = [web.route("GET", path, self._answer) for path in issuer.PATHS if self._access is not None]
        dumps = [web.route("GET", path, self._answer) for path in DUMP_PATHS]
        return [*(web.route("*", path, self._answer) for path in paths), *of_issuer, *dumps]

    def recorded(self, routes: Iterable[web.RouteDef]) -> list[web.RouteDef]:
        """Wrap the routes of another API, so that their requests also pass flow control and the audit log."""

        def around(route: web.RouteDef) -> web.RouteDef:
            async def admitted(request: web.Request) -> web.StreamResponse:
                try:
                    await self._flow.enter(request)
                except ApiError as error:
                    return status.respond(status.failure(error))
                return await route.handler(request)

            async def handle(request: web.Request) -> web.StreamResponse:
                try:
                    return await self._recorded(request, admitted)
                finally:
                    request[REQUEST].leave_flow_control()

            return web.route(route.method, route.path, handle)

        return [around(route) for route in routes]

    @works_on(lambda said: f"{said['request'].method} {said['request'].path}")
    async def _answer(self, request: web.Request) -> web.StreamResponse:
        code = None
        try:
            response = await self._recorded(request, self._answer_plainly)
            await in_wanted_format(request, response)
            await self._flow.finish(request, response)
            code = response.status
            if code == 401:
                DENIED.labels("nobody", SERVICE_NAMES[0]).inc()
            return response
        finally:
            request[REQUEST].end(code)

    async def _recorded(
        self, request: web.Request, answer: Callable[[web.Request], Awaitable[web.StreamResponse]]
    ) -> web.StreamResponse:
        """Assign an id to a request, answer the request, and record it in the audit log."""
        request[REQUEST] = made = Request(
            self._clock,
            Attributes(request.method.lower(), url=request.path),
            id=parameters.given_id(request) or new_request_id(self._rand),
            address=f"http:{request.remote}",
            headers=parameters.caller_headers(request),
        )
        try:
            made.identity = _over_http(identity_in(self._authenticate(request)))
        except StatusError as error:  # the certificate contains no valid identity
            return status.respond(status.failure(ApiError(error.code, error.message)))
        if self._audit is not None:
            response = await self._audit.of_http(request, answer)
        else:
            response = await answer(request)
        if not response.prepared:
            response.headers["Audit-Id"] = made.id
        return response

    async def _answer_plainly(self, request: web.Request) -> web.StreamResponse:
        try:
            if "Authorization" in request.headers and not request.secure and self._access and self._access.certificates:
                text = "a token is taken over HTTPS only; this one went over the network for all to read"
                raise ApiError(Code.UNAUTHENTICATED, text, reason="Unauthorized")
            if request.body_exists and self._access is not None:  # authenticate the caller before the body is read
                await self._access.authenticated(request[REQUEST])
            await self._flow.enter(request)
            if request.path in DUMP_PATHS:
                return await self._flow.dump(request)
            if self._access is not None and request.path in issuer.PATHS:
                return await issuer.answer(self._access, request)
            return await self._route(request)
        except ApiError as error:
            return status.respond(status.failure(error))
        except StatusError as error:  # the certificate contains no valid identity
            return status.respond(status.failure(ApiError(error.code, error.message)))

    async def _route(self, request: web.Request) -> web.StreamResponse:
        parts = parameters.path_parts(request)
        top, parts = parts[0], parts[1:]
        if top == "openapi":
            return await self._openapi(request, "/".join(parts))
        length = 1 if top == "api" else 2
        if not parts:
            return await self._groups(request, core=top == "api")
        if len(parts) < length:
            return await self._group(request, parts[0])
        api_version = "/".join(parts[:length])
        if self._aggregator is not None and top == "apis" and (server := self._aggregator.find(api_version)):
            request[REQUEST].leave_flow_control()  # the other server has its own
            return await self._aggregator.forward(request, server)
        if self._proxy is not None and "proxy" in parts and (proxied := proxy_target(request)):
            return await self._proxy.serve(request, proxied)
        return await self._serve_locally(request, top, api_version, parts[length:])

    async def _serve_locally(
        self, request: web.Request, top: str, api_version: str, parts: Sequence[str]
    ) -> web.StreamResponse:
        """Answer a request for an API that this replica serves itself. ``parts`` is the path after the version."""
        if api_version == usage.API_VERSION and parts:
            return await self._usage(request, target_of(usage.KINDS, api_version, parts))
        review = reviews.find(api_version, parts)
        if review is not None and self._access is not None:
            return await self._review(request, self._access, review)
        if top == "apis" and self.refresh is not None and not self._knows(api_version, parts):
            await self._check_stranger(request)
            await self.refresh()
        if not discovery.serves(self.kinds, api_version) or (top == "api") != ("/" not in api_version):
            group = api_version.partition("/")[0]
            if top == "api" or any(kind.group == group for kind in BUILT_IN):
                raise status.no_such_resource()
            return _no_such_path()
        if not parts:
            if request.method != "GET":
                raise status.no_such_method()
            return json_response(discovery.resources(self.kinds, api_version))
        target = target_of(self.kinds, api_version, parts)
        target = target or target_of(special_writes.BINDINGS, api_version, parts)
        if target is None:
            raise status.no_such_resource()
        try:
            return await self._serve_target(request, target)
        except ApiError as error:
            name = target.name or request.get(bodies.NAMED, "")
            return _warned(request, status.respond(status.failure(status.about(target.kind, name, error))))

    async def _review(self, request: web.Request, access: Access, target: RequestTarget) -> web.Response:
        if request.method != "POST":
            raise status.no_such_method()
        form_of(request, "create", has_table=False)
        manager = options.write_options(request).field_manager
        request[REQUEST].warnings = options.request_warnings(request)
        try:
            answer = await reviews.answer(access, request[REQUEST], target, await bodies.value(request), manager)
        except ApiError as error:
            status.about(target.kind, target.name, error)
            raise
        return _warned(request, json_response(answer, status=201))

    async def _serve_target(self, request: web.Request, target: RequestTarget) -> web.StreamResponse:
        """Answer a request for an object or a collection."""
        traced, kind = request[REQUEST], target.kind
        traced.operation = attributes = request_attributes(request, target)
        serve = _method_of(request.method, attributes.verb, target)
        if target.name and (problem := check_path_segment(target.name)):
            raise bad_request(f"Name parameter invalid: {target.name[:300]!r}: {problem}")
        traced.warnings = options.request_warnings(request)
        traced.warnings.warn(filter(None, [kind.deprecation]))
        if target.subresource in _STREAMED:
            return await serve(self, request, target)
        request[FORM] = form = _form_for(request, attributes.verb, kind)
        timeout_s = None if attributes.verb == "watch" else parameters.timeout_s(request)
        try:
            async with nullcontext() if timeout_s is None else asyncio.timeout(timeout_s):
                if request.method != "GET" and form is WHOLE and target.subresource not in _OTHER_ANSWER:
                    traced.before_commit = self._texts.draft_soon
                return await serve(self, request, target)
        except TimeoutError as error:
            text = "Timeout: the request did not complete within the requested timeout"
            raise ApiError(Code.DEADLINE_EXCEEDED, text, reason="Timeout", subject=ErrorSubject()) from error

    def _extensions(self) -> list[ExtensionApi]:
        return [] if self._aggregator is None else self._aggregator.apis()

    async def _groups(self, request: web.Request, *, core: bool) -> web.Response:
        """Answer ``/api`` (with ``core``) or ``/apis``."""
        if "as=APIGroupDiscoveryList" not in request.headers.get("Accept", ""):
            found = discovery.versions(request.host) if core else discovery.groups(self.kinds, self._extensions())
            return json_response(found)
        if self._aggregator is not None and not core:
            await self._aggregator.wait_for_new_servers()
        content_type = "application/json;g=apidiscovery.k8s.io;v=v2;as=APIGroupDiscoveryList"
        body = discovery.aggregated(self.kinds, self._extensions(), core=core)
        return web.Response(body=body, headers={"Content-Type": content_type, "Vary": "Accept"})

    async def _openapi(self, request: web.Request, path: str) -> web.StreamResponse:
        """Answer ``/openapi/PATH``."""
        if path == "v2":
            # Use the first of the two formats that the client names.
            protobuf = "protobuf" in request.headers.get("Accept", "").partition("json")[0]
            body = await call_cooperatively(MIB, openapi.v2_document, self.kinds, protobuf=protobuf)
            content_type = openapi.V2_CONTENT_TYPE if protobuf else WHOLE.content_type
            return web.Response(body=body, headers={"Content-Type": content_type})
        if path == "v3":
            return json_response(with_schemas(openapi.index(self.kinds), self._extensions()))
        if not path.startswith("v3/"):
            return _no_such_path()
        if self._aggregator is not None and (server := self._aggregator.find(path.removeprefix("v3/apis/"))):
            return await self._aggregator.forward(request, server)
        text = await call_cooperatively(MIB, openapi.document_text, self.kinds, path.removeprefix("v3/"))
        return _no_such_path() if text is None else _typed(text)

    async def _group(self, request: web.Request, name: str) -> web.Response:
        """Answer ``/apis/GROUP``."""
        found = discovery.group(self.kinds, name, self._extensions())
        if found is None and self.refresh is not None:
            await self._check_stranger(request)
            await self.refresh()
            found = discovery.group(self.kinds, name, self._extensions())
        return _no_such_path() if found is None else json_response(found)

    async def _check_stranger(self, request: web.Request) -> None:
        """Check that the caller may use a kind that is not known here. Otherwise callers without permissions could
        cause reads of the store.

        Raises:
            ApiError: the caller is not authenticated (Unauthorized) or has no permission (Forbidden).
        """
        if self._access is None:
            return
        caller = await self._access.caller(request[REQUEST])
        asked, _ = parameters.path_attributes(request)
        if caller.limited and not asked.url and not await self._access.why(caller.user, asked):
            raise forbidden(caller.user, asked)

    def _knows(self, api_version: str, parts: Sequence[str]) -> bool:
        if parts:
            return target_of(self.kinds, api_version, parts) is not None
        return discovery.serves(self.kinds, api_version)

    # -- one call ---------------------------------------------------------------------------------------------------

    async def _call(self, name: str, message: Any, request: web.Request) -> Any:
        """Call the service and return its answer.

        Raises:
            ApiError: the call failed.
        """
        traced = request[REQUEST]
        with _api_errors(name, traced):
            return await self._service.answer(name, message, traced)

    async def _call_stream(
        self,
        name: str,
        message: Any,
        request: web.Request,
        write: Callable[[Any], Awaitable[None]],
        response: web.StreamResponse | None = None,
    ) -> None:
        """Call the service and pass its answers to ``write``. For ``response``, see :class:`_HttpStream`.

        Raises:
            ApiError: the call failed.
        """
        traced = request[REQUEST]
        with _api_errors(name, traced):
            await self._service.stream(name, message, traced, _HttpStream(request, response, write))

    async def _object(self, method: str, message: Any, request: web.Request) -> Any:
        """Call a method of the service that returns an object, and return the message of the object."""
        answer = await self._call(method, message, request)
        wrapped = api_pb2.Object.FromString(answer) if isinstance(answer, bytes) else answer
        return getattr(wrapped, wrapped.WhichOneof("kind") or "unstructured")

    async def _stored(self, request: web.Request, target: RequestTarget) -> Stored:
        """Read the object that the path refers to."""
        asked = api_pb2.GetRequest(resource=target.kind.request_name, namespace=target.namespace, name=target.name)
        found: Stored = await self._call("Get", asked, request)
        return found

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
        return _warned(request, await self._one(request, target.kind, stored.raw, stored.mod_revision))

    async def _revision_from(self, wanted: int, request: web.Request, target: RequestTarget) -> int:
        """Return the newest revision. Raises ApiError if it is older than ``wanted``."""
        asked = api_pb2.ListRequest(resource=target.kind.request_name, namespace=target.namespace, limit=1)
        page: Page = await self._call("List", asked, request)
        if wanted > page.revision:
            raise too_large_version(wanted, page.revision)
        return page.revision

    async def _one(
        self, request: web.Request, kind: Kind, raw: bytes, revision: int, *, status: int = 200
    ) -> web.Response:
        """Respond with an object in the requested format."""
        return _typed(await self._texts.one(request[FORM], kind, raw, revision), request[FORM], status)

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
        wanted = options.list_options(request)
        asked = api_pb2.ListRequest(
            resource=target.kind.request_name,
            namespace=target.namespace,
            label_selector=request.query.get("labelSelector", ""),
            field_selector=request.query.get("fieldSelector", ""),
            limit=wanted.limit,
            continue_token=token_at(wanted.revision) if wanted.is_exact else wanted.continue_token,
        )
        page: Page = await self._call("List", asked, request)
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
        body = await self._texts.many(form, page.kind, page.items, meta)
        response = _typed(body, form)
        is_read_again = records_answer(request) or (is_converted(request) and not form.is_protobuf)
        if len(body) > _AT_ONCE_BYTES_MAX and not is_read_again:
            response.body = io.BytesIO(body)
        return _warned(request, response)

    async def _watch(self, request: web.Request, target: RequestTarget) -> web.StreamResponse:
        wanted, fields = options.list_options(request, is_watch=True), request.query.get("fieldSelector", "")
        if target.name and not fields:
            fields = "metadata.name=" + re.sub(r"[\\,=]", r"\\\g<0>", target.name)
        elif target.name and required_value(fields, "metadata.name") != target.name:
            raise bad_request("fieldSelector metadata.name doesn't match requested name")
        since = wanted.revision
        if wanted.initial_events == bool(since):
            # The existing objects must not be older than this revision, or the watch begins after the newest change.
            since = await self._revision_from(since, request, target)
        asked = api_pb2.WatchRequest(
            resource=target.kind.request_name,
            namespace=target.namespace,
            label_selector=request.query.get("labelSelector", ""),
            field_selector=fields,
            resource_version="" if wanted.initial_events else str(since),
            bookmarks=parameters.flag(request, "allowWatchBookmarks"),
        )
        writer = EventWriter(
            self._texts,
            self._events,
            target.kind,
            request[FORM],
            framed=not is_websocket(request),
            bookmarks=asked.bookmarks,
            is_list=wanted.initial_events,
        )
        response = web.StreamResponse(headers={"Content-Type": writer.content_type})
        if is_websocket(request):
            offered = parameters.websocket_protocols(request)
            response = MessageStream(request, offered, is_text=not request[FORM].is_protobuf)
        return await self._stream(request, response, "Watch", asked, writer.event, writer.error, wanted.timeout_s)

    async def _stream(
        self,
        request: web.Request,
        response: web.StreamResponse,
        method: str,
        asked: Any,
        write: Callable[[Any], Awaitable[bytes | None]],
        failed: Callable[[dict[str, Any]], bytes] | None = None,
        timeout_s: int = 0,
    ) -> web.StreamResponse:
        """Stream the answers of the service to ``asked``. The response headers are sent when the service starts to
        answer. ``write`` serializes each message. ``failed`` serializes an error that occurs after the headers were
        sent. The stream ends after ``timeout_s``, unless that is 0."""

        async def send(message: Any) -> None:
            data = await write(message)
            if data:
                await begin_response(request, response)
                await response.write(data)

        try:
            async with asyncio.timeout(timeout_s or None) as limit:
                if isinstance(response, MessageStream):
                    response.on_close = lambda: limit.reschedule(0)
                with self._flow.stream(request, response):
                    await self._call_stream(method, asked, request, send, response)
        except TimeoutError:
            pass  # the time limit that the client requested has expired
        except ApiError as error:
            if not response.prepared:
                raise
            if failed is not None:
                await response.write(failed(status.failure(error)))
        except ConnectionError:
            _log.debug("event=stream_gone path=%s", request.path)
            if request.transport is not None:  # the client may still be there, but does not read
                request.transport.abort()
            return response
        finally:
            if isinstance(response, MessageStream):
                response.on_close = None  # the time limit has ended and can no longer be changed
        await begin_response(request, response)
        await response.write_eof()
        return response

    async def _logs(self, request: web.Request, target: RequestTarget) -> web.StreamResponse:
        asked = api_pb2.LogsRequest(
            namespace=target.namespace,
            pod=target.name,
            container=request.query.get("container", ""),
            follow=parameters.flag(request, "follow"),
            tail_lines=parameters.number(request, "tailLines"),
            previous=parameters.flag(request, "previous"),
            timestamps=parameters.flag(request, "timestamps"),
            since_ms=parameters.since_ms(request, self._clock.wall_ms()),
            limit_bytes=parameters.number(request, "limitBytes"),
        )
        if not is_websocket(request):
            response = web.StreamResponse(headers={"Content-Type": "text/plain"})
            return await self._stream(request, response, "Logs", asked, _log_bytes)
        offered = [name for name in parameters.websocket_protocols(request) if name in _LOG_PROTOCOLS]
        is_text = offered[:1] == [_BASE64]
        messages = MessageStream(request, _LOG_PROTOCOLS, is_text=is_text)
        return await self._stream(request, messages, "Logs", asked, _log_text if is_text else _log_bytes)

    async def _exec(self, request: web.Request, target: RequestTarget) -> web.StreamResponse:
        async def call(inputs: Any, response: web.StreamResponse, write: Any) -> dict[str, Any]:
            try:
                await self._call_stream("Exec", inputs, request, write, response)
            except ApiError as error:
                return status.failure(error)
            return {}

        attach = target.subresource == "attach"
        return await self._execs.serve(request, target.namespace, target.name, call, attach=attach)

    async def _usage(self, request: web.Request, target: RequestTarget | None) -> web.StreamResponse:
        async def call(method: str, message: Any) -> Any:
            return await self._call(method, message, request)

        if target is None or target.subresource or request.method != "GET":
            return _no_such_path()
        request[REQUEST].operation = request_attributes(request, target)
        return json_response(await usage.measured(call, target, request.query))

    async def _forward(self, request: web.Request, target: RequestTarget) -> web.StreamResponse:
        # If the pod does not exist, respond with an HTTP error. Later failures are reported on the streams of the
        # client.
        await self._stored(request, target)

        async def connect(inputs: Any, write: Callable[[Any], Awaitable[None]]) -> str:
            request[REQUEST].restart_deadline()
            try:
                await self._call_stream("Forward", inputs, request, write)
            except ApiError as error:
                return error.message
            return ""

        return await self._forwards.serve(request, target.namespace, target.name, connect)

    # -- writes -----------------------------------------------------------------------------------------------------

    async def _create(self, request: web.Request, target: RequestTarget) -> web.StreamResponse:
        asked = api_pb2.CreateRequest(options=options.write_options(request), object=await bodies.sent(request, target))
        meta = getattr(asked.object, target.kind.field).metadata
        # Kubernetes checks the version only when it stores the object, and only if it is a number other than 0.
        if meta.resourceVersion and (asked.options.dry_run or not re.fullmatch("0*[1-9][0-9]*", meta.resourceVersion)):
            meta.ClearField("resourceVersion")
        return await self._written(request, target.kind, await self._object("Create", asked, request), status=201)

    async def _update(self, request: web.Request, target: RequestTarget) -> web.StreamResponse:
        asked = api_pb2.UpdateRequest(options=options.write_options(request), object=await bodies.sent(request, target))
        meta = getattr(asked.object, target.kind.field).metadata
        if target.subresource and not meta.resourceVersion:
            meta.resourceVersion = ANY_VERSION
        obj = await self._object("UpdateStatus" if target.subresource else "Update", asked, request)
        return await self._written(request, target.kind, obj, status=201 if request[REQUEST].warnings.created else 200)

    async def _patch(self, request: web.Request, target: RequestTarget) -> web.StreamResponse:
        type_ = parameters.patch_type(request)
        obj = await self._patched(request, target, type_, await bodies.read(request))
        return await self._written(request, target.kind, obj, status=201 if request[REQUEST].warnings.created else 200)

    async def _update_part(self, request: web.Request, target: RequestTarget) -> web.StreamResponse:
        """Update a subresource that the service offers only for patches, by a patch that replaces the whole object."""
        obj = getattr(await bodies.sent(request, target), target.kind.field)
        if obj.metadata.resourceVersion == ANY_VERSION:
            obj.metadata.ClearField("resourceVersion")
        patch = json.dumps([{"op": "replace", "path": "", "value": to_dict(obj)}]).encode()
        changed = await self._patched(request, target, api_pb2.PatchRequest.JSON, patch)
        return await self._written(request, target.kind, changed)

    async def _written(self, request: web.Request, kind: Kind, obj: Any, *, status: int = 200) -> web.Response:
        """Respond with the written object and the warnings of the write."""
        return _warned(request, await self._one(request, kind, *as_listed(obj), status=status))

    async def _patched(self, request: web.Request, target: RequestTarget, type_: Any, patch: bytes) -> Any:
        asked = api_pb2.PatchRequest(
            resource=target.kind.request_name,
            namespace=target.namespace,
            name=target.name,
            type=type_,
            patch=patch,
            subresource=target.subresource,
            options=options.write_options(request),
            force=request.method == "PATCH" and parameters.flag(request, "force"),
        )
        try:
            return await self._object("Patch", asked, request)
        except DecodingError as error:
            is_patch = request.method == "PATCH" and type_ != api_pb2.PatchRequest.APPLY
            raise (status.invalid_patch(error) if is_patch else bad_request(error.message)) from error
        except UidConflictError as error:
            if request.method != "PATCH":
                raise
            faults = FieldErrors()  # only in a complete object is the uid a precondition
            faults.invalid("metadata.uid", error.uid, "field is immutable")
            raise invalid(target.kind, target.name, faults) from error

    async def _delete(self, request: web.Request, target: RequestTarget) -> web.StreamResponse:
        kind, wanted = target.kind, await sent_options(request, target.kind)
        obj = await self._deleted(request, target, wanted)
        if not is_gone(kind, obj):  # it stays until its finalizers are removed or its agent has stopped it
            is_accepted = wanted.HasField("orphanDependents") and not wanted.orphanDependents
            return await self._written(request, kind, obj, status=202 if is_accepted else 200)
        if not kind.returns_deleted:
            return _warned(request, json_response(gone(kind, obj)))
        if kind.qualified not in ("pods", "namespaces"):
            as_before_deletion(obj)
        return await self._written(request, kind, obj)

    async def _deleted(self, request: web.Request, target: RequestTarget, wanted: DeleteOptions) -> Any:
        try:
            return await self._object("Delete", deletion(request, target, wanted), request)
        except ConflictError as error:
            if target.kind.qualified != "namespaces":  # a failed precondition names the kind, not the resource
                error.subject = ErrorSubject(target.kind.kind, target.name, target.kind.group)
            raise

    async def _delete_all(self, request: web.Request, target: RequestTarget) -> web.StreamResponse:
        """Delete the selected objects, and answer with their states before the deletion."""
        wanted = await sent_options(request, target.kind)
        page = await self._page(request, target)
        for obj in page.objects():
            request[REQUEST].restart_deadline()
            with suppress(NotFoundError):  # another client may have deleted the object first
                await self._deleted(request, dataclasses.replace(target, name=obj.metadata.name), wanted)
        return await self._many(request, page)

    async def _evict(self, request: web.Request, target: RequestTarget) -> web.StreamResponse:
        asked = eviction(request, target, await bodies.value(request))
        try:
            await self._object("Evict", asked, request)
        except ConflictError as error:
            error.subject = error.subject or ErrorSubject(target.kind.kind, target.name)
            raise
        return _warned(request, json_response(status.success(code=201), status=201))

    async def _bind(self, request: web.Request, target: RequestTarget) -> web.StreamResponse:
        asked = api_pb2.BindRequest(
            bindings=[special_writes.binding(request, target, await bodies.value(request))],
            options=options.write_options(request),
        )
        answer: api_pb2.BindResponse = await self._call("Bind", asked, request)
        special_writes.check_bound(asked.bindings[0].name, answer.results[0])
        return _warned(request, json_response(status.success(code=201), status=201))

    # -- scale ------------------------------------------------------------------------------------------------------

    async def _get_scale(self, request: web.Request, target: RequestTarget) -> web.StreamResponse:
        stored = await self._stored(request, target)
        return json_response(scale_of(target.kind, shown(stored.message())))

    async def _set_scale(self, request: web.Request, target: RequestTarget) -> web.StreamResponse:
        obj = await self._patched(request, target, *await scale.patch_of(request))
        return _warned(request, json_response(scale_of(target.kind, shown(obj))))


_Serve = Callable[[KubernetesApi, web.Request, RequestTarget], Awaitable[web.StreamResponse]]
_OF_ONE: Final[dict[str, _Serve]] = {
    "GET": KubernetesApi._get, "PUT": KubernetesApi._update, "PATCH": KubernetesApi._patch,
    "DELETE": KubernetesApi._delete,
}  # fmt: skip
_OF_MANY: Final[dict[str, _Serve]] = {
    "GET": KubernetesApi._list, "POST": KubernetesApi._create, "DELETE": KubernetesApi._delete_all,
}  # fmt: skip
_OF_BINDINGS: Final[dict[str, _Serve]] = {"POST": KubernetesApi._bind}
_SUBRESOURCES: Final[dict[tuple[str, str], _Serve]] = {
    ("GET", "status"): KubernetesApi._get,
    ("PUT", "status"): KubernetesApi._update,
    ("PATCH", "status"): KubernetesApi._patch,
    **{("GET", part): KubernetesApi._get for part in POD_PARTS},
    **{("PUT", part): KubernetesApi._update_part for part in POD_PARTS},
    **{("PATCH", part): KubernetesApi._patch for part in POD_PARTS},
    ("GET", "scale"): KubernetesApi._get_scale,
    ("PUT", "scale"): KubernetesApi._set_scale,
    ("PATCH", "scale"): KubernetesApi._set_scale,
    ("GET", "log"): KubernetesApi._logs,
    ("POST", "eviction"): KubernetesApi._evict,
    ("POST", "binding"): KubernetesApi._bind,
    ("GET", "approval"): KubernetesApi._get,
    ("PATCH", "approval"): KubernetesApi._patch,
    ("PUT", "approval"): KubernetesApi._update_part,
    ("PUT", "finalize"): KubernetesApi._update_part,
    ("GET", "exec"): KubernetesApi._exec,
    ("POST", "exec"): KubernetesApi._exec,
    ("GET", "attach"): KubernetesApi._exec,
    ("POST", "attach"): KubernetesApi._exec,
    ("GET", "portforward"): KubernetesApi._forward,
    ("POST", "portforward"): KubernetesApi._forward,
}


def _method_of(http_method: str, verb: str, target: RequestTarget) -> _Serve:
    """Choose the method that serves a request. Raises ApiError if there is none."""
    kind = target.kind
    found: _Serve | None = None
    if verb == "watch":
        found = KubernetesApi._watch if http_method == "GET" and kind is not special_writes.BINDING else None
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
    elif verb == "list" or (verb in discovery.verbs_of(kind) and kind.namespaced == bool(target.namespace)):
        found = _OF_MANY.get(http_method)
    if found is None:
        raise status.no_such_method()
    return found


def _form_for(request: web.Request, verb: str, kind: Kind) -> ResponseForm:
    """Choose the format in which objects of a kind are serialized for a request."""
    form = form_of(request, verb, has_message=kind is special_writes.BINDING or message_class(kind) is not None)
    # The audit log can include only JSON.
    return WHOLE if form.is_protobuf and not form.kind and records_answer(request) else form


def _typed(body: bytes, form: ResponseForm = WHOLE, status: int = 200) -> web.Response:
    return web.Response(body=body, status=status, headers={"Content-Type": form.content_type})


async def _log_bytes(chunk: api_pb2.LogChunk) -> bytes:
    return chunk.data


async def _log_text(chunk: api_pb2.LogChunk) -> bytes:
    return base64.b64encode(chunk.data)


def _warned(request: web.Request, response: web.Response) -> web.Response:
    for warning in request[REQUEST].warnings.told():
        response.headers.add("Warning", f"299 - {json.dumps(warning)}")
    return response


def _no_such_path() -> web.Response:
    return web.Response(status=404, text="404 page not found\n")
