"""Connections after an upgrade. kubectl before 1.31 upgrades to SPDY for exec and port-forward."""

from __future__ import annotations

from typing import Final

from aiohttp import web

from controlplane.transport.ports.http_forwarding import READ_BYTES, RawParser, RawResponse

__all__ = ["READ_BYTES", "SPDY", "RawParser", "RawResponse", "Upgraded", "offered_protocols"]

SPDY: Final = "SPDY/3.1"
_PROTOCOLS: Final = "X-Stream-Protocol-Version"


def offered_protocols(request: web.BaseRequest) -> frozenset[str]:
    """The protocols that the client offers on SPDY streams. Empty if the client does not request an upgrade to SPDY."""
    if request.headers.get("Upgrade", "").lower() != SPDY.lower():
        return frozenset()
    return frozenset(map(str.strip, ",".join(request.headers.getall(_PROTOCOLS, [])).split(",")))


class Upgraded(RawResponse):
    """A connection after its upgrade to SPDY. ``protocol`` is the protocol of its streams."""

    def __init__(self, protocol: str) -> None:
        super().__init__(SPDY, {_PROTOCOLS: protocol})
