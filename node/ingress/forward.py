"""Passes an HTTP request on to an endpoint, and its answer back. Bodies are streamed in both directions.

The backend sees the client's path and Host unchanged. The headers that describe the client are always replaced,
because any client can send them.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncIterator, Callable
from contextlib import suppress
from itertools import islice
from typing import Final
from urllib.parse import unquote

import aiohttp
from aiohttp import web
from multidict import CIMultiDict
from yarl import URL

from controlplane.base.clock import Clock
from controlplane.base.http_forwarding import (
    READ_BYTES,
    RawResponse,
    end_to_end,
    fail_body_on_close,
    splice,
    take_connection,
    wants_upgrade,
)
from controlplane.base.low_ports import on_host
from controlplane.kube.ingresses import HTTP_PORT, HTTPS_PORT
from node.proxy.balancer import Balancer, Endpoint

__all__ = ["IngressForwarder", "path_of"]

log = logging.getLogger("quarterdeck.ingress")

#: The time limit of a connection to an endpoint, and the number of endpoints that are tried for one request.
CONNECT_S = 3.0
_ATTEMPTS_MAX: Final = 3
#: A request ends if its client or its backend makes no progress for this long. WebSockets may be silent for ever.
IDLE_S = 300.0
#: Idle connections to endpoints are closed before the 5 s after which many servers close them.
_POOLED_S: Final = 4.0
#: The maximum size of a header, in requests and in answers.
HEADER_BYTES_MAX: Final = 32 * 1024
_ABOUT_CLIENT: Final = ("forwarded", "x-forwarded-", "x-real-ip")


def path_of(request: web.BaseRequest) -> str:
    """Return the percent-encoded path of a request.

    Raises:
        HTTPBadRequest: the target is not a path, or has the segments ``.`` or ``..``. A backend might resolve those
            to a path that the Ingress does not publish.
    """
    target = request.raw_path
    path = target.partition("?")[0]
    is_path = target.startswith("/") and target.isprintable() and "#" not in target
    if not is_path or not {".", ".."}.isdisjoint(unquote(path).replace("\\", "/").split("/")):
        raise web.HTTPBadRequest(text="the request needs a path without the segments . and ..\n")
    return path


class IngressForwarder:
    """The HTTP client for all backends. Create it in a running event loop."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._pooled = _session(aiohttp.TCPConnector(limit=0, keepalive_timeout=_POOLED_S))
        # A backend may close an idle connection at any time. Requests that cannot be repeated get a new one.
        self._fresh = _session(aiohttp.TCPConnector(limit=0, force_close=True))

    async def close(self) -> None:
        """Close all connections to backends."""
        await self._pooled.close()
        await self._fresh.close()

    async def forward(self, request: web.BaseRequest, balancer: Balancer) -> web.StreamResponse:
        """Answer a request with the answer of an endpoint. Raises HTTPBadGateway or HTTPGatewayTimeout."""
        answer = await self._send(request, balancer)
        try:
            if answer.status == 101:
                return await _switch(request, answer)
            fail_body_on_close(answer)
            return await _pass_on(request, answer)
        finally:
            answer.close()  # after a complete answer, the connection is back in the pool already

    async def _send(self, request: web.BaseRequest, balancer: Balancer) -> aiohttp.ClientResponse:
        if request.headers.get("Expect", "").lower() == "100-continue" and request.version >= (1, 1):
            await request.writer.write(b"HTTP/1.1 100 Continue\r\n\r\n")
        for endpoint in islice(balancer.candidates("", self._clock.monotonic()), _ATTEMPTS_MAX):
            try:
                return await self._send_to(request, endpoint)
            except (aiohttp.ClientConnectorError, aiohttp.ConnectionTimeoutError) as error:  # nothing has been sent
                log.debug("event=connect-failed endpoint=%s:%d reason=%s", *endpoint, error)
                balancer.failed(endpoint, self._clock.monotonic())
            except TimeoutError:
                raise web.HTTPGatewayTimeout(text="the backend has not answered in time\n") from None
            except (aiohttp.ClientError, OSError, ValueError) as error:
                log.debug("event=request-failed endpoint=%s:%d reason=%s", *endpoint, error)
                raise web.HTTPBadGateway(text="the backend has sent no valid answer\n") from None
        raise web.HTTPBadGateway(text="the backend cannot be reached\n")

    async def _send_to(self, request: web.BaseRequest, endpoint: Endpoint) -> aiohttp.ClientResponse:
        ip, port = on_host(*endpoint)
        can_repeat = request.method in ("GET", "HEAD") and not request.body_exists
        deadline: asyncio.Timeout | None

        def note_progress() -> None:
            if deadline is not None and not deadline.expired():
                deadline.reschedule(asyncio.get_running_loop().time() + IDLE_S)

        try:
            async with asyncio.timeout(IDLE_S) as deadline:
                return await (self._pooled if can_repeat else self._fresh).request(
                    request.method,
                    URL(f"http://{ip}:{port}{request.raw_path}", encoded=True),
                    headers=_headers_for_backend(request),
                    data=_body_of(request, note_progress) if request.body_exists else None,
                    allow_redirects=False,
                )
        finally:
            deadline = None  # the backend may answer before it has read the whole body


def _session(connector: aiohttp.TCPConnector) -> aiohttp.ClientSession:
    return aiohttp.ClientSession(
        connector=connector,
        cookie_jar=aiohttp.DummyCookieJar(),
        timeout=aiohttp.ClientTimeout(total=None, sock_connect=CONNECT_S),
        auto_decompress=False,
        skip_auto_headers=("Accept", "Accept-Encoding", "Content-Type", "User-Agent"),
        read_bufsize=READ_BYTES,
        max_field_size=HEADER_BYTES_MAX,
    )


async def _body_of(request: web.BaseRequest, note_progress: Callable[[], None]) -> AsyncIterator[bytes]:
    async for data in request.content.iter_any():
        note_progress()
        yield data


def _wants_websocket(request: web.BaseRequest) -> bool:
    """Other upgrades are ignored. With ``h2c``, a client could send requests that no rule has checked."""
    return wants_upgrade(request) and request.headers["Upgrade"].lower() == "websocket"


def _headers_for_backend(request: web.BaseRequest) -> CIMultiDict[str]:
    headers = CIMultiDict(
        (name, value)
        for name, value in end_to_end(request.headers).items()
        if not name.lower().replace("_", "-").startswith(_ABOUT_CLIENT)  # CGI and WSGI treat _ and - alike
    )
    headers.popall("Expect", None)
    if _wants_websocket(request):
        headers.update({"Connection": "Upgrade", "Upgrade": "websocket"})
    if host := request.headers.get("Host"):
        headers["Host"] = headers["X-Forwarded-Host"] = host
    headers["X-Forwarded-For"] = headers["X-Real-Ip"] = request.remote or ""
    headers["X-Forwarded-Proto"] = request.scheme
    headers["X-Forwarded-Port"] = str(HTTPS_PORT if request.secure else HTTP_PORT)
    return headers


async def _pass_on(request: web.BaseRequest, answer: aiohttp.ClientResponse) -> web.StreamResponse:
    response = web.StreamResponse(status=answer.status, headers=end_to_end(answer.headers))
    if request.version < (1, 1):
        response.force_close()  # without chunks, only this marks the end of a body of unknown length
    try:
        async with asyncio.timeout(IDLE_S) as deadline:
            await response.prepare(request)
            async for data in answer.content.iter_any():
                await response.write(data)
                deadline.reschedule(asyncio.get_running_loop().time() + IDLE_S)
            await response.write_eof()
    except (aiohttp.ClientError, aiohttp.http.HttpProcessingError, OSError) as error:
        log.debug("event=answer-broken-off reason=%r", error)
        if request.transport is not None:
            request.transport.abort()  # a partial answer must not look complete
    return response


async def _switch(request: web.BaseRequest, answer: aiohttp.ClientResponse) -> web.StreamResponse:
    is_agreed = _wants_websocket(request) and answer.headers.get("Upgrade", "").lower() == "websocket"
    backend = take_connection(answer) if is_agreed else None
    if backend is None:
        raise web.HTTPBadGateway(text="the backend has not switched protocols correctly\n")
    client = RawResponse("websocket", end_to_end(answer.headers))
    with suppress(OSError):  # a reset also ends the connection
        await client.prepare(request)
        await splice(client, *backend)
    return client
