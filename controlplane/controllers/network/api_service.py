"""The controller of the Service ``kubernetes``, its EndpointSlices and its Endpoints.

They list the client ports of the replicas that serve. A kube-apiserver maintains the same objects for itself. Here the
leader probes every replica once a second, so a dead replica leaves the endpoints before most clients notice. Proxies
that have not received the change yet retry on another endpoint.

All endpoints of an EndpointSlice share one port, but replicas on one machine have different ports. So each port has its
own slice. The first slice has the same name as in Kubernetes.
"""

from __future__ import annotations

import ipaddress
from collections.abc import Awaitable, Callable, Iterable, Sequence
from dataclasses import dataclass
from typing import Any, Final

from controlplane.base.clock import until_tick_s
from controlplane.client.interface import InvalidError, NotFoundError
from controlplane.controllers.base import Controller, Environment
from controlplane.controllers.indexes import BY_SERVICE
from controlplane.controllers.network.endpoints_decide import SKIP_MIRROR, subsets_of
from controlplane.controllers.network.endpointslice_decide import SERVICE_NAME
from controlplane.kube.api_service import LABELS, NAME, NAMESPACE, REPLICA_HOSTS, api_address
from controlplane.kube.encoding.messages import as_message, as_unstructured
from controlplane.kube.encoding.presence import same
from controlplane.kube.kinds import info_of
from controlplane.pb.k8s.core_v1_pb2 import Endpoints, Service
from controlplane.pb.k8s.discovery_v1_pb2 import EndpointSlice
from controlplane.pb.k8s.intstr_pb2 import IntOrString

__all__ = ["ApiReplica", "ApiServiceController"]

_KEY: Final = f"{NAMESPACE}/{NAME}"
_LOOK_EVERY_S: Final = 1.0
_ENDPOINTS: Final[Any] = info_of(Endpoints).as_type


@dataclass(frozen=True, slots=True, order=True)
class ApiReplica:
    """The client port of a replica, and whether the replica serves the Kubernetes API there now."""

    port: int
    ip: str
    serves: bool


class ApiServiceController(Controller):
    """Keep the Service ``kubernetes`` and its endpoints up to date.

    Args:
        find: returns every replica of the cluster.
        service_cidr: the range of Service addresses. The Service gets the first address, or any other if that one is
            taken.
        ports: the ports that the Service may have, in order of preference. Agents without root cannot listen on low
            ports.
        tls: whether the replicas speak TLS.
        hosts: returns the names and hosts of all members, also of those that ``find`` leaves out.
    """

    name = "api-service"

    def __init__(
        self,
        env: Environment,
        find: Callable[[], Awaitable[Sequence[ApiReplica]]],
        *,
        service_cidr: str,
        ports: Sequence[int],
        tls: bool,
        hosts: Callable[[], Iterable[str]] = tuple,
    ) -> None:
        super().__init__(env)
        self._services = env.caches.of(Service)
        self._slices = env.caches.of(EndpointSlice)
        self._find = find
        self._hosts = hosts
        self._network = ipaddress.IPv4Network(service_cidr)
        self._ports = ports
        self._port_name = "https" if tls else "http"
        self._told = False

    def keys(self) -> Iterable[str]:
        return [_KEY]

    def on_lead(self) -> None:
        self._told = False

    async def reconcile(self, key: str) -> float | None:
        replicas = await self._find()
        service = self._services.get(NAME, NAMESPACE)
        if service is None:
            await self._create(_service(self._ports[0], self._port_name))
        elif (address := api_address(service)) is None:
            self._tell_taken(service)
            return _LOOK_EVERY_S
        elif not self._is_ours(address[0]):
            # The Service came with a snapshot of a cluster that has another address range. That cluster
            # may still run beside this one.
            await self.env.client.delete(Service, NAME, namespace=NAMESPACE, uid=service.metadata.uid)
            return _LOOK_EVERY_S
        else:
            wanted = _service(address[1] if address[1] in self._ports else self._ports[0], self._port_name)
            if [(p.name, p.port) for p in service.spec.ports] != [(p.name, p.port) for p in wanted.spec.ports]:
                changed = Service()
                changed.CopyFrom(service)
                del changed.spec.ports[:]
                changed.spec.ports.extend(wanted.spec.ports)
                await self.env.client.update(changed)
        slices = _slices(replicas, self._port_name)
        if slices:
            hosts = {*self._hosts(), *(replica.ip for replica in replicas)}
            slices[0].metadata.annotations[REPLICA_HOSTS] = ",".join(sorted(hosts))
        await self._keep_slices(slices)
        await self._keep_endpoints(slices)
        return until_tick_s(self.env.clock, _LOOK_EVERY_S)

    def _is_ours(self, ip: str) -> bool:
        try:
            return ipaddress.IPv4Address(ip) in self._network
        except ValueError:  # a user made the Service headless
            return False

    async def _create(self, service: Service) -> None:
        service.spec.clusterIP = str(self._network[1])
        try:
            await self.env.client.create(service)
        except InvalidError:  # a user's Service has this address
            service.spec.ClearField("clusterIP")
            await self.env.client.create(service)

    async def _keep_slices(self, wanted: Sequence[EndpointSlice]) -> None:
        stored = {one.metadata.name: one for one in self._slices.by_index(BY_SERVICE, _KEY)}
        for slice_ in wanted:
            old = stored.pop(slice_.metadata.name, None)
            if old is None:
                await self.env.client.create(slice_)
            elif _content(old) != _content(slice_):
                slice_.metadata.resourceVersion = old.metadata.resourceVersion
                await self.env.client.update(slice_)
        for name, old in stored.items():
            await self.env.client.delete(EndpointSlice, name, namespace=NAMESPACE, uid=old.metadata.uid)

    async def _keep_endpoints(self, slices: Sequence[EndpointSlice]) -> None:
        wanted = Endpoints(subsets=subsets_of(slices))
        wanted.metadata.name, wanted.metadata.namespace = NAME, NAMESPACE
        wanted.metadata.labels[SKIP_MIRROR] = "true"
        try:
            stored = as_message(await self.env.client.get(_ENDPOINTS, NAME, namespace=NAMESPACE), Endpoints)
        except NotFoundError:
            await self.env.client.create(as_unstructured(wanted, "v1"))
            return
        wanted.metadata.CopyFrom(stored.metadata)
        wanted.metadata.labels[SKIP_MIRROR] = "true"
        if not same(wanted, stored):
            await self.env.client.update(as_unstructured(wanted, "v1"))

    def _tell_taken(self, service: Service) -> None:
        if not self._told:
            self._told = True
            why = (
                "Kubernetes reserves this name for the Service of its API. Rename this Service; until then the "
                "cluster has no Service for its API"
            )
            self.env.events.event(service, "Warning", "NameTaken", why)


def _content(slice_: EndpointSlice) -> tuple[object, ...]:
    return list(slice_.endpoints), list(slice_.ports), slice_.metadata.annotations.get(REPLICA_HOSTS)


def _service(port: int, port_name: str) -> Service:
    made = Service()
    made.metadata.name, made.metadata.namespace = NAME, NAMESPACE
    made.metadata.labels.update(LABELS)
    # Use a named port, because replicas on one machine have different port numbers.
    port_of_each = IntOrString(type=1, strVal=port_name)
    made.spec.ports.add(name=port_name, port=port, protocol="TCP", targetPort=port_of_each)
    return made


def _slices(replicas: Iterable[ApiReplica], port_name: str) -> list[EndpointSlice]:
    """The EndpointSlices for the replicas. Their names depend on all known replicas, not only on the serving ones, so a
    slice keeps its name while a replica is down."""
    by_port: dict[int, list[str]] = {}
    for replica in sorted(replicas):
        by_port.setdefault(replica.port, []).extend([replica.ip] if replica.serves else [])
    found: list[EndpointSlice] = []
    for port, ips in by_port.items():
        slice_ = EndpointSlice(addressType="IPv4")
        slice_.metadata.name = f"{NAME}-{port}" if found else NAME
        slice_.metadata.namespace = NAMESPACE
        slice_.metadata.labels[SERVICE_NAME] = NAME
        slice_.ports.add(name=port_name, port=port, protocol="TCP")
        for ip in ips:
            slice_.endpoints.add(addresses=[ip]).conditions.ready = True
        found.append(slice_)
    return found
