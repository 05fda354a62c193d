"""Parts of an HTTP proxy on aiohttp: the headers to pass on, and the bytes of a connection after its upgrade."""

from __future__ import annotations

import asyncio
import re
from collections.abc import Awaitable, Callable, Mapping
from typing import Any, Final

import aiohttp
from aiohttp import web
from aiohttp.http import StreamWriter
from multidict import CIMultiDict, MultiMapping

from controlplane.base.clock import run_until_first

__all__ = [
    "READ_BYTES",
    "RawParser",
    "RawResponse",
    "end_to_end",
    "fail_body_on_close",
    "options_of",
    "splice",
    "take_connection",
    "wants_upgrade",
    "without_hop_by_hop",
]

#: Maximum number of bytes that are received at once.
READ_BYTES: Final = 64 * 1024
#: Headers that apply to one connection (RFC 9110, section 7.6.1).
_HOP_BY_HOP: Final = frozenset(
    {"connection", "keep-alive", "proxy-authenticate", "proxy-authorization", "proxy-connection", "te", "trailer",
     "transfer-encoding", "upgrade"}
)  # fmt: skip
#: Control characters, and the surrogates that stand for invalid UTF-8.
_UNSENDABLE: Final = re.compile(r"[\x00-\x08\x0a-\x1f\x7f\ud800-\udfff]")

_Receive = Callable[[], Awaitable[bytes]]
_Send = Callable[[bytes], Awaitable[None]]


def wants_upgrade(request: web.BaseRequest) -> bool:
    """Whether the client asks to continue its connection with another protocol, such as WebSocket or SPDY."""
    return "Upgrade" in request.headers and "upgrade" in options_of(request.headers, "Connection")


def without_hop_by_hop(headers: MultiMapping[str]) -> CIMultiDict[str]:
    """Omit the headers that apply to one connection."""
    omitted = _HOP_BY_HOP | options_of(headers, "Connection")
    return CIMultiDict((name, value) for name, value in headers.items() if name.lower() not in omitted)


def end_to_end(headers: MultiMapping[str]) -> CIMultiDict[str]:
    """Omit hop-by-hop headers, and those that aiohttp cannot send because they contain control characters or invalid
    UTF-8."""
    return CIMultiDict(one for one in without_hop_by_hop(headers).items() if not _UNSENDABLE.search(one[1]))


def options_of(headers: MultiMapping[str], name: str) -> set[str]:
    """Return the items of a header that is a list with commas, in lower case."""
    return {option.strip().lower() for value in headers.getall(name, ()) for option in value.split(",")} - {""}


def fail_body_on_close(answer: aiohttp.ClientResponse) -> None:
    """Make reads of the body fail if the connection closes before its end. After an invalid chunk, aiohttp closes the
    connection but lets the reader wait forever."""

    def fail(closed: asyncio.Future[None] | None) -> None:
        cause = closed.exception() if closed is not None and not closed.cancelled() else None
        if not answer.content.is_eof() and answer.content.exception() is None:
            answer.content.set_exception(cause or aiohttp.ClientPayloadError("the body of its answer is invalid"))

    protocol = answer.connection.protocol if answer.connection is not None else None
    if protocol is None or protocol.closed is None:
        fail(None)
    else:
        protocol.closed.add_done_callback(fail)


class RawParser:
    """Collects the bytes of a connection after its upgrade. This implements the parser interface of aiohttp. The
    transport is paused while too many bytes wait."""

    def __init__(self, transport: asyncio.BaseTransport) -> None:
        self._reader = asyncio.StreamReader(READ_BYTES)
        self._reader.set_transport(transport)

    async def receive(self) -> bytes:
        """The next bytes, or an empty value if the peer has disconnected."""
        return await self._reader.read(READ_BYTES)

    def feed_data(self, data: bytes) -> tuple[bool, bytes]:
        """Add received bytes."""
        self._reader.feed_data(data)
        return False, b""

    def feed_eof(self) -> None:
        """Note that the peer has disconnected."""
        self._reader.feed_eof()


class RawResponse(web.StreamResponse):
    """A connection after its upgrade to ``protocol``. Once it is prepared, use :meth:`write` and :meth:`receive` to
    exchange bytes."""

    def __init__(self, protocol: str, headers: Mapping[str, str]) -> None:
        super().__init__(status=101, headers=headers)
        self.headers.update({"Connection": "Upgrade", "Upgrade": protocol})
        self.force_close()  # the connection cannot be used for HTTP after the upgrade
        self._parser: RawParser | None = None

    async def prepare(self, request: web.BaseRequest) -> Any:
        """Send the answer to the upgrade."""
        if not self.prepared:  # aiohttp calls this again at the end
            assert request.transport is not None
            self._parser = RawParser(request.transport)
            # The WebSocket class of aiohttp does the same. From now on, this parser gets all received data.
            request.protocol.set_parser(self._parser)  # type: ignore[arg-type]
        return await super().prepare(request)

    async def receive(self) -> bytes:
        """The next bytes from the client, or an empty value if it has disconnected."""
        assert self._parser is not None
        return await self._parser.receive()


def take_connection(answer: aiohttp.ClientResponse) -> tuple[_Receive, _Send] | None:
    """Return the functions that receive and send the bytes of an upgraded connection. None if it is closed."""
    protocol = answer.connection.protocol if answer.connection is not None else None
    if protocol is None or protocol.transport is None:
        return None
    from_server = RawParser(protocol.transport)
    protocol.set_parser(from_server, None)
    return from_server.receive, StreamWriter(protocol, asyncio.get_running_loop()).write


async def splice(client: RawResponse, receive: _Receive, send: _Send) -> None:
    """Copy bytes between a client and a server until one of them closes its connection. Raises OSError at a reset."""
    await run_until_first(_copy(client.receive, send), _copy(receive, client.write))


async def _copy(receive: _Receive, send: _Send) -> None:
    while data := await receive():
        await send(data)
