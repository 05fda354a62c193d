"""The kubelet's paths with the usage of containers. The agent's HTTP port and its HTTPS port share these handlers."""

from __future__ import annotations

import asyncio
import logging
from functools import partial

from aiohttp import web
from prometheus_client import CollectorRegistry

from controlplane.base.clock import Clock
from controlplane.transport.ports.exposition import metrics_text
from node import metrics
from node.exposition import TEXT_FORMAT
from node.serving.resource_metrics import resource_metrics_of
from node.stats.collector import NodeStats, Shared
from node.storage.slow_calls import in_own_thread

__all__ = ["UsagePaths"]

log = logging.getLogger("quarterdeck.stats")

#: The time limit of a scrape. It is shorter than the limits of Prometheus and of the node proxy.
ANSWER_S = 6.0
#: The time for which ``/metrics`` waits for the metrics of volumes.
VOLUMES_S = 4.0


class UsagePaths:
    """Answers requests for the usage of one node. It checks no permissions."""

    def __init__(self, stats: NodeStats, clock: Clock) -> None:
        self._stats = stats
        self._resource = Shared(self._resource_text, clock)
        probes = CollectorRegistry()
        probes.register(metrics.PROBES)
        self._probes = Shared(partial(metrics_text, probes), clock)

    def metrics_routes(self) -> list[web.RouteDef]:
        """Return the routes below ``/metrics/``."""
        bodies = {"cadvisor": self._stats.cadvisor, "resource": self._resource, "probes": self._probes}
        return [web.get(f"/metrics/{name}", partial(_metrics, body)) for name, body in bodies.items()]

    async def summary(self, request: web.Request) -> web.Response:
        """Answer ``/stats/summary``."""
        is_short = request.query.get("only_cpu_and_memory") == "true"
        return await _answer(self._stats.short_summary if is_short else self._stats.summary, "application/json")

    async def volume_metrics(self) -> bytes:
        """Return the metrics of volumes. Empty if they cannot be measured, so that ``/metrics`` still has the rest."""
        try:
            async with asyncio.timeout(VOLUMES_S):
                return await self._stats.volumes.get()
        except (TimeoutError, RuntimeError) as error:  # the state disk hangs, or no thread can start
            log.warning("event=volumes_not_measured why=%r", error)
            return b""

    async def stop(self) -> None:
        """Abandon all measurements."""
        for part in (self._resource, self._probes, self._stats):
            await part.stop()

    async def _resource_text(self) -> bytes:
        return (await in_own_thread(partial(resource_metrics_of, await self._stats.measurement.get()))).encode()


async def _metrics(body: Shared[bytes], _request: web.Request) -> web.Response:
    return await _answer(body, TEXT_FORMAT)


async def _answer(body: Shared[bytes], content_type: str) -> web.Response:
    try:
        async with asyncio.timeout(ANSWER_S):
            return web.Response(body=await body.get(), headers={"Content-Type": content_type})
    except TimeoutError:
        why = f"the containers were not measured within {ANSWER_S:g} s; the machine is overloaded, or a process hangs\n"
        raise web.HTTPServiceUnavailable(text=why) from None
