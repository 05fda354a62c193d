"""Finds the endpoints of the Services that Ingresses name. Requests go directly to pods, not to the cluster IP."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from controlplane.base.clock import Clock, run_until_first
from controlplane.base.errors import QuarterdeckError
from controlplane.base.rand import Rand
from controlplane.client.informer import Informer
from controlplane.client.interface import ObjectSource
from controlplane.kube.ingress_annotations import restriction_of_backend, show_names
from controlplane.kube.objects import queue_key
from controlplane.pb.k8s.core_v1_pb2 import Service
from controlplane.pb.k8s.discovery_v1_pb2 import EndpointSlice
from controlplane.pb.k8s.networking_v1_pb2 import IngressBackend
from node.proxy.balancer import Balancer, Endpoint
from node.proxy.silence import SilentMachines
from node.proxy.table import is_ipv4, service_key

__all__ = ["IngressBackends", "NoBackendError"]

_BY_SERVICE: Final = "service"


class NoBackendError(QuarterdeckError):
    """A backend of an Ingress has no endpoints that may be used. The text says why."""


class IngressBackends:
    """A balancer for each Service port that has had a request. Keep :meth:`run` running."""

    def __init__(self, client: ObjectSource, silence: SilentMachines, *, clock: Clock, rand: Rand) -> None:
        self._silence = silence
        self._rand = rand
        #: By the key of the Service, and the name of its port.
        self._balancers: dict[str, dict[str, Balancer]] = {}
        silence.on_change(self._balancers.clear)
        self._services = Informer(client, Service, clock=clock, rand=rand)
        self._slices = Informer(client, EndpointSlice, clock=clock, rand=rand)
        self._slices.add_index(_BY_SERVICE, lambda one: [key] if (key := service_key(one)) else [])
        self._services.on_change(lambda old, new: self._forget(queue_key(one) for one in (old, new) if one is not None))
        self._slices.on_change(lambda old, new: self._forget(service_key(one) for one in (old, new) if one is not None))

    async def run(self) -> None:
        """Watch the API until cancelled."""
        await run_until_first(self._services.run(), self._slices.run())

    async def wait_synced(self) -> None:
        """Return when the Services and their endpoints are known."""
        await self._services.wait_synced()
        await self._slices.wait_synced()

    def balancer(self, namespace: str, backend: IngressBackend) -> Balancer:
        """Return the balancer of a backend. Raises NoBackendError if it would have no endpoints."""
        if not backend.HasField("service"):
            raise NoBackendError("a backend is not a Service, and only Services are served")
        name, wanted = backend.service.name, backend.service.port
        service = self._services.get(name, namespace)
        if service is None:
            raise NoBackendError(f"the Service {name} does not exist")
        if service.spec.type == "ExternalName":
            raise NoBackendError(f"the Service {name} has the type ExternalName, which Ingresses cannot use")
        ports = (one for one in service.spec.ports if one.protocol in ("", "TCP"))
        port = next((one for one in ports if one.port == wanted.number or one.name == (wanted.name or None)), None)
        if port is None:
            raise NoBackendError(f"the Service {name} has no TCP port {wanted.name or wanted.number}")
        balancers = self._balancers.setdefault(key := queue_key(service), {})
        if port.name not in balancers:
            if found := restriction_of_backend(service.metadata.annotations):
                why = f"the built-in controller cannot enforce its annotations ({show_names(found.annotations)})"
                raise NoBackendError(f"the Service {name} gets no requests, because {why}. {found.remedy}")
            balancers[port.name] = Balancer(self._rand.randint(0, 1_000_000))
            slices = self._slices.by_index(_BY_SERVICE, key)
            balancers[port.name].update(_endpoints(slices, port.name, self._silence), 0)
        if not balancers[port.name].endpoints:
            raise NoBackendError(f"the Service {name} has no ready endpoints")
        return balancers[port.name]

    def _forget(self, keys: Iterable[str | None]) -> None:
        for key in filter(None, keys):
            self._balancers.pop(key, None)


def _endpoints(slices: Iterable[EndpointSlice], port_name: str, silence: SilentMachines) -> tuple[Endpoint, ...]:
    """The ready endpoints of a port. If there are none, those that are terminating but still serving. Endpoints on
    silent machines count only if all endpoints are silent."""
    ready: set[Endpoint] = set()
    serving: set[Endpoint] = set()
    for endpoint_slice in slices:
        numbers = [port.port for port in endpoint_slice.ports if port.name == port_name and port.port]
        for endpoint in endpoint_slice.endpoints:
            found = {(ip, number) for ip in endpoint.addresses[:1] if is_ipv4(ip) for number in numbers}
            if endpoint.conditions.ready or not endpoint.conditions.HasField("ready"):
                ready |= found
            elif endpoint.conditions.serving and endpoint.conditions.terminating:
                serving |= found
    answering = ({one for one in group if not silence.is_silent(one[0])} for group in (ready, serving))
    return tuple(sorted(next(filter(None, answering), ready or serving)))
