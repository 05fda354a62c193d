"""The HTTP API of Kubernetes.

This module identifies the caller, records the request in the audit log, and routes it: to discovery, to a review, to an
extension server, to a proxy, or to ``objects``, which serves the objects of all kinds.

Request bodies and answers may be JSON, YAML or protobuf; see ``bodies`` and ``negotiation``. A failure is answered with
a Kubernetes Status.
"""

from __future__ import annotations

import asyncio
import dataclasses
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from contextlib import suppress

from aiohttp import web

from controlplane.api.access.gate import Access, forbidden
from controlplane.api.client_requests import ClientRequests
from controlplane.api.kinds import ServedKinds
from controlplane.api.registry import BUILT_IN
from controlplane.api.request import Request, new_request_id
from controlplane.api.service import SERVICE_NAMES
from controlplane.base.clock import Clock
from controlplane.base.errors import Code, StatusError
from controlplane.base.event_loop.cooperative import call_cooperatively
from controlplane.base.event_loop.long_steps import works_on
from controlplane.base.limits import MIB
from controlplane.base.rand import Rand, SystemRand
from controlplane.base.security.identity import Identity, IdentityKind
from controlplane.kube.errors import (
    ApiError,
)
from controlplane.kube.users import Attributes
from controlplane.rest import (
    bodies,
    discovery,
    issuer,
    openapi,
    query_parameters,
    request_parsing,
    reviews,
    special_writes,
    status,
    usage,
)
from controlplane.rest.aggregator import Aggregator
from controlplane.rest.audit import AuditRecorder
from controlplane.rest.extension_discovery import ExtensionApi, with_schemas
from controlplane.rest.flow import DUMP_PATHS, HttpFlow
from controlplane.rest.negotiation import WHOLE, form_of, in_wanted_format
from controlplane.rest.objects import ObjectApi, warned
from controlplane.rest.proxy import Proxy, proxy_target
from controlplane.rest.request_metrics import code_after, count_request
from controlplane.rest.request_parsing import REQUEST, RequestTarget, target_of
from controlplane.transport.ports.http import json_response
from controlplane.transport.tls import DENIED, identity_in

__all__ = ["Authenticate", "KubernetesApi"]

_RESTORES_PATH = "/restores"
_DRAIN_POLL_S = 0.05
#: How long a probe waits for the check of its token, which needs a quorum.
_CLASSIFY_S = 0.5

#: Returns the client certificate of a connection, in the format of ``auth_context()`` in grpc.
Authenticate = Callable[[web.BaseRequest], Mapping[str, Sequence[bytes]]]


def _over_http(identity: Identity | None) -> Identity | None:
    """Treat the certificate of a node as that of a kubelet, because Kubernetes gives kubelets the same subject."""
    is_node = identity is not None and identity.kind is IdentityKind.NODE
    return dataclasses.replace(identity, kind=IdentityKind.KUBELET) if identity and is_node else identity


class KubernetesApi:
    """Serve ``/api``, ``/apis``, ``/openapi``, ``/restores`` and the discovery of the token issuer."""

    def __init__(
        self,
        requests: ClientRequests,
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
        self.kinds = kinds
        self._authenticate = authenticate
        self._clock = clock
        self._rand = rand or SystemRand()
        self._flow = HttpFlow(requests.api.flow, access, clock)
        self._streams = requests.streams
        self._objects = ObjectApi(requests, self._flow, clock)
        #: The arrival time of each open request.
        self._open: dict[int, float] = {}

    @property
    def versions(self) -> dict[str, str]:
        """The fields of ``/version``."""
        return discovery.release()

    def routes(self) -> list[web.RouteDef]:
        """The routes of this API, for the HTTP server."""
        paths = [f"/{top}{rest}" for top in ("api", "apis", "openapi") for rest in ("", "/{path:.*}")]
        of_issuer = [web.route("GET", path, self._answer) for path in issuer.PATHS if self._access is not None]
        others = [web.route("GET", path, self._answer) for path in (*DUMP_PATHS, _RESTORES_PATH)]
        return [*(web.route("*", path, self._answer) for path in paths), *of_issuer, *others]

    def recorded(self, routes: Iterable[web.RouteDef]) -> list[web.RouteDef]:
        """Wrap the routes of another API, so that their requests also pass flow control and the audit log."""

        def around(route: web.RouteDef) -> web.RouteDef:
            async def admitted(request: web.Request) -> web.StreamResponse:
                try:
                    await self._flow.enter(request)
                except ApiError as error:
                    return status.respond(status.failure(error))
                response = await route.handler(request)
                if isinstance(response, web.Response) and isinstance(response.body, bytes):
                    request[REQUEST].answers_with(len(response.body))
                return response

            async def handle(request: web.Request) -> web.StreamResponse:
                try:
                    return await self._recorded(request, admitted)
                finally:
                    request[REQUEST].leave_flow_control()

            return web.route(route.method, route.path, handle)

        return [around(route) for route in routes]

    def classified(self, routes: Iterable[web.RouteDef]) -> list[web.RouteDef]:
        """Wrap routes with which clients probe a replica, so that their answers name the caller's FlowSchema. They
        take no seat, and answer every caller, also without a quorum."""

        def around(route: web.RouteDef) -> web.RouteDef:
            async def handle(request: web.Request) -> web.StreamResponse:
                response: web.StreamResponse = await route.handler(request)
                with suppress(StatusError, TimeoutError):  # the caller is unknown, so the headers are omitted
                    async with asyncio.timeout(_CLASSIFY_S):
                        response.headers.update(await self._flow.headers(self._identify(request)))
                return response

            return web.route(route.method, route.path, handle, **route.kwargs)

        return [around(route) for route in routes]

    async def drain(self, age_s: float, *, limit_s: float) -> None:
        """Wait until each request that is open now has ended, or is ``age_s`` old, but at most ``limit_s``. Then end
        the watches without an error, so that their clients resume them elsewhere and need not list again."""
        begin_s = self._clock.monotonic()
        while (now_s := self._clock.monotonic()) < begin_s + limit_s and any(
            now_s - age_s < arrived_s <= begin_s for arrived_s in self._open.values()
        ):
            await self._clock.sleep(_DRAIN_POLL_S)
        await self._streams.leave()

    @works_on(lambda said: f"{said['request'].method} {said['request'].path}")
    async def _answer(self, request: web.Request) -> web.StreamResponse:
        code, self._open[id(request)] = 500, self._clock.monotonic()
        try:
            response = await self._recorded(request, self._answer_plainly)
            await in_wanted_format(request, response)
            await self._flow.finish(request, response)
            code = response.status
            if code == 401:
                DENIED.labels("nobody", SERVICE_NAMES[0]).inc()
            return response
        except BaseException as error:
            code = code_after(request, error)
            raise
        finally:
            del self._open[id(request)]
            request[REQUEST].end(code)
            count_request(request, self.kinds, code)

    def _identify(self, request: web.Request) -> Request:
        """Assign an id to a request, and read the caller's certificate. Raises StatusError."""
        request[REQUEST] = made = Request(
            self._clock,
            Attributes(request.method.lower(), url=request.path),
            id=request_parsing.given_id(request) or new_request_id(self._rand),
            address=f"http:{request.remote}",
            headers=request_parsing.caller_headers(request),
        )
        made.identity = _over_http(identity_in(self._authenticate(request)))
        return made

    async def _recorded(
        self, request: web.Request, answer: Callable[[web.Request], Awaitable[web.StreamResponse]]
    ) -> web.StreamResponse:
        """Answer a request, and record it in the audit log."""
        try:
            made = self._identify(request)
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
                text = "tokens are accepted only over HTTPS; this one was sent unencrypted, so replace it"
                raise ApiError(Code.UNAUTHENTICATED, text, reason="Unauthorized")
            if request.body_exists and self._access is not None:  # authenticate the caller before the body is read
                await self._access.authenticated(request[REQUEST])
            await self._flow.enter(request)
            if request.path in DUMP_PATHS:
                return await self._flow.dump(request)
            if request.path == _RESTORES_PATH:
                return await self._objects.restores(request)
            if self._access is not None and request.path in issuer.PATHS:
                return await issuer.answer(self._access, request)
            return await self._route(request)
        except ApiError as error:
            return status.respond(status.failure(error))
        except StatusError as error:  # the certificate contains no valid identity
            return status.respond(status.failure(ApiError(error.code, error.message)))

    async def _route(self, request: web.Request) -> web.StreamResponse:
        parts = request_parsing.path_parts(request)
        top, parts = parts[0], parts[1:]
        length = 1 if top == "api" else 2
        if self._access is not None and (top == "openapi" or len(parts) <= length):
            await self._access.check_discovery(request[REQUEST])
        if top == "openapi":
            return await self._openapi(request, "/".join(parts))
        if not parts:
            if top == "api" and request.method != "GET":  # Kubernetes answers every method for /apis
                raise status.no_such_method()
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
            measured = target_of(usage.KINDS, api_version, parts)
            if measured is None or measured.subresource or request.method != "GET":
                return _no_such_path()
            return await self._objects.usage(request, measured)
        review = reviews.find(api_version, parts)
        if review is not None and self._access is not None:
            return await self._review(request, self._access, review)
        target = target_of(self.kinds, api_version, parts)
        is_known = target is not None if parts else discovery.serves(self.kinds, api_version)
        # Every user may ask for a review, and clients try its older versions until the answer is not 404.
        if not is_known and any(api_version.startswith(f"{kind.group}/") for kind in reviews.REVIEWS):
            raise status.no_such_resource()
        if top == "apis" and self.refresh is not None and not is_known:
            await self._check_stranger(request)
            await self.refresh()
            target = target_of(self.kinds, api_version, parts)
        if not discovery.serves(self.kinds, api_version) or (top == "api") != ("/" not in api_version):
            group = api_version.partition("/")[0]
            if top == "api" or any(kind.group == group for kind in BUILT_IN):
                raise status.no_such_resource()
            return _no_such_path()
        if not parts:
            if request.method != "GET":
                raise status.no_such_method()
            return json_response(discovery.resources(self.kinds, api_version))
        target = target or target_of(special_writes.BINDINGS, api_version, parts)
        if target is None or (target.kind is special_writes.BINDING and (target.name or len(parts) == 1)):
            raise status.no_such_resource()
        return await self._objects.serve(request, target)

    async def _review(self, request: web.Request, access: Access, target: RequestTarget) -> web.Response:
        if request.method != "POST":
            raise status.no_such_method()
        form_of(request, "create", has_table=False)
        manager = query_parameters.write_options(request).field_manager
        request[REQUEST].warnings = query_parameters.request_warnings(request)
        try:
            answer = await reviews.answer(access, request[REQUEST], target, await bodies.value(request), manager)
        except ApiError as error:
            status.about(target.kind, target.name, error)
            raise
        return warned(request, json_response(answer, status=201))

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
        return (
            _no_such_path() if text is None else web.Response(body=text, headers={"Content-Type": WHOLE.content_type})
        )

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
        asked, _ = request_parsing.path_attributes(request)
        if caller.limited and not asked.url and not await self._access.why(caller.user, asked):
            raise forbidden(caller.user, asked)


def _no_such_path() -> web.Response:
    return web.Response(status=404, text="404 page not found\n")
