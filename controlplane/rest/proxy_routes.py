"""Decides how the subresource ``proxy`` reaches a node: its port, the certificate, and the time limit.

An agent has the kubelet's paths on two ports. Pods, their logs and their usage come from its HTTPS port, and
everything else from its HTTP port.
"""

from __future__ import annotations

import asyncio
import ssl
from collections.abc import AsyncIterator, Callable
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass
from typing import Final

import aiohttp

from controlplane.api.destinations import Destination, NodeDestinations, unavailable
from controlplane.base.errors import Code
from controlplane.kube.errors import NotFoundError, UnavailableError
from controlplane.rest.relay import HttpRelay, Outgoing

__all__ = ["ProxyRoute", "route_to_node"]

_USAGE_PATHS: Final = ("/metrics/cadvisor", "/metrics/probes", "/metrics/resource", "/stats/summary")
_POD_PATHS: Final = ("/logs/", "/pods", "/runningpods")
#: The time limit for the head of an agent's answer. Prometheus waits 10 s, and should still get the error.
AGENT_S = 8.0
#: The same for an agent or kubelet that has stopped sending heartbeats.
SILENT_S = 2.0


@dataclass(frozen=True, slots=True)
class ProxyRoute:
    """The destination, certificate and time limit of one request.

    Attributes:
        tls: presents the replica's certificate; None: the request has no certificate.
        server: the agent or kubelet, for errors; empty: the request is for another program.
        limit_s: the time limit for the head of the answer.
        why_missing: the error that replaces the answer 404; empty: the answer is passed on.
    """

    destination: Destination
    tls: ssl.SSLContext | None = None
    server: str = ""
    limit_s: float | None = None
    why_missing: str = ""

    @asynccontextmanager
    async def send(self, relay: HttpRelay, outgoing: Outgoing) -> AsyncIterator[aiohttp.ClientResponse]:
        """Call :meth:`HttpRelay.send`. Raises ApiError."""
        async with AsyncExitStack() as stack:
            try:
                async with asyncio.timeout(self.limit_s):
                    answer = await stack.enter_async_context(relay.send(outgoing))
            except TimeoutError as error:
                why = f"{self.server} does not answer at {self.destination.address} within {self.limit_s:g} s"
                raise unavailable(f"{why}; check that it runs") from error
            except UnavailableError as error:
                if not self.server:
                    raise
                raise unavailable(f"{error.message}; check that {self.server} runs") from error
            if answer.status == 404 and self.why_missing:
                raise NotFoundError(Code.NOT_FOUND, self.why_missing, reason="NotFound")
            yield answer


def route_to_node(
    ports: NodeDestinations, method: str, path: str, replica_tls: Callable[[], ssl.SSLContext | None]
) -> ProxyRoute:
    """Choose the route to a node. ``replica_tls`` returns None in a cluster without TLS. Raises ApiError."""
    if ports.secure is None and not ports.is_agent:
        return ProxyRoute(ports.asked)
    node = ports.node
    server = f"the {'agent' if ports.is_agent else 'kubelet'} of node {node.metadata.name}"
    is_silent = any(one.type == "Ready" and one.status == "Unknown" for one in node.status.conditions)
    limit_s = SILENT_S if is_silent else AGENT_S if ports.is_agent else None
    # A node chooses its address and port. With other methods, the replica's certificate could change any server.
    tls = replica_tls() if method == "GET" else None
    if not ports.is_agent:
        return ProxyRoute(ports.asked, tls, server, limit_s)
    is_private = path == "/metrics" or path.startswith(_POD_PATHS) or path in _USAGE_PATHS
    if is_private and tls is not None and ports.secure is not None:
        return ProxyRoute(ports.secure, tls, server, limit_s)  # the plain port omits private data
    if path == "/stats/summary" and method == "GET":
        why_missing = f"{server} serves {path} only in a cluster with TLS; read /metrics/cadvisor instead"
        return ProxyRoute(ports.asked, None, server, limit_s, why_missing)
    return ProxyRoute(ports.asked, None, server, limit_s)
