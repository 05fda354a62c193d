"""The HTTP API of Kubernetes.

The path and method of a request determine its kind, its object and the call of ``api.service`` that answers it. gRPC
clients use the same calls. The answer is JSON, a Table if kubectl requests one, or a Kubernetes Status if the call
failed.

Request bodies may be JSON, YAML or protobuf, which ``kubectl create`` sends. Answers are JSON, which every client
accepts, or protobuf; see ``negotiation``.
"""

from __future__ import annotations

import asyncio
import base64
import dataclasses
import io
import json
import logging
from collections.abc import Awaitable, Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any, Final

from aiohttp import web

from controlplane.api.access.gate import Access, forbidden
from controlplane.api.kinds import ServedKinds
from controlplane.api.lifecycle import POD_PARTS, is_gone
from controlplane.api.registry import Kind
from controlplane.api.request import Request, new_request_id
from controlplane.api.rules.rbac import Attributes
from controlplane.api.scale import scale_of
from controlplane.api.service import SERVICE_NAMES, ResourceService
from controlplane.api.stored.byte_limited_cache import ByteLimitedCache
from controlplane.api.stored.listing import Page, token_at, token_at_newest
from controlplane.api.stored.objects import Stored
from controlplane.base.clock import Clock
from controlplane.base.cooperative import call_cooperatively
from controlplane.base.errors import Code, StatusError, StoppedError
from controlplane.base.http import json_response
from controlplane.base.identity import Identity, IdentityKind
from controlplane.base.limits import MIB
from controlplane.base.long_steps import works_on
from controlplane.base.loop_share import admit_write
from controlplane.base.rand import Rand, SystemRand
from controlplane.kube.encoding.jsonpb import to_json
from controlplane.kube.errors import ApiError
from controlplane.pb.quarterdeck.v1 import api_pb2
from controlplane.rest import (
    bodies,
    discovery,
    issuer,
    openapi,
    parameters,
    reviews,
    scale,
    special_writes,
    status,
    usage,
)
from controlplane.rest.aggregator import Aggregator
from controlplane.rest.audit import AuditRecorder, records_answer
from controlplane.rest.deletion import deletion, eviction, sent_options
from controlplane.rest.exec import ExecClients
from controlplane.rest.extension_discovery import ExtensionApi, with_schemas
from controlplane.rest.forward import PortForwards
from controlplane.rest.messages import MessageStream, is_websocket
from controlplane.rest.negotiation import FORM, WHOLE, ResponseForm, form_of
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
#: Maximum number of concurrent watches and followed logs.
_STREAMS_MAX: Final = 10_000
#: Longer lists are sent as a file, in pieces. Otherwise HTTP and TLS would each copy the whole list, in one step.
_AT_ONCE_BYTES_MAX: Final = MIB
#: WebSocket subprotocols for logs: base64, or binary data, which is the default.
_BASE64: Final = "base64.binary.k8s.io"
_LOG_PROTOCOLS: Final = ("binary.k8s.io", _BASE64)
#: Subresources whose answer is not the object that was written.
_OTHER_ANSWER: Final = ("eviction", "scale")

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
        self._streams = 0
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
        return [*(web.route("*", path, self._answer) for path in paths), *of_issuer]

    def recorded(self, routes: Iterable[web.RouteDef]) -> list[web.RouteDef]:
        """Wrap the routes of another API, so that their requests are also recorded in the audit log."""
        if self._audit is None:
            return list(routes)

        def around(route: web.RouteDef) -> web.RouteDef:
            async def handle(request: web.Request) -> web.StreamResponse:
                return await self._recorded(request, route.handler)

            return web.route(route.method, route.path, handle)

        return [around(route) for route in routes]

    @works_on(lambda said: f"{said['request'].method} {said['request'].path}")
    async def _answer(self, request: web.Request) -> web.StreamResponse:
        code = None
        try:
            response = await self._recorded(request, self._answer_plainly)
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
            if self._access is not None and request.path in issuer.PATHS:
                return await issuer.answer(self._access, request)
            return await self._route(request)
        except ApiError as error:
            return status.respond(status.failure(error))
        except StatusError as error:  # the certificate contains no valid identity
            return status.respond(status.failure(ApiError(error.code, error.message)))

    async def _route(self, request: web.Request) -> web.StreamResponse:
        parts = [part for part in request.path.split("/") if part]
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
        review = reviews.find(api_version, parts) if request.method == "POST" else None
        if review is not None and self._access is not None:
            form_of(request, "create", has_table=False)
            sent = await bodies.value(request)
            answer = await reviews.answer(self._access, request[REQUEST], review, sent)
            return json_response(answer, status=201)
        if top == "apis" and self.refresh is not None and not self._knows(api_version, parts):
            await self._check_stranger(request)
            await self.refresh()
        if not discovery.serves(self.kinds, api_version) or (top == "api") != ("/" not in api_version):
            return _no_such_path()
        if not parts:
            return json_response(discovery.resources(self.kinds, api_version))
        target = target_of(self.kinds, api_version, parts)
        target = target or target_of(special_writes.BINDINGS, api_version, parts)
        if target is None:
            raise ApiError(Code.NOT_FOUND, "the server could not find the requested resource", reason="NotFound")
        request[REQUEST].operation = attributes = request_attributes(request, target)
        has_message = target.kind.is_typed and not records_answer(request)
        request[FORM] = form_of(request, attributes.verb, has_message=has_message)
        serve: _Serve = KubernetesApi._watch if attributes.verb == "watch" else _method_of(request.method, target)
        request[REQUEST].warnings = parameters.request_warnings(request)
        request[REQUEST].warnings.warn(filter(None, [target.kind.deprecation]))
        if request.method != "GET":
            if request[FORM] is WHOLE and target.subresource not in _OTHER_ANSWER:
                request[REQUEST].before_commit = self._texts.draft_soon
            await admit_write((attributes.verb, attributes.resource))
        try:
            return await serve(self, request, target)
        except ApiError as error:
            name = target.name or request.get(bodies.NAMED, "")
            return _warned(request, status.respond(status.about(target.kind, name, status.failure(error))))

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
        stored = await self._stored(request, target)
        return _warned(request, await self._one(request, target.kind, stored.raw, stored.mod_revision))

    async def _one(
        self, request: web.Request, kind: Kind, raw: bytes, revision: int, *, status: int = 200
    ) -> web.Response:
        """Respond with an object in the requested format."""
        return _typed(await self._texts.one(request[FORM], kind, raw, revision), request[FORM], status)

    async def _list(self, request: web.Request, target: RequestTarget) -> web.StreamResponse:
        token, revision = request.query.get("continue", ""), parameters.exact_revision(request)
        asked = api_pb2.ListRequest(
            resource=target.kind.request_name,
            namespace=target.namespace,
            label_selector=request.query.get("labelSelector", ""),
            field_selector=request.query.get("fieldSelector", ""),
            limit=parameters.number(request, "limit") or 0,
            continue_token=token_at(revision) if revision else token,
        )
        try:
            page: Page = await self._call("List", asked, request)
        except ApiError as error:
            if error.reason != "Expired" or not token:
                raise
            failure = status.failure(error)
            text = f"{error.message}, or go on at the newest revision with the continue token of this answer"
            return status.respond({**failure, "message": text, "metadata": {"continue": token_at_newest(token)}})
        meta: dict[str, Any] = {"resourceVersion": str(page.revision)}
        if page.continue_token:
            meta["continue"] = page.continue_token
            if page.remaining:
                meta["remainingItemCount"] = page.remaining
        body = await self._texts.many(request[FORM], target.kind, page.items, meta)
        response = _typed(body, request[FORM])
        if len(body) > _AT_ONCE_BYTES_MAX and not records_answer(request):
            response.body = io.BytesIO(body)
        return _warned(request, response)

    async def _watch(self, request: web.Request, target: RequestTarget) -> web.StreamResponse:
        fields = request.query.get("fieldSelector", "")
        if target.name:
            fields = f"metadata.name={target.name}{',' if fields else ''}{fields}"
        # The client requests a list in the form of a watch: all objects, followed by a bookmark that marks their end.
        is_list = parameters.flag(request, "sendInitialEvents")
        asked = api_pb2.WatchRequest(
            resource=target.kind.request_name,
            namespace=target.namespace,
            label_selector=request.query.get("labelSelector", ""),
            field_selector=fields,
            resource_version="" if is_list else request.query.get("resourceVersion", ""),
            bookmarks=parameters.flag(request, "allowWatchBookmarks"),
        )
        writer = EventWriter(
            self._texts,
            self._events,
            target.kind,
            request[FORM],
            framed=not is_websocket(request),
            bookmarks=asked.bookmarks,
            is_list=is_list,
        )
        response = web.StreamResponse(headers={"Content-Type": writer.content_type})
        if is_websocket(request):
            offered = parameters.websocket_protocols(request)
            response = MessageStream(request, offered, is_text=not request[FORM].is_protobuf)
        return await self._stream(request, response, "Watch", asked, writer.event, failed=writer.error)

    async def _stream(
        self,
        request: web.Request,
        response: web.StreamResponse,
        method: str,
        asked: Any,
        write: Callable[[Any], Awaitable[bytes | None]],
        failed: Callable[[dict[str, Any]], bytes] | None = None,
    ) -> web.StreamResponse:
        """Stream the answers of the service to ``asked``. The response headers are sent when the service starts to
        answer. ``write`` serializes each message. ``failed`` serializes an error that occurs after the headers were
        sent."""
        if self._streams >= _STREAMS_MAX:
            text = f"{_STREAMS_MAX} watches and logs are open on this replica"
            raise ApiError(Code.RESOURCE_EXHAUSTED, text, reason="TooManyRequests")

        async def send(message: Any) -> None:
            data = await write(message)
            if data:
                await begin_response(request, response)
                await response.write(data)

        self._streams += 1
        try:
            timeout_s = parameters.number(request, "timeoutSeconds")
            async with asyncio.timeout(timeout_s or None) as limit:
                if isinstance(response, MessageStream):
                    response.on_close = lambda: limit.reschedule(0)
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
            return response
        finally:
            self._streams -= 1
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
        wrapped = await bodies.sent(request, target)
        asked = api_pb2.CreateRequest(object=wrapped, options=parameters.write_options(request))
        return await self._written(request, target.kind, await self._object("Create", asked, request), status=201)

    async def _update(self, request: web.Request, target: RequestTarget) -> web.StreamResponse:
        wrapped = await bodies.sent(request, target)
        method = "UpdateStatus" if target.subresource else "Update"
        asked = api_pb2.UpdateRequest(object=wrapped, options=parameters.write_options(request))
        return await self._written(request, target.kind, await self._object(method, asked, request))

    async def _patch(self, request: web.Request, target: RequestTarget) -> web.StreamResponse:
        type_ = parameters.patch_type(request)
        obj = await self._patched(request, target, type_, await bodies.read(request))
        return await self._written(request, target.kind, obj, status=201 if request[REQUEST].warnings.created else 200)

    async def _set_pod_part(self, request: web.Request, target: RequestTarget) -> web.StreamResponse:
        """Set the ephemeral containers or the size of a pod. All other fields of the Pod in the body are ignored, so
        the change is made by a patch."""
        pod = (await bodies.sent(request, target)).pod
        patch: list[Any] = [{"op": "replace", "path": "/spec", "value": to_json(pod.spec)}]
        if version := pod.metadata.resourceVersion:
            patch.append({"op": "add", "path": "/metadata/resourceVersion", "value": version})
        changed = await self._patched(request, target, api_pb2.PatchRequest.JSON, json.dumps(patch).encode())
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
            subresource=target.subresource if target.subresource in ("status", *POD_PARTS) else "",
            options=parameters.write_options(request),
            force=parameters.flag(request, "force"),
        )
        return await self._object("Patch", asked, request)

    async def _delete(self, request: web.Request, target: RequestTarget) -> web.StreamResponse:
        asked = deletion(request, target, await sent_options(request))
        obj = await self._object("Delete", asked, request)
        if is_gone(target.kind, obj):
            return _warned(request, json_response(_gone(target, obj)))
        # The object still exists until its finalizers are removed or its agent has stopped it.
        return await self._written(request, target.kind, obj)

    async def _delete_all(self, request: web.Request, target: RequestTarget) -> web.StreamResponse:
        options = await sent_options(request)
        listed = api_pb2.ListRequest(
            resource=target.kind.request_name,
            namespace=target.namespace,
            label_selector=request.query.get("labelSelector", ""),
            field_selector=request.query.get("fieldSelector", ""),
        )
        page: Page = await self._call("List", listed, request)
        items = []
        for obj in page.objects():
            one = RequestTarget(target.kind, obj.metadata.namespace, obj.metadata.name)
            request[REQUEST].restart_deadline()
            try:
                items.append(as_listed(await self._object("Delete", deletion(request, one, options), request)))
            except ApiError as error:
                if error.code is not Code.NOT_FOUND:  # another client may have deleted the object first
                    raise
        meta = {"resourceVersion": str(page.revision)}
        return _warned(request, _typed(await self._texts.many(request[FORM], target.kind, items, meta), request[FORM]))

    async def _evict(self, request: web.Request, target: RequestTarget) -> web.StreamResponse:
        sent = await bodies.value(request)
        await self._object("Evict", eviction(request, target, sent), request)
        return _warned(request, json_response(status.success(code=201), status=201))

    async def _bind(self, request: web.Request, target: RequestTarget) -> web.StreamResponse:
        asked = api_pb2.BindRequest(
            bindings=[special_writes.binding(target, await bodies.value(request))],
            options=parameters.write_options(request),
        )
        answer: api_pb2.BindResponse = await self._call("Bind", asked, request)
        special_writes.check_bound(answer.results[0])
        return _warned(request, json_response(status.success(code=201), status=201))

    async def _approve(self, request: web.Request, target: RequestTarget) -> web.StreamResponse:
        patch = special_writes.approval_patch(await bodies.value(request))
        return await self._merge(request, dataclasses.replace(target, subresource="status"), patch)

    async def _patch_approval(self, request: web.Request, target: RequestTarget) -> web.StreamResponse:
        """Patch the status. Changes other than an approval need the permission to sign; see ``access.signers``."""
        return await self._patch(request, dataclasses.replace(target, subresource="status"))

    async def _finalize(self, request: web.Request, target: RequestTarget) -> web.StreamResponse:
        patch = special_writes.finalize_patch(await bodies.value(request))
        return await self._merge(request, dataclasses.replace(target, subresource=""), patch)

    async def _merge(self, request: web.Request, target: RequestTarget, patch: dict[str, Any]) -> web.StreamResponse:
        merged = await self._patched(request, target, api_pb2.PatchRequest.MERGE, json.dumps(patch).encode())
        return await self._written(request, target.kind, merged)

    # -- scale ------------------------------------------------------------------------------------------------------

    async def _get_scale(self, request: web.Request, target: RequestTarget) -> web.StreamResponse:
        stored = await self._stored(request, target)
        return json_response(scale_of(target.kind, shown(stored.message())))

    async def _set_scale(self, request: web.Request, target: RequestTarget) -> web.StreamResponse:
        sent = await bodies.value(request)
        patch = scale.merge_patch_of(target.kind, sent, request.content_type)
        obj = await self._patched(request, target, api_pb2.PatchRequest.MERGE, patch)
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
    **{("PUT", part): KubernetesApi._set_pod_part for part in POD_PARTS},
    **{("PATCH", part): KubernetesApi._patch for part in POD_PARTS},
    ("GET", "scale"): KubernetesApi._get_scale,
    ("PUT", "scale"): KubernetesApi._set_scale,
    ("PATCH", "scale"): KubernetesApi._set_scale,
    ("GET", "log"): KubernetesApi._logs,
    ("POST", "eviction"): KubernetesApi._evict,
    ("POST", "binding"): KubernetesApi._bind,
    ("GET", "approval"): KubernetesApi._get,
    ("PATCH", "approval"): KubernetesApi._patch_approval,
    ("PUT", "approval"): KubernetesApi._approve,
    ("PUT", "finalize"): KubernetesApi._finalize,
    ("GET", "exec"): KubernetesApi._exec,
    ("POST", "exec"): KubernetesApi._exec,
    ("GET", "attach"): KubernetesApi._exec,
    ("POST", "attach"): KubernetesApi._exec,
    ("GET", "portforward"): KubernetesApi._forward,
    ("POST", "portforward"): KubernetesApi._forward,
}


def _method_of(http_method: str, target: RequestTarget) -> _Serve:
    """Choose the method that serves a request other than a watch. Raises ApiError if there is none."""
    if target.subresource:
        found = _SUBRESOURCES.get((http_method, target.subresource))
        if found is None or target.subresource not in [name for name, *_ in discovery.subresources(target.kind)]:
            text = f"{http_method} of {target.kind.resource}/{target.subresource} is not served here"
            raise ApiError(Code.NOT_FOUND, text, reason="NotFound")
        return found
    methods = _OF_BINDINGS if target.kind is special_writes.BINDING else _OF_ONE if target.name else _OF_MANY
    found = methods.get(http_method)
    if found is None:
        text = "the server does not allow this method on the requested resource"
        raise ApiError(Code.UNIMPLEMENTED, text, reason="MethodNotAllowed")
    return found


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


def _gone(target: RequestTarget, obj: Any) -> dict[str, Any]:
    details = {"name": target.name, "kind": target.kind.resource, "uid": obj.metadata.uid}
    if target.kind.group:
        details["group"] = target.kind.group
    return status.success(details=details)


def _no_such_path() -> web.Response:
    return web.Response(status=404, text="404 page not found\n")
