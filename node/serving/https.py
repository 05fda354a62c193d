"""The part of the kubelet's HTTPS API that the agent serves on its gRPC port: ``/metrics/resource`` and ``/metrics``.

A caller presents a client certificate or a bearer token, and needs the permission to get ``nodes/metrics`` of this
node. The replicas decide both, as for a kubelet. If no replica answers, the request is refused.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable
from typing import Final

from aiohttp import web
from prometheus_client import CONTENT_TYPE_LATEST, REGISTRY

from controlplane.base.clock import Clock
from controlplane.base.errors import StatusError
from controlplane.base.exposition import metrics_text
from controlplane.base.http import set_up_runner
from controlplane.client.reviews import ReviewError, Reviews, Subject
from controlplane.transport.tls import auth_context_of, identity_in
from node.kubelet.usage import UsageMeter
from node.serving.resource_metrics import measure_machine, resource_metrics

__all__ = ["HttpsApi"]

log = logging.getLogger("quarterdeck.audit")

#: How long a caller stays allowed without another review. Refusals are not cached.
_ALLOWED_S: Final = 60.0
_ALLOWED_MAX: Final = 256
#: Maximum number of concurrent reviews. It limits the load that unknown callers can cause on the replicas.
_REVIEWS_MAX: Final = 8

#: The holder of a certificate, or a bearer token.
_Credential = Subject | str


class HttpsApi:
    """Serves the metrics of the node ``node`` on connections that the agent's gRPC server has accepted."""

    def __init__(self, node: str, reviews: Reviews, usage: UsageMeter, clock: Clock) -> None:
        self._permission = {"verb": "get", "resource": "nodes", "subresource": "metrics", "name": node}
        self._reviews = reviews
        self._usage = usage
        self._clock = clock
        self._allowed_until_s: dict[_Credential, float] = {}
        self._reviewing = asyncio.Semaphore(_REVIEWS_MAX)
        self._measuring = asyncio.Lock()
        self._runner: web.AppRunner | None = None

    async def start(self) -> Callable[[], asyncio.BaseProtocol]:
        """Return the factory of protocols for HTTP connections."""
        app = web.Application(middlewares=[self._guard])
        app.router.add_get("/metrics", self._metrics)
        app.router.add_get("/metrics/resource", self._resource_metrics)
        self._runner = await set_up_runner(app)
        assert self._runner.server is not None
        return self._runner.server

    async def stop(self) -> None:
        """End all requests. Safe to call twice."""
        runner, self._runner = self._runner, None
        if runner is not None:
            await runner.cleanup()

    async def _metrics(self, _request: web.Request) -> web.Response:
        return web.Response(body=await metrics_text(REGISTRY), headers={"Content-Type": CONTENT_TYPE_LATEST})

    async def _resource_metrics(self, _request: web.Request) -> web.Response:
        async with self._measuring:
            containers = await self._usage.totals()
        text = resource_metrics(measure_machine(), containers, self._clock.wall_ms())
        return web.Response(body=text.encode(), headers={"Content-Type": "text/plain; version=0.0.4; charset=utf-8"})

    @web.middleware
    async def _guard(
        self, request: web.Request, handler: Callable[[web.Request], Awaitable[web.StreamResponse]]
    ) -> web.StreamResponse:
        credential, now_s = _credential_of(request), self._clock.monotonic()
        if now_s >= self._allowed_until_s.get(credential, now_s):
            if self._reviewing.locked():
                raise web.HTTPTooManyRequests(
                    text="too many callers are waiting for authentication or authorization\n",
                    headers={"Retry-After": "1"},
                )
            try:
                async with self._reviewing:
                    await self._review(credential)
            except ReviewError as error:
                log.warning("event=review_failed why=%s", error)
                raise web.HTTPServiceUnavailable(text="no replica can check the caller; try again later\n") from error
            if len(self._allowed_until_s) >= _ALLOWED_MAX:
                self._allowed_until_s.clear()
            self._allowed_until_s[credential] = now_s + _ALLOWED_S
        return await handler(request)

    async def _review(self, credential: _Credential) -> None:
        """Raise the HTTP error for a caller that may not read metrics. Raises ReviewError if that is unknown."""
        subject = await self._reviews.holder_of(credential) if isinstance(credential, str) else credential
        if subject is None:
            raise web.HTTPUnauthorized(text="the token is not from this cluster, or it is no longer valid\n")
        if not await self._reviews.allows(subject, self._permission):
            log.warning("event=denied caller=%r method=nodes/metrics", subject.name)
            raise web.HTTPForbidden(text=f'User "{subject.name}" cannot get resource "nodes/metrics"\n')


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
