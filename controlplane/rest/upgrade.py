"""Connections after an upgrade. kubectl before 1.31 upgrades to SPDY for exec and port-forward."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from typing import Any, Final

from aiohttp import web

__all__ = ["READ_BYTES", "SPDY", "RawParser", "RawResponse", "Upgraded", "offered_protocols"]

SPDY: Final = "SPDY/3.1"
#: Maximum number of bytes that are received at once.
READ_BYTES: Final = 64 * 1024
_PROTOCOLS: Final = "X-Stream-Protocol-Version"


def offered_protocols(request: web.BaseRequest) -> frozenset[str]:
    """The protocols that the client offers on SPDY streams. Empty if the client does not request an upgrade to SPDY."""
    if request.headers.get("Upgrade", "").lower() != SPDY.lower():
        return frozenset()
    return frozenset(map(str.strip, ",".join(request.headers.getall(_PROTOCOLS, [])).split(",")))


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


class Upgraded(RawResponse):
    """A connection after its upgrade to SPDY. ``protocol`` is the protocol of its streams."""

    def __init__(self, protocol: str) -> None:
        super().__init__(SPDY, {_PROTOCOLS: protocol})
