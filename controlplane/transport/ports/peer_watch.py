"""Ends an HTTP request whose server is on a machine that has stopped answering.

Replicas have no list of silent machines, so the watch asks the kernel what the peer has left unacknowledged. A slow
server is never affected, because its kernel acknowledges data, keep-alives and probes of a full window. With
``TCP_USER_TIMEOUT``, a server that reads slowly would count as dead.
"""

from __future__ import annotations

import asyncio
import socket
import struct
import sys
from typing import Any, Final, Self

import aiohttp

from controlplane.base.timing import default_timeouts

__all__ = ["DEAD_S", "SENDS_MAX", "PeerLostError", "PeerWatch"]

DEAD_S = default_timeouts.PEER_DEAD_S
#: How often a request that is safe to repeat may be sent.
SENDS_MAX: Final = 3
#: The intervals of the checks before the answer has begun, and after that. A quick request is never checked.
_WAITING_S: Final = 0.2
_STREAMING_S: Final = 1.0
#: The kernel sends a keep-alive after each second of silence. It gives up only after the watch has.
_KEEPALIVE_S: Final = 1
_KEEPALIVES_MAX: Final = 10
#: tcpi_retransmits, tcpi_probes and tcpi_last_ack_recv of Linux's ``struct tcp_info``.
_TCP_INFO: Final = struct.Struct("=2xBB52xI")


class PeerLostError(aiohttp.ClientConnectionError):
    """The connection has ended before the answer began. The server may have got the request."""


class PeerWatch:
    """An aiohttp client middleware for one request. Use it as a context manager until the answer has been read.

    Before the answer, it raises PeerLostError, after which aiohttp does not repeat the request on its own. Later, reads
    of the body fail.

    Args:
        is_impatient: give up as soon as the machine is silent for about a second, because the caller will repeat the
            request. Otherwise give up when the machine is dead.
    """

    def __init__(self, *, is_impatient: bool) -> None:
        self._is_impatient = is_impatient
        self._is_answered = False
        self._has_given_up = False
        self._timer: asyncio.TimerHandle | None = None

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        if self._timer is not None:
            self._timer.cancel()

    async def __call__(self, request: aiohttp.ClientRequest, send: aiohttp.ClientHandlerType) -> aiohttp.ClientResponse:
        if sys.platform == "linux" and hasattr(socket, "TCP_KEEPIDLE"):
            self._check_later(request)
        try:
            answer = await send(request)
        except aiohttp.ClientConnectorError:
            raise
        except (aiohttp.ServerDisconnectedError, aiohttp.ClientOSError, ConnectionError) as error:
            why = "the machine of the server has stopped answering" if self._has_given_up else str(error)
            raise PeerLostError(why) from error
        self._is_answered = True
        return answer

    def _check_later(self, request: aiohttp.ClientRequest) -> None:
        pause_s = _STREAMING_S if self._is_answered else _WAITING_S
        self._timer = asyncio.get_running_loop().call_later(pause_s, self._check, request)

    def _check(self, request: aiohttp.ClientRequest) -> None:
        answer: aiohttp.ClientResponse | None = getattr(request, "response", None)  # None until the request is sent
        connection = answer.connection if answer is not None else None
        transport = connection.transport if connection is not None else None
        if transport is not None and not transport.is_closing() and self._is_lost(transport.get_extra_info("socket")):
            self._has_given_up = True
            transport.abort()
        else:
            self._check_later(request)

    def _is_lost(self, peer: Any) -> bool:
        if peer is None or peer.fileno() < 0:  # the connection has just ended
            return False
        if peer.getsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE) != _KEEPALIVE_S:
            peer.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
            peer.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPCNT, _KEEPALIVES_MAX)
            peer.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPINTVL, _KEEPALIVE_S)
            peer.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, _KEEPALIVE_S)
        resent, probes, quiet_ms = _TCP_INFO.unpack(
            peer.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _TCP_INFO.size)
        )
        if self._is_impatient and not self._is_answered:
            is_lost = resent >= 2 or (probes >= 1 and quiet_ms >= 1_400 * _KEEPALIVE_S)
        else:
            is_lost = max(resent, probes) >= 3 and quiet_ms >= 1_000 * DEAD_S
        if is_lost:  # otherwise the kernel would still deliver the request when the machine returns
            peer.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        return bool(is_lost)
