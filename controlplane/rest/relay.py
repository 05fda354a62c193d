"""Forwards HTTP requests to other servers and streams their answers back, also after a connection upgrade.

Each request has its own connection. The relay follows no redirects, keeps no cookies and adds no headers except
``X-Forwarded-For``. It never passes on the credentials of its client.
"""

from __future__ import annotations

import logging
import ssl
from collections import Counter
from collections.abc import AsyncIterable, AsyncIterator, Awaitable, Callable, Iterator
from contextlib import asynccontextmanager, contextmanager, suppress
from dataclasses import dataclass, replace
from typing import Any, Final

import aiohttp
from aiohttp import web
from multidict import CIMultiDict
from yarl import URL

from controlplane.api.destinations import Destination, unavailable
from controlplane.base.errors import Code
from controlplane.base.http_forwarding import (
    READ_BYTES,
    RawResponse,
    end_to_end,
    fail_body_on_close,
    splice,
    take_connection,
    wants_upgrade,
)
from controlplane.base.https import connection_problem
from controlplane.base.low_ports import on_host
from controlplane.kube.errors import ApiError
from controlplane.rest.audit import RECORD
from controlplane.rest.parameters import REQUEST

__all__ = [
    "HttpRelay",
    "Outgoing",
    "answer_headers",
    "begin_response",
    "pass_on",
    "raw_connection",
    "request_headers",
    "wants_upgrade",
]

_log = logging.getLogger("quarterdeck.rest")

#: Time limit for a connection, including its TLS handshake.
_CONNECT_S: Final = 10.0
#: Maximum number of open requests of one relay, and of those to one server.
_REQUESTS_MAX: Final = 2_000
_REQUESTS_TO_ONE_MAX: Final = 500
#: Prefixes of the headers that identify a caller.
_CREDENTIALS: Final = ("authorization", "impersonate-", "x-remote-")
#: aiohttp decompresses request bodies with these encodings before a handler reads them.
_DECOMPRESSED: Final = ("br", "deflate", "gzip", "zstd")


@dataclass(frozen=True, slots=True)
class Outgoing:
    """A request to another server.

    Attributes:
        path: the path with its query, already percent-encoded.
        body: bytes, or a stream of bytes.
        tls: the context for HTTPS. None accepts every certificate.
        server_name: the name that the server's certificate must contain.
    """

    destination: Destination
    method: str
    path: str
    headers: CIMultiDict[str]
    body: Any = None
    tls: ssl.SSLContext | None = None
    server_name: str | None = None


class HttpRelay:
    """An HTTP client with limits on its open requests."""

    def __init__(self) -> None:
        self._open = Counter[str]()
        self._http = aiohttp.ClientSession(
            connector=aiohttp.TCPConnector(limit=0, force_close=True),
            cookie_jar=aiohttp.DummyCookieJar(),
            timeout=aiohttp.ClientTimeout(total=None, connect=_CONNECT_S),
            auto_decompress=False,
            skip_auto_headers=("Accept", "Accept-Encoding", "Content-Type", "User-Agent"),
            read_bufsize=READ_BYTES,
        )

    async def close(self) -> None:
        """Close all connections."""
        await self._http.close()

    @contextmanager
    def slot(self, server: str) -> Iterator[None]:
        """Count a client's request to a server while the block runs. Raises ApiError (TooManyRequests) at a limit."""
        if self._open[server] >= _REQUESTS_TO_ONE_MAX or self._open.total() >= _REQUESTS_MAX:
            text = (
                f"this replica forwards at most {_REQUESTS_TO_ONE_MAX} requests to {server} at once, and "
                f"{_REQUESTS_MAX} to all servers; try again later"
            )
            raise ApiError(Code.RESOURCE_EXHAUSTED, text, reason="TooManyRequests")
        self._open[server] += 1
        try:
            yield
        finally:
            self._open[server] -= 1
            if not self._open[server]:
                del self._open[server]

    @asynccontextmanager
    async def send(self, outgoing: Outgoing) -> AsyncIterator[aiohttp.ClientResponse]:
        """Send a request, and yield the answer when its headers have arrived.

        Raises:
            ApiError: ServiceUnavailable, because the server cannot be reached or its answer is invalid.
        """
        if self._http.closed:
            raise unavailable("the replica is shutting down: try another replica")
        to = outgoing.destination
        to = replace(to, port=on_host(to.host, to.port)[1])
        try:
            answer = await self._http.request(
                outgoing.method,
                URL(f"{to.scheme}://{to.address}{outgoing.path}", encoded=True),
                headers=outgoing.headers,
                data=outgoing.body,
                allow_redirects=False,
                ssl=outgoing.tls or False,
                server_hostname=outgoing.server_name,
            )
        except (aiohttp.ClientError, OSError, ValueError) as error:
            raise _unreachable(to, error) from error
        try:
            fail_body_on_close(answer)
            _keep_unread_data(answer)
            yield answer
        except aiohttp.ClientError as error:
            raise _unreachable(to, error) from error
        finally:
            answer.close()


def _keep_unread_data(answer: aiohttp.ClientResponse) -> None:
    """Stop reading the socket of a TLS connection as soon as data wait for decryption. uvloop discards such data when
    it reads the end of the connection, so a slow client would lose the end of the answer."""
    transport = answer.connection.transport if answer.connection is not None else None
    if (set_limits := getattr(transport, "set_read_buffer_limits", None)) is not None:
        set_limits(high=1, low=0)


def _unreachable(destination: Destination, error: Exception) -> ApiError:
    return unavailable(f"error trying to reach service: {destination.address}: {connection_problem(error)[:500]}")


# -- headers ----------------------------------------------------------------------------------------------------------


def request_headers(request: web.Request) -> CIMultiDict[str]:
    """The headers of a client's request that another server may see."""
    kept = end_to_end(request.headers)
    headers = CIMultiDict((name, value) for name, value in kept.items() if not name.lower().startswith(_CREDENTIALS))
    headers.popall("Expect", None)  # this replica has answered it
    if headers.get("Content-Encoding", "").lower() in _DECOMPRESSED:
        del headers["Content-Encoding"]
        headers.popall("Content-Length", None)
    if wants_upgrade(request):
        headers.update({"Connection": "Upgrade", "Upgrade": request.headers["Upgrade"]})
    if request.remote:
        headers["X-Forwarded-For"] = ", ".join((*headers.getall("X-Forwarded-For", ()), request.remote))
    return headers


def answer_headers(answer: aiohttp.ClientResponse) -> CIMultiDict[str]:
    """The headers of a server's answer that the client may see."""
    return end_to_end(answer.headers)


# -- answers ----------------------------------------------------------------------------------------------------------


async def begin_response(request: web.Request, response: web.StreamResponse) -> None:
    """Send the headers of a streamed response unless they are sent already, and record this in the audit log."""
    if not response.prepared:
        response.headers["Audit-Id"] = request[REQUEST].id
        if (record := request.get(RECORD)) is not None:
            await record.started(response.status)
        await response.prepare(request)


async def pass_on(
    request: web.Request, answer: aiohttp.ClientResponse, headers: CIMultiDict[str], body: AsyncIterable[bytes]
) -> web.StreamResponse:
    """Send the status of an answer to the client, with these headers and this body. After an upgrade, copy bytes in
    both directions until one side closes its connection.

    Raises:
        ApiError: the server has switched protocols, although the client did not ask for it.
    """
    if answer.status == 101:
        return await _splice(request, answer, headers)
    response = web.StreamResponse(status=answer.status, headers=headers)
    try:
        await begin_response(request, response)
        async for data in body:
            await response.write(data)
        await response.write_eof()
    except (aiohttp.ClientError, OSError) as error:
        _log.debug("event=relay_broken_off id=%s reason=%r", request[REQUEST].id, error)
        if request.transport is not None:
            request.transport.close()  # a partial answer must not look complete
    return response


async def _splice(request: web.Request, answer: aiohttp.ClientResponse, headers: CIMultiDict[str]) -> RawResponse:
    if not wants_upgrade(request):
        raise unavailable("error trying to reach service: it switched protocols without a request to do so")
    receive, send = raw_connection(answer)
    client = RawResponse(answer.headers.get("Upgrade", request.headers["Upgrade"]), headers)
    with suppress(OSError):  # a reset also ends the connection
        await begin_response(request, client)
        await splice(client, receive, send)
    return client


def raw_connection(
    answer: aiohttp.ClientResponse,
) -> tuple[Callable[[], Awaitable[bytes]], Callable[[bytes], Awaitable[None]]]:
    """Return the functions that receive and send the bytes of an upgraded connection. Raises ApiError."""
    connection = take_connection(answer)
    if connection is None:
        raise unavailable("error trying to reach service: it closed the connection during the upgrade")
    return connection
