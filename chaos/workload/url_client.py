"""An HTTP client for one URL, whose caller controls the socket, the reuse of connections and the pace of a request.

aiohttp parses the answers. Its sessions are not used, because they cannot send the head of a request slowly. The client
follows no redirect and uses no proxy. It does not verify certificates, because it measures availability, sends no
credentials, and test clusters rarely have a certificate that a browser would accept.
"""

from __future__ import annotations

import asyncio
import os
import socket
import ssl
from collections.abc import Callable
from contextlib import suppress
from functools import cache
from typing import Final, TypeVar

from aiohttp import ClientError
from aiohttp.client_proto import ResponseHandler
from aiohttp.http import HttpProcessingError
from aiohttp.streams import EofStream
from yarl import URL

from chaos.cluster.target import TargetUrl
from chaos.judge.urls import shown_url
from controlplane.base.errors import ConfigError, QuarterdeckError

__all__ = [
    "BODY_BYTES_MAX",
    "ClosedEarlyError",
    "RequestError",
    "UrlClient",
    "UrlConnection",
    "checked_url",
    "failure_reason",
]

P = TypeVar("P", bound=asyncio.Protocol)

#: The client reads this much of a body. A longer answer is good, and its connection is not used again.
BODY_BYTES_MAX: Final = 1024 * 1024
_HEADER_BYTES_MAX: Final = 64 * 1024
_GOOD: Final = range(200, 400)
_CLOSE: Final = b"Connection: close\r\n"


class RequestError(QuarterdeckError):
    """A request got no good answer."""


class ClosedEarlyError(RequestError):
    """The connection ended before the first byte of the answer."""


def checked_url(text: str, schemes: tuple[str, ...] = ("http", "https", "tcp", "grpc")) -> URL:
    """Parse a URL. Raises ConfigError, whose message has neither a password nor the query."""
    try:
        url = URL(text)
        port = url.port
        (url.raw_host or "").encode("idna")  # the resolver would raise this error for an empty or a long label
    except ValueError as error:
        raise ConfigError("a URL has an invalid host or port; write it like http://shop.example:8080/cart") from error
    if url.user is not None or url.password is not None:
        raise ConfigError(f"the URL of {url.host} has a user name or a password, which would be recorded; remove them")
    if url.scheme not in schemes or not url.raw_host or not port:
        shown = "a URL" if "@" in text else shown_url(text)
        raise ConfigError(f"{shown} must start with {' or '.join(f'{s}://' for s in schemes)}, and have a host"
                          + (" and a port" if url.scheme in ("tcp", "grpc") else ""))  # fmt: skip
    return url


class UrlConnection(ResponseHandler):
    """A connection to a server. ``answering`` says whether a byte has arrived since the last request began."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        super().__init__(loop)
        self.answering = False
        self.ended = asyncio.Event()

    def connection_lost(self, exc: BaseException | None) -> None:
        super().connection_lost(exc)
        self.ended.set()

    def data_received(self, data: bytes) -> None:
        self.answering = self.answering or bool(data)
        super().data_received(data)

    def send(self, data: bytes) -> None:
        """Send data, unless the connection has ended. Reading the answer reports that end."""
        if self.transport is not None and not self.transport.is_closing():
            self.transport.write(data)

    async def ends_within(self, seconds: float) -> bool:
        """Wait until the connection ends, but no longer than ``seconds``. Return whether it has ended."""
        with suppress(TimeoutError):
            async with asyncio.timeout(seconds):
                await self.ended.wait()
        return self.ended.is_set()

    def drop(self) -> None:
        """Close the connection without waiting for the server."""
        if self.transport is not None:
            self.transport.abort()


class UrlClient:
    """Requests one URL with GET. The methods have no timeout.

    Raises:
        ConfigError: the URL is invalid.
    """

    def __init__(self, target: TargetUrl) -> None:
        self.url = url = checked_url(target.url)
        self.target = target
        self.address = target.address or (url.raw_host or "", url.port or 0)
        self.only_connects = url.scheme == "tcp"
        sent = url.with_path(target.path, encoded=True, keep_query=True) if target.path else url
        self._head = (
            f"GET {sent.raw_path_qs} HTTP/1.1\r\nHost: {url.host_port_subcomponent}\r\n"
            "User-Agent: qd-chaos\r\nAccept: */*\r\n"
        ).encode()

    async def connect(self, sock: socket.socket | None = None) -> UrlConnection:
        """Open a connection. ``sock`` is a new non-blocking socket to use and to close. Raises RequestError."""
        return await self.open(lambda: UrlConnection(asyncio.get_running_loop()), sock)

    async def open(self, protocol: Callable[[], P], sock: socket.socket | None) -> P:
        """Open a connection like :meth:`connect`, for any protocol."""
        loop = asyncio.get_running_loop()
        tls, name = (_tls(), self.url.raw_host) if self.url.scheme == "https" else (None, None)
        try:
            if sock is None:
                return (await loop.create_connection(protocol, *self.address, ssl=tls, server_hostname=name))[1]
            try:
                await loop.sock_connect(sock, self.address)
            except BaseException:
                sock.close()
                raise
            return (await loop.create_connection(protocol, sock=sock, ssl=tls, server_hostname=name))[1]
        except OSError as error:
            raise RequestError(failure_reason(error)) from error

    def begin(self, connection: UrlConnection, *, keep: bool = False) -> None:
        """Send a request without the empty line that ends it."""
        self._expect_answer(connection)
        connection.send(self._head + (b"" if keep else _CLOSE))

    async def get(self, connection: UrlConnection) -> None:
        """Send a whole request in one write, and read its answer. Raises like :meth:`finish`."""
        self._expect_answer(connection)
        connection.send(self._head + _CLOSE + b"\r\n")
        await self._read_answer(connection)

    def _expect_answer(self, connection: UrlConnection) -> None:
        connection.answering = False
        connection.set_response_params(
            read_until_eof=True,
            auto_decompress=False,
            max_line_size=_HEADER_BYTES_MAX,
            max_field_size=_HEADER_BYTES_MAX,
        )

    async def finish(self, connection: UrlConnection) -> bool:
        """End the request and read its answer. Return whether the connection can be used again.

        Raises:
            ClosedEarlyError: the connection ended before the answer began.
            RequestError: the answer is incomplete, or has a bad status.
        """
        connection.send(b"\r\n")
        return await self._read_answer(connection)

    async def _read_answer(self, connection: UrlConnection) -> bool:
        received = 0
        try:
            message, body = await connection.read()
            while message.code < 200 and message.code != 101:  # an interim answer, such as 103 Early Hints
                message, body = await connection.read()
            if message.code not in (self.target.statuses or _GOOD):
                raise RequestError(f"status {message.code}")
            while received < BODY_BYTES_MAX and (chunk := await body.readany()):
                received += len(chunk)
        except HttpProcessingError as error:
            raise RequestError("the answer is incomplete or not valid HTTP") from error
        except (ClientError, EofStream, OSError) as error:
            if connection.answering:
                raise RequestError("the connection closed during the answer") from error
            raise ClosedEarlyError("the connection closed before an answer") from error
        return received < BODY_BYTES_MAX and not connection.should_close


@cache
def _tls() -> ssl.SSLContext:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    return context


def failure_reason(error: OSError) -> str:
    """Describe an error without addresses, so that equal failures have equal texts."""
    if isinstance(error, ssl.SSLError):
        return f"the TLS handshake failed: {error.reason}"
    if isinstance(error, socket.gaierror):
        return f"the host name cannot be resolved: {error.strerror}"
    return os.strerror(error.errno) if error.errno else str(error) or "the connection closed before an answer"
