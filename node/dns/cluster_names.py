"""Resolves the DNS names of Services and pods. It only reads the node's caches.

The records are those of Kubernetes' DNS specification, version 1.1.0, and the further ones of CoreDNS on which programs
rely. Below ``cluster.local``:

=================================  ===================================================================================
``SERVICE.NS.svc``                 the cluster IP, the ready endpoints of a headless Service, or an alias; SRV records
                                   for all ports
``HOST.SERVICE.NS.svc``            a single endpoint, and its ports
``_PORT._PROTOCOL.SERVICE.NS.svc`` SRV records for a named port
``1-2-3-4.NS.pod``                 the address 1.2.3.4, whether a pod has it or not
``dns-version``                    the version of the specification
=================================  ===================================================================================

Reverse lookups return the name of a Service for its address, and the names of a pod in its Services for the pod's
address.
"""

from __future__ import annotations

import socket
import struct
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from ipaddress import IPv6Address
from typing import Final, NamedTuple, Protocol

from controlplane.pb.k8s.core_v1_pb2 import Service
from controlplane.pb.k8s.discovery_v1_pb2 import Endpoint, EndpointSlice
from node.dns.dns_message import (
    AAAA,
    ANY,
    CNAME,
    NO_ERROR,
    NO_SUCH_NAME,
    NS,
    PTR,
    SOA,
    SRV,
    TXT,
    A,
    DnsRecord,
    Labels,
    encoded,
)

__all__ = [
    "DOMAIN",
    "TTL_S",
    "ClusterNames",
    "ResolvedName",
    "Services",
    "is_local_reverse_lookup",
    "is_reverse_lookup",
    "zone",
]

DOMAIN: Final[Labels] = ("cluster", "local")
#: The time to live of all answers. It is short, because a Service can be created at any time. It also applies to the
#: answer that a name does not exist.
TTL_S: Final = 5
_SERVICE_LABEL: Final = "kubernetes.io/service-name"
_TOLERATES_UNREADY: Final = "service.alpha.kubernetes.io/tolerate-unready-endpoints"
_SCHEMA_VERSION: Final = b"1.1.0"
_NAME_SERVER: Final[Labels] = ("ns", "dns", *DOMAIN)
_REVERSE: Final = ("in-addr", "arpa")
_REVERSE_V6: Final = ("ip6", "arpa")
#: The first numbers of addresses that have no meaning outside of this machine: loopback and reserved addresses.
_NUMBERS_HERE: Final = frozenset((str(number),) for number in (127, *range(240, 256)))


class Services(Protocol):
    """The Services of the cluster that this node knows."""

    def get(self, name: str, namespace: str) -> Service | None: ...

    def slices(self, name: str, namespace: str) -> Sequence[EndpointSlice]: ...

    def has_namespace(self, namespace: str) -> bool:
        """Return whether a namespace has a Service."""
        ...

    def with_address(self, ip: str) -> Sequence[Service]:
        """Return the Services with this cluster IP."""
        ...

    def slices_with(self, ip: str) -> Sequence[EndpointSlice]:
        """Return the EndpointSlices that contain this address."""
        ...


@dataclass(frozen=True, slots=True)
class ResolvedName:
    """The answer for a name. If ``alias`` is set, the answer must also contain the addresses of that name.
    ``additional`` are the addresses of the targets of SRV records."""

    code: int = NO_ERROR
    records: tuple[DnsRecord, ...] = ()
    alias: Labels = ()
    additional: tuple[DnsRecord, ...] = ()


_NOTHING: Final = ResolvedName(NO_SUCH_NAME)


class _Port(NamedTuple):
    name: str
    protocol: str
    number: int


class _Target(NamedTuple):
    """A name with its addresses and ports: a Service with a cluster IP, or an endpoint."""

    name: Labels
    ips: Sequence[str]
    ports: Sequence[_Port]


class ClusterNames:
    """Resolves names of the cluster. The methods raise ValueError if an object contains an invalid name or address."""

    def __init__(self, services: Services) -> None:
        self._services = services

    def find(self, name: Labels, kind: int) -> ResolvedName | None:
        """Return the records of a name. None if the name does not belong to the cluster."""
        if name[-2:] != DOMAIN:
            return None
        match name[:-2]:
            case ():
                return _of_kind(kind, [zone(), DnsRecord(name, NS, TTL_S, encoded(_NAME_SERVER))])
            case ("dns-version",):
                return _of_kind(kind, [DnsRecord(name, TXT, TTL_S, bytes([len(_SCHEMA_VERSION)]) + _SCHEMA_VERSION)])
            case ("svc" | "pod" | "dns",) | (_, "pod") | ("ns", "dns"):
                return ResolvedName()
            case (address, _, "pod"):
                return _pod(name, kind, address)
            case (namespace, "svc") if self._services.has_namespace(namespace):
                return ResolvedName()
            case (*_, service_name, namespace, "svc") if service := self._services.get(service_name, namespace):
                return _of_service(name, kind, service, self._services.slices(service_name, namespace))
        return _NOTHING

    def find_address(self, name: Labels, kind: int) -> ResolvedName | None:
        """Return the names of an address. ``name`` has the form ``1.0.96.10.in-addr.arpa``, or ends with ``ip6.arpa``.
        None if another resolver may know the address."""
        if not is_reverse_lookup(name):
            return None
        ip = _reversed_address(name)
        names = [_name_of(one) for one in self._services.with_address(ip) if _has_cluster_ip(one)]
        names = names or list(dict.fromkeys(self._hosts_with(ip)))
        if not names:
            return _NOTHING if is_local_reverse_lookup(name) else None
        return _of_kind(kind, (DnsRecord(name, PTR, TTL_S, encoded(one)) for one in names))

    def _hosts_with(self, ip: str) -> Iterator[Labels]:
        for one in self._services.slices_with(ip):
            service = self._services.get(one.metadata.labels.get(_SERVICE_LABEL, ""), one.metadata.namespace)
            if service is not None:
                yield from (target.name for target in _endpoints(service, [one]) if ip in target.ips)


def is_reverse_lookup(name: Labels) -> bool:
    """Return whether a name stands for an address."""
    return name[-2:] in (_REVERSE, _REVERSE_V6)


def _reversed_address(name: Labels) -> str:
    """Return the address in a reverse lookup, in the form that objects have. Empty if it is no IPv6 address."""
    parts = name[-3::-1]
    if name[-2:] == _REVERSE:
        return ".".join(parts)
    try:
        return str(IPv6Address(bytes.fromhex("".join(parts)))) if len(parts) == 32 else ""
    except ValueError:
        return ""


def is_local_reverse_lookup(name: Labels) -> bool:
    """Return whether a name is a reverse lookup for an address that no other resolver can know.

    Such lookups must be answered quickly, because databases do one for each client, and wait for the answer.
    """
    return name[-2:] == _REVERSE and name[-3:-2] in _NUMBERS_HERE


def zone() -> DnsRecord:
    """Return the SOA record. It contains the time to live for the answer that a name does not exist."""
    numbers = struct.pack("!5I", 1, 7200, 1800, 86400, TTL_S)
    return DnsRecord(DOMAIN, SOA, TTL_S, encoded(_NAME_SERVER) + encoded(("hostmaster", *DOMAIN)) + numbers)


def _of_kind(kind: int, records: Iterable[DnsRecord]) -> ResolvedName:
    return ResolvedName(records=tuple(one for one in records if kind in (one.type, ANY)))


def _address(name: Labels, ip: str) -> DnsRecord:
    family, kind = (socket.AF_INET6, AAAA) if ":" in ip else (socket.AF_INET, A)
    try:
        return DnsRecord(name, kind, TTL_S, socket.inet_pton(family, ip))
    except OSError as error:
        raise ValueError(f"{ip[:80]!r} is not an IP address") from error


def _pod(name: Labels, kind: int, label: str) -> ResolvedName:
    separator = "." if label.count("-") == 3 and "--" not in label else ":"
    try:
        return _of_kind(kind, [_address(name, label.replace("-", separator))])
    except ValueError:
        return _NOTHING


def _of_service(name: Labels, kind: int, service: Service, slices: Sequence[EndpointSlice]) -> ResolvedName:
    """Return the records of a Service's name, or of a name below it. A name without a target does not exist. So a
    headless Service without ready endpoints has no name, as in Kubernetes."""
    before = name[: -len(_name_of(service))]
    if service.spec.type == "ExternalName":
        alias = tuple(service.spec.externalName.rstrip(".").lower().split("."))
        return (
            _NOTHING if before else ResolvedName(records=(DnsRecord(name, CNAME, TTL_S, encoded(alias)),), alias=alias)
        )
    match before:
        case ():
            targets = _targets(service, slices)
        case (protocol,) if protocol.startswith("_"):  # this name has no records, but names below it have
            served = (port for target in _targets(service, slices) for port in target.ports)
            return ResolvedName() if any(one.name and f"_{one.protocol}" == protocol for one in served) else _NOTHING
        case (_,):  # endpoints have names even if the Service has a cluster IP
            targets = [one for one in _endpoints(service, slices) if one.name == name]
        case (port, protocol) if port.startswith("_") and port != "_" and protocol.startswith("_"):
            targets = [
                one._replace(ports=ports)
                for one in _targets(service, slices)
                if (ports := [its for its in one.ports if (its.name, its.protocol) == (port[1:], protocol[1:])])
            ]
            if targets and kind not in (SRV, ANY):
                return ResolvedName()
            kind = SRV
        case _:
            targets = []
    if not targets:
        return _NOTHING
    if kind == SRV:
        return _locations(name, targets)
    return _of_kind(kind, (_address(name, ip) for ip in dict.fromkeys(ip for one in targets for ip in one.ips)))


def _locations(name: Labels, targets: Sequence[_Target]) -> ResolvedName:
    """Return an SRV record for each port of each target. All have the same priority and weight."""
    places = dict.fromkeys((one.name, port.number) for one in targets for port in one.ports)
    weight = max(100 // max(len(places), 1), 1)
    data = (struct.pack("!3H", 0, weight, number) + encoded(target) for target, number in places)
    addresses = dict.fromkeys((one.name, ip) for one in targets if one.ports for ip in one.ips)
    return ResolvedName(
        records=tuple(DnsRecord(name, SRV, TTL_S, one) for one in data),
        additional=tuple(_address(*one) for one in addresses),
    )


def _name_of(service: Service) -> Labels:
    return (service.metadata.name, service.metadata.namespace, "svc", *DOMAIN)


def _has_cluster_ip(service: Service) -> bool:
    return service.spec.clusterIP not in ("", "None")


def _targets(service: Service, slices: Sequence[EndpointSlice]) -> list[_Target]:
    if not _has_cluster_ip(service):
        return list(_endpoints(service, slices))
    ports = [_Port(one.name, (one.protocol or "TCP").lower(), one.port) for one in service.spec.ports]
    return [_Target(_name_of(service), (service.spec.clusterIP, *service.spec.clusterIPs[1:]), ports)]


def _endpoints(service: Service, slices: Sequence[EndpointSlice]) -> Iterator[_Target]:
    """Yield the ready endpoints. One without a host name is named after its address."""
    parent = _name_of(service)
    all_ready = service.spec.publishNotReadyAddresses or service.metadata.annotations.get(_TOLERATES_UNREADY) == "true"
    for endpoint_slice in slices:
        if endpoint_slice.addressType == "FQDN":
            continue
        ports = [_Port(one.name, (one.protocol or "TCP").lower(), one.port) for one in endpoint_slice.ports if one.port]
        for endpoint in endpoint_slice.endpoints:
            if all_ready or _is_ready(endpoint):
                for ip in endpoint.addresses:
                    yield _Target((endpoint.hostname or ip.replace(".", "-").replace(":", "-"), *parent), (ip,), ports)


def _is_ready(endpoint: Endpoint) -> bool:
    return endpoint.conditions.ready or not endpoint.conditions.HasField("ready")
