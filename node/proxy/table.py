"""Computes the frontends to serve and their endpoints from Services and EndpointSlices. The module has no side effects.

The rules are those of the Kubernetes Service API: the ``name`` connects a port with the port of an endpoint, an
EndpointSlice may have several ports, and an unset ``ready`` means ready. Conditions, policies and hints have the same
effects as with kube-proxy:

- Connections go to ready endpoints. If there are none, they go to endpoints that are terminating, but still serving.
  UDP streams stay with an endpoint until it stops serving, as TCP connections do.
- Under the policy ``Local``, only endpoints of this node are used. A node without endpoints does not serve the
  frontend. The external policy does not apply to that node's own programs and pods, if the kernel forwards them.
- If all endpoints have hints, the endpoints for this node are used. If there are none, those for its zone are used, if
  they exist.

Endpoints on silent machines are left out before these rules apply, unless all endpoints are on such machines.

Several agents on one machine share the frontends. If an agent does not serve a frontend, the other agents get its
connections. So ``Local`` means the machine.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from dataclasses import dataclass, replace
from typing import Final

from controlplane.base.processes.options import split_address
from controlplane.kube.api_service import NAME, NAMESPACE, api_address
from controlplane.kube.ingresses import HTTPS_PORT
from controlplane.kube.load_balancers import is_on_nodes, node_addresses_of, source_ranges_of, why_refused
from controlplane.pb.k8s import core_v1_pb2
from controlplane.pb.k8s.core_v1_pb2 import Service
from controlplane.pb.k8s.discovery_v1_pb2 import EndpointSlice
from node.proxy.silence import SilentMachines

__all__ = [
    "ZONE_LABEL",
    "Frontend",
    "ProxyLocation",
    "ServicePort",
    "ServiceTable",
    "endpoints_here",
    "is_ipv4",
    "is_port_of_api",
    "ports_of_api",
    "service_key",
]

_SERVICE_LABEL = "kubernetes.io/service-name"
#: The label of a Node that names its zone.
ZONE_LABEL: Final = "topology.kubernetes.io/zone"
_AFFINITY_DEFAULT_S = 10_800
_SUPPORTED = frozenset({"TCP", "UDP", "SCTP"})
_BYTE: Final = "(?:25[0-5]|2[0-4][0-9]|1[0-9][0-9]|[1-9]?[0-9])"
#: An IPv4 address in canonical form. A regular expression is used for speed, because there are many addresses.
_IPV4: Final = re.compile(rf"(?:{_BYTE}\.){{3}}{_BYTE}")
_Seniority = tuple[int, str, str]


@dataclass(frozen=True, slots=True, order=True)
class Frontend:
    """The address, port and protocol at which a Service port is served."""

    ip: str
    port: int
    protocol: str  # TCP | UDP | SCTP


@dataclass(frozen=True, slots=True)
class ServicePort:
    """The Service port that a frontend serves.

    Attributes:
        endpoints: the sorted (ip, port) pairs of the endpoints for new connections.
        affinity_s: the time for which a client keeps its endpoint; 0: there is no session affinity.
        sources: the networks whose clients are served; empty: all.
        external: the frontend is also for clients outside the cluster.
        local: only endpoints of this node may be used.
        ending: for UDP, the (ip, port) pairs of endpoints that are terminating, but still serving. They keep their
            streams.
        yields: the frontend is a load balancer at this node's address, which leaves the port to a program that uses it.
        lacks_ready: the policy is Local, and this node has no ready endpoint.
        remote: the endpoints for clients on this node, if the external policy Local leaves ``endpoints`` empty.
    """

    namespace: str
    service: str
    uid: str
    port_name: str
    endpoints: tuple[tuple[str, int], ...]
    affinity_s: int
    sources: tuple[str, ...] = ()
    external: bool = False
    local: bool = False
    ending: frozenset[tuple[str, int]] = frozenset()
    yields: bool = False
    lacks_ready: bool = False
    remote: tuple[tuple[str, int], ...] = ()

    @property
    def takes_part(self) -> bool:
        """Whether this node serves the frontend. Under the policy Local, it does so only if it has endpoints."""
        return bool(self.endpoints) or not self.local


@dataclass(frozen=True, slots=True)
class ProxyLocation:
    """The location of a proxy. Without a node, the proxy is outside the cluster, and ignores policies and hints.

    Attributes:
        ip: the address for node ports; empty: node ports are not served.
        node, zone: the names of this machine's node and zone; empty: unknown.
        api: ``host:port``, an additional address for the Service of the API; empty: none. Its host also serves the
            node ports, so that they are on 127.0.0.1 in every local cluster.
        api_ports: the TCP ports of the replicas. No Service gets them at an address for external clients, except at
            the own address of a node without a replica.
        has_replica: a replica listens at ``ip``.
    """

    ip: str = ""
    node: str = ""
    zone: str = ""
    api: str = ""
    api_ports: frozenset[int] = frozenset()
    has_replica: bool = False


class ServiceTable:
    """Maps each frontend to its Service port. It is updated one Service at a time. If several Services claim the same
    frontend, the oldest Service gets it, and among Services of the same age the one with the lowest name."""

    def __init__(self, place: ProxyLocation | None = None, silence: SilentMachines | None = None) -> None:
        self.place = place or ProxyLocation()
        self.silence = silence or SilentMachines()
        self._claims: dict[Frontend, dict[str, tuple[_Seniority, ServicePort]]] = {}
        self._frontends: dict[str, frozenset[Frontend]] = {}
        self._by_ip: dict[str, set[Frontend]] = {}

    def put(self, key: str, service: Service | None, slices: Iterable[EndpointSlice] = ()) -> frozenset[Frontend]:
        """Update a Service (``namespace/name``) and its EndpointSlices; None: the Service was deleted. Return the
        frontends that the Service claims now or has claimed before. The caller must update them."""
        ports = {} if service is None else _ports_of(service, list(slices), self.place, self.silence)
        before, now = self._frontends.pop(key, frozenset()), frozenset(ports)
        for frontend in before - now:
            claims = self._claims[frontend]
            del claims[key]
            if not claims:
                del self._claims[frontend]
                self._by_ip[frontend.ip].remove(frontend)
                if not self._by_ip[frontend.ip]:
                    del self._by_ip[frontend.ip]
        if service is not None and now:
            self._frontends[key] = now
            for frontend, port in ports.items():
                self._claims.setdefault(frontend, {})[key] = _seniority(service), port
                self._by_ip.setdefault(frontend.ip, set()).add(frontend)
        return before | now

    def get(self, frontend: Frontend) -> ServicePort | None:
        """Return the port of the oldest Service that claims a frontend. None if no Service claims it."""
        claims = self._claims.get(frontend)
        return min(claims.values(), key=lambda claim: claim[0])[1] if claims else None

    def ports_at(self, ip: str) -> list[ServicePort]:
        """Return the ports of all frontends with this address."""
        return [port for frontend in self._by_ip.get(ip, ()) if (port := self.get(frontend)) is not None]


def endpoints_here(slices: Iterable[EndpointSlice], node: str) -> int:
    """Return the number of ready endpoints on a node."""
    return len(
        {
            endpoint.addresses[0]
            for one in slices
            for endpoint in one.endpoints
            if endpoint.addresses and endpoint.nodeName == node
            if endpoint.conditions.ready or not endpoint.conditions.HasField("ready")
        }
    )


def is_ipv4(text: str) -> bool:
    """Return whether a text is an IPv4 address that a proxy can use. Statuses and EndpointSlices may contain other
    texts."""
    return _IPV4.fullmatch(text) is not None


def ports_of_api(endpoints: Iterable[str]) -> frozenset[int]:
    """Return the value of ``ProxyLocation.api_ports`` for the replicas at these addresses. Applications need port 443
    even if the replicas are behind a load balancer with that port."""
    return frozenset(split_address(one)[1] for one in endpoints) - {HTTPS_PORT}


def is_port_of_api(port: core_v1_pb2.ServicePort, place: ProxyLocation) -> bool:
    """Return whether a Service's port could take the clients of the API, if it were served at an external address."""
    return port.port in place.api_ports and port.protocol in ("", "TCP")


def service_key(endpoint_slice: EndpointSlice) -> str | None:
    """Return the key (``namespace/name``) of the Service that an EndpointSlice belongs to."""
    owner = endpoint_slice.metadata.labels.get(_SERVICE_LABEL)
    return f"{endpoint_slice.metadata.namespace}/{owner}" if owner else None


def _ports_of(
    service: Service, slices: list[EndpointSlice], place: ProxyLocation, silence: SilentMachines
) -> dict[Frontend, ServicePort]:
    meta, spec = service.metadata, service.spec
    if spec.clusterIP in {"", "None"} or spec.type == "ExternalName":
        return {}
    affinity_s = _affinity_s(service)
    internal = place.node != "" and spec.internalTrafficPolicy == "Local"
    external = place.node != "" and spec.externalTrafficPolicy == "Local"
    balancers = [one.ip for one in service.status.loadBalancer.ingress if one.ip and one.ipMode != "Proxy"]
    if on_nodes := is_on_nodes(service):  # only the node with an address knows whether the port is free there
        of_nodes = node_addresses_of(service)
        balancers = [*(ip for ip in balancers if ip not in of_nodes), *(ip for ip in of_nodes if ip == place.ip)]
        if why_refused(service):  # the manager may not have removed the addresses yet
            balancers = []
    found: dict[Frontend, ServicePort] = {}
    for port in spec.ports:
        protocol = port.protocol or "TCP"
        if protocol not in _SUPPORTED:
            continue
        candidates = _candidates(slices, port.name, protocol, all_ready=spec.publishNotReadyAddresses)
        candidates = [one for one in candidates if not silence.is_silent(one.address[0])] or candidates
        endpoints = {local: _chosen(candidates, place, local=local) for local in {internal, external}}
        ending = frozenset(one.address for one in candidates if one.ending) if protocol == "UDP" else frozenset()
        inside = ServicePort(
            meta.namespace, meta.name, meta.uid, port.name, endpoints[internal], affinity_s, ending=ending
        )
        lacks_ready = external and not any(one.ready and one.node == place.node for one in candidates)
        outside = replace(inside, endpoints=endpoints[external], external=True, local=external, lacks_ready=lacks_ready)
        if external and not outside.endpoints:
            outside = replace(outside, remote=_chosen(candidates, place, local=False))
        if port.nodePort and place.ip:
            found[Frontend(place.ip, port.nodePort, protocol)] = outside
            if place.api:
                found[Frontend(split_address(place.api)[0], port.nodePort, protocol)] = outside
        is_free = not is_port_of_api(port, place)
        for ip in spec.externalIPs if is_free else ():
            found[Frontend(ip, port.port, protocol)] = outside
        for ip in balancers if spec.type == "LoadBalancer" else ():
            is_own, sources = on_nodes and ip == place.ip, source_ranges_of(service)
            if is_free or (is_own and not place.has_replica):
                found[Frontend(ip, port.port, protocol)] = replace(outside, sources=sources, yields=is_own)
        found[Frontend(spec.clusterIP, port.port, protocol)] = replace(inside, local=internal)
        if place.api and (meta.namespace, meta.name) == (NAMESPACE, NAME) and api_address(service) is not None:
            found[Frontend(*split_address(place.api), protocol)] = inside
    return {frontend: port for frontend, port in found.items() if is_ipv4(frontend.ip)}


def _seniority(service: Service) -> _Seniority:
    meta = service.metadata
    return meta.creationTimestamp.seconds, meta.namespace, meta.name


def _affinity_s(service: Service) -> int:
    if service.spec.sessionAffinity != "ClientIP":
        return 0
    return service.spec.sessionAffinityConfig.clientIP.timeoutSeconds or _AFFINITY_DEFAULT_S


@dataclass(frozen=True, slots=True)
class _Candidate:
    """One port of one endpoint."""

    address: tuple[str, int]
    node: str
    ready: bool
    #: The endpoint is terminating, but still serving.
    ending: bool
    nodes: frozenset[str]
    zones: frozenset[str]


def _candidates(slices: list[EndpointSlice], port_name: str, protocol: str, *, all_ready: bool) -> list[_Candidate]:
    found: list[_Candidate] = []
    for endpoint_slice in slices:
        numbers = [p.port for p in endpoint_slice.ports if p.name == port_name and (p.protocol or "TCP") == protocol]
        for endpoint in endpoint_slice.endpoints if numbers else ():
            conditions = endpoint.conditions
            ready = all_ready or conditions.ready or not conditions.HasField("ready")
            ending = conditions.serving and conditions.terminating
            if not endpoint.addresses or not is_ipv4(endpoint.addresses[0]) or not (ready or ending):
                continue
            nodes = frozenset(one.name for one in endpoint.hints.forNodes)
            zones = frozenset(one.name for one in endpoint.hints.forZones)
            for number in numbers:
                address = (endpoint.addresses[0], number)
                found.append(_Candidate(address, endpoint.nodeName, ready, ending, nodes, zones))
    return found


def _chosen(candidates: list[_Candidate], place: ProxyLocation, *, local: bool) -> tuple[tuple[str, int], ...]:
    if local:
        candidates = [one for one in candidates if one.node == place.node]
    ready = [one for one in candidates if one.ready]
    if not local and place.node:
        ready = _near(ready, place)
    return tuple(sorted({one.address for one in ready or candidates}))


def _near(ready: list[_Candidate], place: ProxyLocation) -> list[_Candidate]:
    """Return the endpoints with hints for this node, or else for its zone. Return all endpoints if a hint is missing or
    no hint matches."""
    if all(one.nodes for one in ready) and (here := [one for one in ready if place.node in one.nodes]):
        return here
    if place.zone and all(one.zones for one in ready) and (here := [one for one in ready if place.zone in one.zones]):
        return here
    return ready
