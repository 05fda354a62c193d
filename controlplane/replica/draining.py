"""Sends the clients of a replica away before a planned stop, so that none of their requests fails.

1. The replica says that it is not ready, and hands over its leadership. It still takes part in the cluster.
2. It refuses new connections. Clients that are refused try another replica, and have sent nothing yet.
3. It tells the connected clients to reconnect: GOAWAY in HTTP/2, and ``Connection: close`` in HTTP/1.
4. It ends watches and the sessions of agents, which continue on other replicas.
5. It answers the remaining requests. Only then may the store stop.

A replica also does this before its removal from the cluster. If the removal does not happen, it serves again.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import TYPE_CHECKING, Final

import grpc

from controlplane.api.nodes.sessions import Sessions
from controlplane.api.open_streams import OpenStreams
from controlplane.base.clock import Clock, run_until_first, wait_event
from controlplane.base.errors import StatusError
from controlplane.base.event_loop.cancellation import shielded
from controlplane.etcd.cluster import LEAVE_CHANNEL, STAY
from controlplane.replica.backend import Backend
from controlplane.transport.h2.server import H2Server

if TYPE_CHECKING:  # a replica imports aiohttp only after it has taken part in the cluster
    from controlplane.transport.ports.http import ObservabilityServer

__all__ = ["ReplicaDrain"]

log = logging.getLogger("quarterdeck.app")

#: Watches end this long after the GOAWAY, so that their clients resume them on another connection.
_GOAWAY_S: Final = 0.15
#: The time for the errors of broken streams to reach their clients.
_LAST_WORDS_S: Final = 0.3
_POLL_S: Final = 0.05
_HAND_OVER_S: Final = 2.0
#: How long a removal waits for open requests, and how long the replica then waits for the removal.
_BEFORE_REMOVAL_S: Final = 1.0
_REMOVAL_S: Final = 10.0


class ReplicaDrain:
    """Keep :meth:`run` running, and call :meth:`before_stop`. ``on_change`` is called when :attr:`is_active` changes.

    Attributes:
        is_active: whether clients should use other replicas.
        closes_ports: whether :meth:`before_stop` has begun.
    """

    def __init__(
        self,
        server: grpc.aio.Server,
        backend: Backend,
        sessions: Sessions,
        streams: OpenStreams,
        on_change: Callable[[], Awaitable[None]],
        clock: Clock,
    ) -> None:
        self.is_active = False
        self._server = server
        self._backend = backend
        self._sessions = sessions
        self._streams = streams
        self._on_change = on_change
        self._clock = clock
        self.closes_ports = self._is_stopping = False
        #: The HTTP port stays open during a removal, because it also serves the probes.
        self._http: ObservabilityServer | None = None
        self._leaves, self._has_left, self._stays = asyncio.Event(), asyncio.Event(), asyncio.Event()

    async def announce_stop(self) -> None:
        """Fail the readiness checks if other replicas can serve. The leader then removes this one from the endpoints
        of the Service ``kubernetes``."""
        self._is_stopping = True
        status = self._backend.group.status()
        self.is_active = any(not one.learner and one.name != status.name for one in status.members)
        await self._on_change()

    async def before_stop(
        self,
        limit_s: float,
        http: ObservabilityServer | None,
        before_watches: Callable[[], Awaitable[None]] | None = None,
    ) -> None:
        """Return when all requests are answered, also those on the HTTP port, but wait at most ``limit_s`` for them."""
        self._http, self.closes_ports = http, True
        await self._send_away(limit_s, before_watches)
        await self._streams.break_transfers()
        await self._within(_LAST_WORDS_S, self._close_ports())

    async def run(self) -> None:
        """Send the clients away when another replica announces the removal of this one."""
        if isinstance(self._server, H2Server):  # grpcio cannot open its port again
            self._backend.group.serve(LEAVE_CHANNEL, self._on_removal)
        while await self._leaves.wait():
            self.is_active = True
            await self._on_change()
            await run_until_first(self._send_away(_BEFORE_REMOVAL_S), self._stays.wait())
            self._has_left.set()
            await wait_event(self._stays, self._clock, _REMOVAL_S)
            if self._is_stopping:
                return
            assert isinstance(self._server, H2Server)
            log.info("event=serving_again reason=%r", "the replica was not removed")
            for event in (self._leaves, self._has_left, self._stays):
                event.clear()
            self.is_active = self._streams.is_leaving = False
            self._server.listen_again()
            self._sessions.reopen()
            await self._on_change()

    async def _on_removal(self, _peer: str, payload: bytes) -> bytes:
        if payload != STAY:
            self._leaves.set()
            await self._has_left.wait()
        elif self._leaves.is_set():
            self._stays.set()
        return b""

    async def _send_away(self, limit_s: float, before_watches: Callable[[], Awaitable[None]] | None = None) -> None:
        async def end_streams() -> None:
            await self._clock.sleep(_GOAWAY_S)
            if before_watches is not None:
                await before_watches()
            await self._streams.leave()
            while not self._streams.stale:  # without a majority, no request would finish
                await self._clock.sleep(_POLL_S)

        if self.is_active:
            with suppress(StatusError):  # the replica does not lead, or no other replica can
                await self._within(_HAND_OVER_S, self._backend.hand_over())
        self._sessions.close()
        await self._within(limit_s, run_until_first(self._close_ports(), end_streams()))

    async def _close_ports(self) -> None:
        await asyncio.gather(self._close_client_port(), *([self._http.finish_requests()] if self._http else []))

    async def _close_client_port(self) -> None:
        if isinstance(self._server, H2Server):
            await self._server.send_away()
        else:
            await shielded(self._server.stop(float(24 * 3600)))  # the replica's stop ends this sooner

    @staticmethod
    async def _within(limit_s: float, work: Awaitable[object]) -> None:
        with suppress(TimeoutError):
            async with asyncio.timeout(limit_s):
                await work
