"""The userspace proxy. It has one listener for each Service address, and updates them after changes of Services and
EndpointSlices.

Each agent serves all Service addresses. A cluster's agents on one host bind the same addresses (``shared_ports``), and
the kernel distributes connections over them. When an agent ends, only its own listeners are closed.

A listener exists as long as a Service claims the address and this node serves it. Other changes of endpoints do not
affect the listener. If a port cannot be bound, the Service gets an event, and the proxy tries again every few seconds.
Other ports are not affected. The same applies to SCTP, which this proxy does not support.
"""

from __future__ import annotations

import asyncio
import errno
import logging
from collections.abc import Mapping

from controlplane.base.clock import Clock
from controlplane.base.host.low_ports import on_host
from controlplane.base.rand import Rand
from controlplane.client.interface import ObjectSource
from controlplane.kube.api_service import NAME, NAMESPACE
from controlplane.network.policy_gate import NO_POLICIES, PolicyGate
from node.proxy import metrics
from node.proxy.balancer import Balancer, Endpoint
from node.proxy.follower import Reporter, ServiceProxy
from node.proxy.silence import SilentMachines
from node.proxy.table import Frontend, ProxyLocation, ServicePort
from node.proxy.tcp import Interceptor, RelaySide, TcpFrontend
from node.proxy.udp import UdpFrontend

__all__ = ["UserspaceProxy"]

log = logging.getLogger("quarterdeck.proxy")

#: The time for the end of current connections when the agent stops.
DRAIN_S = 0.5


class UserspaceProxy(ServiceProxy):
    """Serves all Service addresses in this process. When it stops, connections get ``drain_s`` seconds to end.

    With ``has_private_api``, only this user may connect to the API's Service. Such replicas trust the proxy's user.
    """

    def __init__(
        self,
        client: ObjectSource,
        *,
        clock: Clock,
        rand: Rand,
        report: Reporter,
        place: ProxyLocation | None = None,
        drain_s: float | None = None,
        silence: SilentMachines | None = None,
        gate: PolicyGate = NO_POLICIES,
        has_private_api: bool = False,
    ) -> None:
        self._has_private_api = has_private_api
        self._gate = gate
        self._drain_s = DRAIN_S if drain_s is None else drain_s
        super().__init__(client, clock=clock, rand=rand, report=report, place=place, silence=silence)
        self._frontends: dict[Frontend, TcpFrontend | UdpFrontend] = {}
        self._refused: dict[Frontend, str] = {}
        self._interceptor: Interceptor | None = None
        self._silence.on_change(self._reset_dead)

    async def sync(self, frontends: set[Frontend]) -> bool:
        """Open and close listeners, and update the endpoints of the others."""
        for frontend in sorted(frontends | self._refused.keys()):
            wanted = self._table.get(frontend)
            running = self._frontends.get(frontend)
            if wanted is None:
                self._refused.pop(frontend, None)
                await self._close(frontend)
            elif not wanted.takes_part:
                self._refused.pop(frontend, None)
                if running is not None:
                    await running.rest()
            elif running is None or running.resting:
                await self._open(frontend, wanted)
            else:
                running.balancer.update(wanted.endpoints, wanted.affinity_s, wanted.sources, wanted.ending)
            if wanted is not None and isinstance(running := self._frontends.get(frontend), TcpFrontend):
                running.service, running.interceptor = f"{wanted.namespace}/{wanted.service}", self._interceptor
        return not self._refused

    def _listeners(self) -> Mapping[Frontend, TcpFrontend | UdpFrontend]:
        return self._frontends

    async def close(self) -> None:
        """Close all listeners. Close each connection when it has ended, or after the time to drain."""
        await asyncio.gather(*(self._close(frontend, self._drain_s) for frontend in list(self._frontends)))

    def has_failed_at(self, ip: str) -> bool:
        return any(frontend.ip == ip for frontend in self._refused)

    def intercept(self, interceptor: Interceptor | None) -> None:
        """Show all new TCP connections to an interceptor, or to none."""
        self._interceptor = interceptor
        for running in self._tcp_frontends():
            running.interceptor = interceptor

    def connections(self) -> list[tuple[str, RelaySide, RelaySide]]:
        """Return :meth:`TcpFrontend.connections` of all frontends."""
        return [one for running in self._tcp_frontends() for one in running.connections()]

    async def relay(self, service: str, ip: str, endpoint: Endpoint) -> None:
        """Serve an endpoint's port at another address until the proxy stops. Raises OSError."""
        if (frontend := Frontend(ip, endpoint[1], "TCP")) not in self._frontends:
            running = TcpFrontend(ip, endpoint[1], Balancer(0), self._clock, gate=self._gate)
            running.service, running.interceptor = service, self._interceptor
            running.balancer.update((endpoint,), 0)
            await running.start()
            self._frontends[frontend] = running
            metrics.FRONTENDS.labels("TCP").inc()

    # -- inside --------------------------------------------------------------------------------------------------------

    def _tcp_frontends(self) -> list[TcpFrontend]:
        return [running for running in self._frontends.values() if isinstance(running, TcpFrontend)]

    def _reset_dead(self) -> None:
        for running in self._tcp_frontends():
            running.reset(self._silence.is_dead)

    async def _close(self, frontend: Frontend, drain_s: float = 0.0) -> None:
        running = self._frontends.pop(frontend, None)
        if running is not None:
            metrics.FRONTENDS.labels(frontend.protocol).dec()
            await running.stop(drain_s)
            log.info("event=closed frontend=%s:%d/%s", frontend.ip, frontend.port, frontend.protocol)

    async def _open(self, frontend: Frontend, wanted: ServicePort) -> None:
        if frontend.protocol == "SCTP":
            self._refuse(frontend, wanted, "SCTP is served by agents with --proxy-mode nftables only")
            return
        running = self._frontends.get(frontend)
        if running is None:
            kind = TcpFrontend if frontend.protocol == "TCP" else UdpFrontend
            balancer = Balancer(self._rand.randint(0, 1_000_000))
            running = kind(frontend.ip, frontend.port, balancer, self._clock, anywhere=wanted.external, gate=self._gate)
        if isinstance(running, TcpFrontend):
            running.only_own_user = self._has_private_api and (wanted.namespace, wanted.service) == (NAMESPACE, NAME)
        running.balancer.update(wanted.endpoints, wanted.affinity_s, wanted.sources, wanted.ending)
        try:
            await running.start()
        except OSError as error:
            self._refuse(frontend, wanted, _why_refused(error))
            return
        self._refused.pop(frontend, None)
        if frontend not in self._frontends:
            self._frontends[frontend] = running
            metrics.FRONTENDS.labels(frontend.protocol).inc()
        log.info(
            "event=listening frontend=%s:%d/%s service=%s/%s",
            frontend.ip, frontend.port, frontend.protocol, wanted.namespace, wanted.service,
        )  # fmt: skip
        self._tell_if_moved(frontend, wanted)

    def _tell_if_moved(self, frontend: Frontend, wanted: ServicePort) -> None:
        _, port = on_host(frontend.ip, frontend.port)
        service = self._services.get(wanted.service, wanted.namespace)
        if port != frontend.port and service is not None:
            why = f"port {frontend.port} needs root on the host, so only pods with their own network can use it"
            self._report(service, "PortMoved", f"{why}; other programs connect to {frontend.ip}:{port}")

    def _refuse(self, frontend: Frontend, wanted: ServicePort, why: str) -> None:
        if self._refused.get(frontend) == why:
            return
        self._refused[frontend] = why
        address = f"{frontend.ip}:{frontend.port}/{frontend.protocol}"
        log.warning("event=refused frontend=%s reason=%s", address, why)
        service = self._services.get(wanted.service, wanted.namespace)
        if service is not None:
            self._report(service, "ListenFailed", f"cannot listen on {address}: {why}")


def _why_refused(error: OSError) -> str:
    match error.errno:
        case errno.EACCES | errno.EPERM:
            return "the port needs privileges; choose one above 1023 or run agents as root"
        case errno.EADDRINUSE:
            return "another program uses the address"
        case errno.EADDRNOTAVAIL:
            return "the address does not belong to this host (VIPs of this proxy are 127.x)"
    return error.strerror or str(error)
