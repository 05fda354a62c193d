"""Chooses the endpoint for a request, and another one if that endpoint fails or its machine turns silent.

A request goes to another endpoint only if it has not been sent, or if it is safe to repeat and no byte of an answer has
arrived. Every other request stays until it ends, its connection breaks, or the machine is dead. That an endpoint leaves
its Service ends no request.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from typing import Final

from aiohttp import web
from multidict import CIMultiDict

from controlplane.base.clock import Clock
from controlplane.network.policy_gate import NO_POLICIES, PolicyGate
from node.ingress.backends import NoBackendError
from node.ingress.connections import ConnectionPool
from node.ingress.exchange import Exchange, SentResponse
from node.ingress.outliers import Outliers
from node.proxy.balancer import Balancer, Endpoint
from node.proxy.silence import SilentMachines

__all__ = ["IngressForwarder"]

log = logging.getLogger("quarterdeck.ingress")

#: The time limit of a connection to an endpoint. A third of it applies while other endpoints remain.
CONNECT_S = 3.0
#: The number of endpoints that are tried for one request, and of those that may get it. The second limit protects the
#: other endpoints from a request that crashes its endpoint.
ATTEMPTS_MAX: Final = 10
SENDS_MAX: Final = 3
#: A request ends if its client or its backend makes no progress for this long. Upgraded connections have no limit.
IDLE_S = 300.0


@dataclass(slots=True)
class _Search:
    """The search for an endpoint that answers one request. ``find`` returns the current balancer of its backend."""

    find: Callable[[], Balancer]
    tried: set[Endpoint] = field(default_factory=set)
    sends: int = 0

    def balancer(self) -> Balancer:
        try:
            return self.find()
        except NoBackendError:  # the last endpoint has left since the request began
            return Balancer()


class IngressForwarder:
    """The HTTP client for all backends."""

    def __init__(self, clock: Clock, silence: SilentMachines, gate: PolicyGate = NO_POLICIES) -> None:
        self._clock = clock
        self._silence = silence
        self._pool = ConnectionPool(gate)
        self._outliers = Outliers()
        self._running: dict[Exchange, _Search] = {}
        silence.on_change(self._leave_silent_machines)

    async def close(self) -> None:
        """Close all idle connections to backends."""
        self._pool.close()

    async def forward(
        self,
        request: web.BaseRequest,
        headers: CIMultiDict[str],
        find: Callable[[], Balancer],
        on_status: Callable[[int], None],
    ) -> web.StreamResponse:
        """Answer a request with the answer of an endpoint.

        Args:
            headers: the headers for the backend.
            find: returns the current balancer of the backend, or raises NoBackendError.
            on_status: is called when the client gets the status of an endpoint.

        Raises:
            NoBackendError: the backend has no endpoints.
            HTTPBadGateway, HTTPGatewayTimeout: no endpoint has answered.
        """
        search, balancer, may_reuse = _Search(find), find(), True
        for _ in range(ATTEMPTS_MAX):
            now_s = self._clock.monotonic()
            untried = (one for one in balancer.candidates("", now_s) if one not in search.tried)
            if (endpoint := self._outliers.choose(untried, balancer.endpoints, now_s)) is None:
                break
            search.tried.add(endpoint)
            exchange = Exchange(request, headers, endpoint, IDLE_S, partial(self._answered, endpoint, now_s, on_status))
            connect_s = CONNECT_S / 3 if self._has_alternative(search) else CONNECT_S
            self._running[exchange] = search
            try:
                return await exchange.run(self._pool, connect_s=connect_s, may_reuse=may_reuse)
            except OSError as error:
                log.debug("event=request-failed endpoint=%s:%d reason=%r", *endpoint, error)
                if exchange.is_abandoned or isinstance(error, ConnectionRefusedError):
                    self._outliers.forget(endpoint)
                if exchange.is_passed_on:
                    return SentResponse(keep_alive=False)
                if exchange.is_sent and isinstance(error, TimeoutError) and not exchange.is_abandoned:
                    raise web.HTTPGatewayTimeout(text="the backend has not answered in time\n") from None
            finally:
                del self._running[exchange]
            balancer = search.balancer()
            if exchange.can_move and exchange.is_reused and not exchange.is_abandoned:
                search.tried.remove(endpoint)  # the endpoint may only have closed an idle connection
                may_reuse = False
            elif not exchange.is_sent:
                balancer.failed(endpoint, self._clock.monotonic())
            elif exchange.can_move and self._has_alternative(search) and search.sends + 1 < SENDS_MAX:
                search.sends += 1
            else:
                raise web.HTTPBadGateway(text="the backend has sent no valid answer\n")
        raise web.HTTPBadGateway(text="the backend cannot be reached\n")

    def _answered(self, endpoint: Endpoint, sent_s: float, on_status: Callable[[int], None], status: int) -> None:
        self._outliers.answered(endpoint, sent_s, self._clock.monotonic())
        on_status(status)

    def _has_alternative(self, search: _Search) -> bool:
        """Return whether an endpoint remains that has not been tried, and whose machine answers."""
        untried = (one for one in search.balancer().endpoints if one not in search.tried)
        return any(not self._silence.is_silent(ip) for ip, _ in untried)

    def _leave_silent_machines(self) -> None:
        for exchange, search in self._running.items():
            ip = exchange.endpoint[0]
            if not self._silence.is_silent(ip):
                continue
            may_move = exchange.can_move and search.sends + exchange.is_sent < SENDS_MAX
            if (may_move and self._has_alternative(search)) or (exchange.is_sent and self._silence.is_dead(ip)):
                exchange.abandon()
