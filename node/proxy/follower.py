"""The common part of all proxy modes. It watches Services and EndpointSlices, and determines which frontends a change
affects.

A mode implements :meth:`ServiceProxy.sync`, which updates some frontends, and :meth:`ServiceProxy.close`.
"""

from __future__ import annotations

import asyncio
import logging
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import replace
from typing import ClassVar, Final, Protocol

from controlplane.base.clock import Clock, wait_event
from controlplane.base.event_loop.cancellation import keep_cancellation
from controlplane.base.rand import Rand
from controlplane.client.informer import Informer
from controlplane.client.interface import ObjectSource
from controlplane.kube.objects import queue_key, split_key
from controlplane.pb.k8s.core_v1_pb2 import Service
from controlplane.pb.k8s.discovery_v1_pb2 import EndpointSlice
from node.proxy import metrics
from node.proxy.balancer import Endpoint
from node.proxy.health_checks import HealthChecks
from node.proxy.silence import SilentMachines
from node.proxy.table import (
    Frontend,
    ProxyLocation,
    ServicePort,
    ServiceTable,
    endpoints_here,
    is_ipv4,
    is_port_of_api,
    service_key,
)
from node.proxy.tcp import TcpFrontend
from node.proxy.udp import UdpFrontend

__all__ = ["Reporter", "ServiceProxy"]

log = logging.getLogger("quarterdeck.proxy")

_BY_SERVICE: Final = "service"
_BY_ADDRESS: Final = "address"
_BY_NAMESPACE: Final = "in-namespace"
#: The label of Services that another proxy serves, and that of EndpointSlices which are only for DNS.
_OTHER_PROXY: Final = "service.kubernetes.io/service-proxy-name"
_HEADLESS: Final = "service.kubernetes.io/headless"
_RETRY_S: Final = 5.0
#: The interval of checks while nothing changes.
_LOOK_S: Final = 30.0


class Reporter(Protocol):
    """Reports a Service that the proxy cannot serve. The agent creates an event for it."""

    def __call__(self, service: Service, reason: str, message: str) -> None: ...


class ServiceProxy(ABC):
    """Serves all Service addresses on this machine.

    Args:
        client: the client of the resource API.
        report: is called with (service, reason, message) when an address cannot be served.
        place: the location of this proxy. If its zone is unknown, the proxy uses the zone of the node's own endpoints.
        silence: the machines whose endpoints the proxy avoids.
    """

    #: Whether Services are still served after the end of this process.
    works_alone: ClassVar[bool] = False

    def __init__(
        self,
        client: ObjectSource,
        *,
        clock: Clock,
        rand: Rand,
        report: Reporter,
        place: ProxyLocation | None = None,
        silence: SilentMachines | None = None,
    ) -> None:
        self._clock = clock
        self._rand = rand
        self._report = report
        self._services = Informer(client, Service, clock=clock, rand=rand)
        self._slices = Informer(client, EndpointSlice, clock=clock, rand=rand)
        self._slices.add_index(_BY_SERVICE, lambda one: [key] if (key := service_key(one)) else [])
        self._slices.add_index(_BY_ADDRESS, lambda one: {ip for its in one.endpoints for ip in its.addresses})
        self._services.add_index(_BY_ADDRESS, lambda one: {one.spec.clusterIP, *one.spec.clusterIPs})
        self._services.add_index(_BY_NAMESPACE, lambda one: [one.metadata.namespace])
        self._table = ServiceTable(place, silence)
        self._silence = self._table.silence
        #: The silent machines at their last change.
        self._noted_silence = self._silence.copy()
        #: The keys of Services that have changed, or whose EndpointSlices have changed.
        self._changed: set[str] = set()
        self._claimed: set[Frontend] = set()
        self._dirty = asyncio.Event()
        self._serving = asyncio.Event()
        self._health_checks = HealthChecks(self._table.place.ip, self._warn)
        self._reviewed_s = clock.monotonic()
        self._tasks: list[asyncio.Task[None]] = []
        self._on_sync: list[Callable[[], None]] = []

    async def start(self) -> None:
        """Start to watch the API and to serve Services. The method returns immediately."""
        self._services.on_change(lambda old, new: self._note(queue_key(one) for one in (old, new) if one is not None))
        self._slices.on_change(self._slice_changed)
        self._silence.on_change(self._silence_changed)
        loop = asyncio.get_running_loop()
        self._tasks = [
            loop.create_task(self._services.run()),
            loop.create_task(self._slices.run()),
            loop.create_task(self._run()),
        ]

    async def stop(self, *, leave: bool = False) -> None:
        """Stop serving Services. Before :meth:`start`, this does nothing, because existing rules may belong to another
        agent. If ``leave`` is true, keep everything that works without a process, for the next agent of this node."""
        tasks, self._tasks = self._tasks, []
        if not tasks:
            return
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
        await self._health_checks.stop()
        if not (leave and self.works_alone):
            await self.close()

    def look_again(self) -> None:
        """Update all Services, because facts of this node have changed."""
        self._dirty.set()

    def set_zone(self, zone: str) -> None:
        """Prefer the endpoints with hints for this zone."""
        if zone != self._table.place.zone:
            self._table.place = replace(self._table.place, zone=zone)
            self._note(queue_key(one) for one in self._services.list())

    def check_table(self) -> None:  # noqa: B027 - only a proxy with rules in the kernel needs it
        """Restore the rules if another program has changed them."""

    def on_sync(self, listener: Callable[[], None]) -> None:
        """Call ``listener`` after each update of the frontends."""
        self._on_sync.append(listener)

    @abstractmethod
    async def sync(self, frontends: set[Frontend]) -> bool:
        """Update these frontends to their state in the table, and also all frontends that could not be served before.
        Return False if some could not be served. Then the method is called again after a few seconds. It is also called
        regularly without frontends, to check that everything is still in place."""

    @abstractmethod
    async def close(self) -> None:
        """Stop serving all frontends."""

    @abstractmethod
    def _listeners(self) -> Mapping[Frontend, TcpFrontend | UdpFrontend]:
        """Return the frontends that this process forwards itself."""

    # -- lookups -------------------------------------------------------------------------------------------------------

    async def wait_synced(self) -> None:
        """Return when the Services and endpoints are known."""
        await self._services.wait_synced()
        await self._slices.wait_synced()

    async def wait_serving(self) -> None:
        """Return after the first attempt to serve all Services."""
        await self._serving.wait()

    @property
    def is_serving(self) -> bool:
        """Whether the first attempt to serve all Services is over."""
        return self._serving.is_set()

    @property
    def is_known(self) -> bool:
        """Whether the Services have been listed. Until then, :meth:`all` returns an empty list even if there are
        Services."""
        return self._services.resource_version > 0

    def get(self, name: str, namespace: str) -> Service | None:
        return self._services.get(name, namespace)

    def all(self) -> Sequence[Service]:
        return self._services.list()

    def slices(self, name: str, namespace: str) -> Sequence[EndpointSlice]:
        return self._slices.by_index(_BY_SERVICE, f"{namespace}/{name}")

    def with_address(self, ip: str) -> Sequence[Service]:
        """Return the Services with this cluster IP."""
        return self._services.by_index(_BY_ADDRESS, ip)

    def slices_with(self, ip: str) -> Sequence[EndpointSlice]:
        """Return the EndpointSlices that contain this address."""
        return self._slices.by_index(_BY_ADDRESS, ip)

    def ports_at(self, ip: str) -> Sequence[ServicePort]:
        """Return the Service ports that have this address."""
        return self._table.ports_at(ip)

    def endpoints(self) -> dict[Frontend, Sequence[Endpoint]]:
        """Return the endpoints of all frontends."""
        return {one: port.endpoints or port.remote for one in self._claimed if (port := self._table.get(one))}

    def has_failed_at(self, ip: str) -> bool:
        """Whether a port of this address could not be opened."""
        return False

    def has_namespace(self, namespace: str) -> bool:
        """Return whether a namespace has a Service."""
        return bool(self._services.by_index(_BY_NAMESPACE, namespace))

    # -- inside --------------------------------------------------------------------------------------------------------

    def _note(self, keys: Iterable[str | None]) -> None:
        self._changed.update(key for key in keys if key is not None)
        self._dirty.set()

    def _slice_changed(self, old: EndpointSlice | None, new: EndpointSlice | None) -> None:
        place = self._table.place
        # Not every agent knows its Node's labels, but each endpoint contains the zone of its node.
        for endpoint in new.endpoints if new is not None and place.node else ():
            if endpoint.nodeName == place.node and endpoint.zone:
                self.set_zone(endpoint.zone)
                break
        self._note(service_key(one) for one in (old, new) if one is not None)

    def _silence_changed(self) -> None:
        before, self._noted_silence = self._noted_silence, self._silence.copy()
        addresses = filter(is_ipv4, self._slices.index_keys(_BY_ADDRESS))
        changed = (ip for ip in addresses if before.is_silent(ip) != self._silence.is_silent(ip))
        self._note(service_key(one) for ip in changed for one in self.slices_with(ip))

    async def _run(self) -> None:
        # Wait for both caches. Otherwise a Service whose endpoints are not known yet would refuse connections.
        await self.wait_synced()
        frontends: set[Frontend] = set()
        while True:
            self._dirty.clear()
            try:
                with keep_cancellation():
                    frontends |= await self._take_changes()
                    with metrics.SYNC_SECONDS.time():
                        done = await self.sync(frontends)
                frontends = set()
                await self._review_ports()
            except Exception:  # an error with one Service must not stop the others
                log.exception("event=sync-failed")
                done = False
            self._serving.set()
            for listener in self._on_sync:
                listener()
            await wait_event(self._dirty, self._clock, _LOOK_S if done and self._health_checks.are_open else _RETRY_S)

    async def _review_ports(self) -> None:
        """Report the programs that have begun to listen on our ports."""
        if self._clock.monotonic() - self._reviewed_s < _LOOK_S / 2:
            return
        self._reviewed_s = self._clock.monotonic()
        self._health_checks.review()
        for frontend, listener in list(self._listeners().items()):
            if (why := listener.why_contested()) and (port := self._table.get(frontend)) is not None:
                self._warn(f"{port.namespace}/{port.service}", "PortContested", why)
            await asyncio.sleep(0)

    def _warn(self, key: str, reason: str, message: str) -> None:
        namespace, name = split_key(key)
        if (service := self._services.get(name, namespace)) is not None:
            self._report(service, reason, message)

    async def _take_changes(self) -> set[Frontend]:
        """Return the frontends of all Services that have changed since the last call."""
        await self._health_checks.open_missing()
        changed, self._changed = self._changed, set()
        frontends: set[Frontend] = set()
        for key in changed:
            namespace, name = split_key(key)
            service = self._services.get(name, namespace)
            if service is not None and _OTHER_PROXY in service.metadata.labels:
                service = None
            slices = [one for one in self.slices(name, namespace) if _HEADLESS not in one.metadata.labels]
            frontends |= self._table.put(key, service, slices)
            if service is not None and (service.spec.externalIPs or service.spec.type == "LoadBalancer"):
                self._report_ports_of_api(service)
            port = service.spec.healthCheckNodePort if service is not None else 0
            await self._health_checks.update(key, port, endpoints_here(slices, self._table.place.node))
        self._claimed -= frontends
        self._claimed.update(one for one in frontends if self._table.get(one) is not None)
        return frontends

    def _report_ports_of_api(self, service: Service) -> None:
        for port in (one.port for one in service.spec.ports if is_port_of_api(one, self._table.place)):
            why = f"port {port} belongs to the API, so it is not served at the API's addresses: choose another port"
            self._report(service, "PortInUse", why)
