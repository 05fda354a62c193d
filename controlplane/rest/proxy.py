"""The subresource ``proxy`` of pods, Services and nodes. It forwards requests of every method.

As in Kubernetes, the certificate of an HTTPS server is not verified, a request has no time limit, and the links in
redirects and HTML pages are rewritten to lead through the proxy.
"""

from __future__ import annotations

import re
import ssl
import zlib
from collections.abc import AsyncIterable, AsyncIterator, Callable
from dataclasses import dataclass
from typing import Final
from urllib.parse import quote, unquote

import aiohttp
from aiohttp import web
from multidict import CIMultiDict

from controlplane.api import metrics
from controlplane.api.access.gate import attributes_of
from controlplane.api.destinations import Destinations
from controlplane.api.registry import Kind, kind_of_resource
from controlplane.api.request import Request
from controlplane.api.server import ApiServer
from controlplane.base.event_loop.cooperative import call_cooperatively
from controlplane.base.limits import MIB
from controlplane.base.rand import Rand
from controlplane.rest.links import LinkRewriter
from controlplane.rest.proxy_routes import ProxyRoute, route_to_node
from controlplane.rest.relay import HttpRelay, Outgoing, answer_headers, pass_on, request_headers, wants_upgrade
from controlplane.rest.request_parsing import REQUEST, verb_of

__all__ = ["Proxy", "ProxyTarget", "is_proxied", "proxy_target"]

_PATH: Final = re.compile(r"(/api/v1/(?:namespaces/([^/]+)/(pods|services)|nodes)/([^/]+)/proxy)(/.*)?")
#: Maximum size of an HTML page whose links are rewritten. Larger pages are passed on as they are.
_PAGE_BYTES_MAX: Final = 2 * MIB
#: Makes zlib accept the headers of both gzip and deflate.
_GZIP_OR_DEFLATE: Final = zlib.MAX_WBITS | 32


@dataclass(frozen=True, slots=True)
class ProxyTarget:
    """The parts of a proxy's URL.

    Attributes:
        name: the name of the object, with the optional scheme and port. Roles must name it in this form.
        prefix: the path up to and including ``proxy``, percent-encoded.
        path: the rest, percent-encoded.
    """

    kind: Kind
    namespace: str
    name: str
    prefix: str
    path: str


def is_proxied(request: web.Request) -> bool:
    """Whether a request is for a proxy subresource."""
    return proxy_target(request) is not None


def proxy_target(request: web.Request) -> ProxyTarget | None:
    """Parse the path of a request. Returns None if it is not that of a proxy."""
    found = _PATH.fullmatch(request.rel_url.raw_path)
    if found is None:
        return None
    prefix, namespace, resource, name, path = found.groups("")
    kind = kind_of_resource(resource or "nodes")
    return ProxyTarget(kind, unquote(namespace), unquote(name), quote(unquote(prefix), safe="/:"), path)


class Proxy:
    """Serves the proxy subresources of one replica. ``kubelet_tls`` returns the context for calls to kubelets."""

    def __init__(
        self, api: ApiServer, rand: Rand, kubelet_tls: Callable[[], ssl.SSLContext | None] = lambda: None
    ) -> None:
        self._api = api
        self._kubelet_tls = kubelet_tls
        self._destinations = Destinations(api, rand)
        self._relay = HttpRelay()

    async def close(self) -> None:
        """Close all connections."""
        await self._relay.close()

    async def serve(self, request: web.Request, target: ProxyTarget) -> web.StreamResponse:
        """Forward a request.

        Raises:
            ApiError: the request is refused, or the server cannot be reached.
        """
        traced = request[REQUEST]
        verb = verb_of(request, target.name, "proxy")
        traced.operation = attributes_of(target.kind, verb, target.namespace, target.name, "proxy")
        await self._admit(traced, target)
        path = target.path or "/"
        route = await self._route(target, request.method, path)
        destination = route.destination
        query = f"?{request.rel_url.raw_query_string}" if request.rel_url.raw_query_string else ""
        if not target.path and request.method in ("GET", "HEAD") and not wants_upgrade(request):
            # Relative links work only if the URL of the page ends with a slash.
            return web.Response(status=301, headers={"Location": f"{target.prefix}/{query}"})
        headers = request_headers(request)
        headers["X-Forwarded-Uri"] = target.prefix + path
        body = request.content if request.body_exists else None
        links = LinkRewriter(target.prefix, (destination.address, destination.host, request.host))
        labels = metrics.labels_of("CONNECT", "proxy", target.kind, one=True)
        outgoing = Outgoing(destination, request.method, path + query, headers, body, route.tls)
        with self._relay.slot(destination.address), metrics.LONGRUNNING.labels(*labels).track_inprogress():
            async with route.send(self._relay, outgoing) as answer:
                return await pass_on(request, answer, *await _rewritten(answer, links))

    async def _admit(self, request: Request, target: ProxyTarget) -> None:
        """Ask roles, admission webhooks and policies whether the caller may connect."""
        await self._api.access.check_user(request)
        options = f"{target.kind.kind}ProxyOptions"
        review = await self._api.admission.review(
            request, "CONNECT", target.kind, subresource="proxy", object_kind=options
        )
        if review is not None:
            sent = {"apiVersion": "v1", "kind": options, "path": unquote(target.path)}
            await review.passed(target.namespace, target.name, sent)

    async def _route(self, target: ProxyTarget, method: str, path: str) -> ProxyRoute:
        match target.kind.resource:
            case "pods":
                return ProxyRoute(await self._destinations.of_pod(target.namespace, target.name))
            case "services":
                return ProxyRoute(await self._destinations.of_service(target.namespace, target.name))
        return route_to_node(await self._destinations.ports_of_node(target.name), method, path, self._kubelet_tls)


async def _rewritten(
    answer: aiohttp.ClientResponse, links: LinkRewriter
) -> tuple[CIMultiDict[str], AsyncIterable[bytes]]:
    """Return the headers and the body of an answer, with rewritten links."""
    headers = answer_headers(answer)
    if "Location" in headers:
        headers["Location"] = links.url(headers["Location"])
    if answer.content_type != "text/html" or answer.status in (101, 206):
        return headers, answer.content.iter_any()
    received = bytearray()
    while len(received) <= _PAGE_BYTES_MAX and (data := await answer.content.readany()):
        received += data
    body = bytes(received)
    page = _decoded(body, headers.get("Content-Encoding", "")) if len(body) <= _PAGE_BYTES_MAX else None
    if page:
        body = await call_cooperatively(len(page), links.page, page)
        headers.popall("Content-Encoding", None)
        headers["Content-Length"] = str(len(body))
    return headers, _after(body, answer.content.iter_any())


def _decoded(body: bytes, encoding: str) -> bytes | None:
    """Decompress a page. Returns None if the encoding is unknown, or the page is damaged or too large."""
    if not encoding:
        return body
    decompressor = zlib.decompressobj(_GZIP_OR_DEFLATE)
    try:
        page = decompressor.decompress(body, _PAGE_BYTES_MAX)
    except zlib.error:
        return None
    return page if decompressor.eof and not decompressor.unused_data else None


async def _after(first: bytes, rest: AsyncIterable[bytes]) -> AsyncIterator[bytes]:
    if first:
        yield first
    async for data in rest:
        yield data
