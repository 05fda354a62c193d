"""Forwards HTTP requests to other servers and streams their answers back, also after a connection upgrade.

Each request has its own connection. The relay follows no redirects, keeps no cookies and adds no headers except
``X-Forwarded-For``. It never passes on the credentials of its client. A request ends when the machine of its server is
dead.
"""

from __future__ import annotations

import logging
import ssl
from collections import Counter
from collections.abc import AsyncIterable, AsyncIterator, Awaitable, Callable, Iterator
from contextlib import ExitStack, asynccontextmanager, contextmanager, suppress
from dataclasses import dataclass, replace
from typing import Any, Final

import aiohttp
from aiohttp import web
from multidict import CIMultiDict
from yarl import URL

from controlplane.api.destinations import Destination, unavailable
from controlplane.base.errors import Code
from controlplane.base.host.low_ports import on_host
from controlplane.base.security.https import connection_problem
from controlplane.kube.errors import ApiError
from controlplane.rest.audit import RECORD
from controlplane.rest.request_parsing import REQUEST
from controlplane.transport.ports.http_forwarding import (
    READ_BYTES,
    RawResponse,
    end_to_end,
    fail_body_on_close,
    splice,
    take_connection,
    wants_upgrade,
)
from controlplane.transport.ports.peer_watch import SENDS_MAX, PeerLostError, PeerWatch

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

#: Time limit for a connection, including its TLS handshake, and the limit while other destinations remain.
_CONNECT_S: Final = 10.0
_NEXT_DESTINATION_S = 1.0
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
        alternatives: other endpoints of the same server. They get the request if it has not been sent, or if it is safe
            to repeat and has no answer.
    """

    destination: Destination
    method: str
    path: str
    headers: CIMultiDict[str]
    body: Any = None
    tls: ssl.SSLContext | None = None
    server_name: str | None = None
    alternatives: tuple[Destination, ...] = ()

    @property
    def is_repeatable(self) -> bool:
        """Whether the request changes nothing. A GET with an upgrade may start a command."""
        return self.method in ("GET", "HEAD", "OPTIONS") and self.body is None and "Upgrade" not in self.headers


class HttpRelay:
    """An HTTP client with limits on its open requests."""

    def __init__(self) -> None:
        self._open = Counter[str]()
        self._http = aiohttp.ClientSession(
            connector=aiohttp.TCPConnector(limit=0, force_close=True),
            cookie_jar=aiohttp.DummyCookieJar(),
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
                f"this control-plane replica forwards at most {_REQUESTS_TO_ONE_MAX} requests to {server} at once, and "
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
        to, watch, answer = await self._first_answer(outgoing)
        try:
            with watch:
                fail_body_on_close(answer)
                _keep_unread_data(answer)
                yield answer
        except aiohttp.ClientError as error:
            raise _unreachable(to, error) from error
        finally:
            answer.close()

    async def _first_answer(self, outgoing: Outgoing) -> tuple[Destination, PeerWatch, aiohttp.ClientResponse]:
        """Try the destinations in turn. The caller must close the watch and the answer."""
        # The first destination gets a second, patient attempt, because it may only have been slow.
        left = [outgoing.destination, *outgoing.alternatives] + [outgoing.destination] * bool(outgoing.alternatives)
        repeats = SENDS_MAX - 1 if outgoing.is_repeatable else 0
        while True:
            if self._http.closed:
                raise unavailable("the control-plane replica is shutting down: try another replica")
            to = left.pop(0)
            to = replace(to, port=on_host(to.host, to.port)[1])
            try:
                with ExitStack() as unless_answered:
                    watch = unless_answered.enter_context(PeerWatch(is_impatient=bool(left and repeats)))
                    answer = await self._http.request(
                        outgoing.method,
                        URL(f"{to.scheme}://{to.address}{outgoing.path}", encoded=True),
                        headers=outgoing.headers,
                        data=outgoing.body,
                        allow_redirects=False,
                        ssl=outgoing.tls or False,
                        server_hostname=outgoing.server_name,
                        timeout=aiohttp.ClientTimeout(total=None, connect=_NEXT_DESTINATION_S if left else _CONNECT_S),
                        middlewares=(watch,),
                    )
                    unless_answered.pop_all()
                    return to, watch, answer
            except (aiohttp.ClientError, OSError, ValueError) as error:
                is_unsent = isinstance(error, aiohttp.ClientConnectorError | aiohttp.ConnectionTimeoutError)
                if not (left and (is_unsent or (repeats and isinstance(error, PeerLostError)))):
                    raise _unreachable(to, error) from error
                repeats -= not is_unsent
                _log.debug("event=relay_failed destination=%s reason=%r", to.address, error)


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
