"""The part of the kubelet's HTTPS API that the agent serves on its gRPC port and on port 10250: ``/metrics``, the
paths below it, ``/stats/summary``, ``/healthz``, and those of ``pod_paths``.

A caller presents a client certificate or a bearer token, and needs the permission to get the path's subresource of this
node. The replicas decide both, as for a kubelet. If no replica answers, the request is refused.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Sequence
from typing import Final

from aiohttp import web
from prometheus_client import CONTENT_TYPE_LATEST, REGISTRY

from controlplane.base.clock import Clock
from controlplane.base.errors import StatusError
from controlplane.base.event_loop.cancellation import shielded
from controlplane.client.reviews import ReviewError, Reviews, Subject
from controlplane.transport.ports.exposition import SharedRendering, metrics_text
from controlplane.transport.ports.http import set_up_runner
from controlplane.transport.tls import auth_context_of, identity_in
from node.serving.usage_paths import UsagePaths

__all__ = ["HttpsApi"]

log = logging.getLogger("quarterdeck.audit")

#: How long a caller stays allowed without another review. Refusals are not cached.
_ALLOWED_S: Final = 60.0
_ALLOWED_MAX: Final = 256
#: Maximum number of concurrent reviews. It limits the load that unknown callers can cause on the replicas.
_REVIEWS_MAX: Final = 8
#: The subresources of which a caller needs one, by the first part of the path. Other paths need ``proxy``.
_SUBRESOURCES: Final = {
    "healthz": ("healthz", "proxy"),
    "logs": ("log",),
    "metrics": ("metrics",),
    "pods": ("pods", "proxy"),
    "runningpods": ("pods", "proxy"),
    "stats": ("stats",),
}

#: The holder of a certificate, or a bearer token.
_Credential = Subject | str
#: A caller, and the subresources of the node of which it needs one.
_Access = tuple[_Credential, tuple[str, ...]]
#: The status and the text of an answer.
_Refusal = tuple[int, str]


async def _no_metrics() -> bytes:
    return b""


async def _alive(_request: web.Request) -> web.Response:
    return web.Response(text="ok")


class HttpsApi:
    """Serves the metrics of the node ``node`` on connections that the agent's gRPC server has accepted.

    Args:
        usage: serves the usage of containers; None: those paths do not exist.
        more_metrics: returns further metrics for ``/metrics``, in Prometheus' text format.
        routes: further paths.
    """

    def __init__(
        self,
        node: str,
        reviews: Reviews,
        usage: UsagePaths | None,
        clock: Clock,
        more_metrics: Callable[[], Awaitable[bytes]] | None = None,
        routes: Sequence[web.RouteDef] = (),
    ) -> None:
        self._routes = routes
        self._node = node
        self._reviews = reviews
        self._usage = usage
        self._clock = clock
        self._more_metrics = more_metrics or _no_metrics
        self._rendering = SharedRendering(self._render_metrics)
        self._allowed_until_s: dict[_Access, float] = {}
        self._reviewing: dict[_Access, asyncio.Task[_Refusal | None]] = {}
        self._runner: web.AppRunner | None = None

    async def start(self) -> Callable[[], asyncio.BaseProtocol]:
        """Return the factory of protocols for HTTP connections."""
        app = web.Application(middlewares=[self._guard])
        app.router.add_routes([web.get("/metrics", self._metrics), web.get("/healthz", _alive), *self._routes])
        if self._usage is not None:
            app.router.add_routes(self._usage.metrics_routes())
            app.router.add_get("/stats/summary", self._usage.summary)
        self._runner = await set_up_runner(app)
        assert self._runner.server is not None
        return self._runner.server

    async def stop(self) -> None:
        """End all requests. Safe to call twice."""
        runner, self._runner = self._runner, None
        if runner is not None:
            await runner.cleanup()
        for review in self._reviewing.values():
            review.cancel()
        await asyncio.gather(self._rendering.stop(), *self._reviewing.values(), return_exceptions=True)

    async def _metrics(self, _request: web.Request) -> web.Response:
        return web.Response(body=await self._rendering.next(), headers={"Content-Type": CONTENT_TYPE_LATEST})

    async def _render_metrics(self) -> bytes:
        more = await self._more_metrics()
        return await metrics_text(REGISTRY) + more

    @web.middleware
    async def _guard(
        self, request: web.Request, handler: Callable[[web.Request], Awaitable[web.StreamResponse]]
    ) -> web.StreamResponse:
        access = _credential_of(request), _SUBRESOURCES.get(request.path[1:].partition("/")[0], ("proxy",))
        if self._clock.monotonic() >= self._allowed_until_s.get(access, float("-inf")):
            if access not in self._reviewing:  # concurrent requests of one caller share a review
                if len(self._reviewing) >= _REVIEWS_MAX:
                    raise web.HTTPTooManyRequests(
                        text="too many callers are waiting for authentication or authorization\n",
                        headers={"Retry-After": "1"},
                    )
                self._reviewing[access] = asyncio.create_task(self._review(access))
            if (refusal := await shielded(self._reviewing[access])) is not None:
                return web.Response(status=refusal[0], text=f"{refusal[1]}\n")
        return await handler(request)

    async def _review(self, access: _Access) -> _Refusal | None:
        """Ask the replicas whether a caller may read a subresource, and remember it if so."""
        (credential, subresources), began_s = access, self._clock.monotonic()
        permission = {"verb": "get", "resource": "nodes", "name": self._node}
        try:
            subject = await self._reviews.holder_of(credential) if isinstance(credential, str) else credential
            if subject is None:
                return 401, "the token is not from this cluster, or it is no longer valid"
            for subresource in subresources:
                if await self._reviews.allows(subject, {**permission, "subresource": subresource}):
                    break
            else:
                log.warning("event=denied caller=%r method=nodes/%s", subject.name, subresources[0])
                return 403, f'User "{subject.name}" cannot get resource "nodes/{subresources[0]}"'
        except ReviewError as error:
            log.warning("event=review_failed why=%s", error)
            return 503, "no control-plane replica can check the caller; try again later"
        finally:
            del self._reviewing[access]
        if len(self._allowed_until_s) >= _ALLOWED_MAX:
            self._allowed_until_s.clear()
        self._allowed_until_s[access] = began_s + _ALLOWED_S
        return None


def _credential_of(request: web.Request) -> _Credential:
    """Return the holder of the request's certificate, or else its token. Raises HTTPUnauthorized if it has neither."""
    try:
        identity = identity_in(auth_context_of(request.get_extra_info("ssl_object")))
    except StatusError as error:
        raise web.HTTPUnauthorized(text=f"{error.message}\n") from error
    if identity is not None:
        return Subject.of(identity)
    scheme, _, token = request.headers.get("Authorization", "").partition(" ")
    if scheme.lower() != "bearer" or not token.strip():
        raise web.HTTPUnauthorized(text="send a client certificate or a bearer token\n")
    return token.strip()
