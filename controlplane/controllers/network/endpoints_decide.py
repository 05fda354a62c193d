"""Convert EndpointSlices to Endpoints, their older form, and Endpoints to EndpointSlices. All functions are pure.

Some programs read only Endpoints, so these get the content of a Service's slices. Endpoints that a user wrote are
copied into slices, because only slices route connections to a Service.
"""

from __future__ import annotations

import hashlib
import ipaddress
from collections.abc import Iterable
from typing import Any, Final

from controlplane.controllers.network.endpointslice_decide import ENDPOINTS_PER_SLICE, MANAGED_BY, SERVICE_NAME
from controlplane.controllers.ownership import controller_reference
from controlplane.controllers.workloads.pod_control import random_suffix
from controlplane.pb.k8s.core_v1_pb2 import EndpointAddress, Endpoints, EndpointSubset
from controlplane.pb.k8s.discovery_v1_pb2 import Endpoint, EndpointSlice

__all__ = ["MIRROR", "SKIP_MIRROR", "is_mirrored", "mirror", "subsets_of"]

#: The value of the ``managed-by`` label on slices that are copies of Endpoints.
MIRROR: Final = "endpointslicemirroring-controller.k8s.io"
#: Label of Endpoints that are not copied into slices. Its value is ``true``.
SKIP_MIRROR: Final = "endpointslice.kubernetes.io/skip-mirror"
#: Annotation of Endpoints that serve as a lock for leader election.
_LEADER: Final = "control-plane.alpha.kubernetes.io/leader"
_ADDRESSES_MAX: Final = 1000

#: Name, number, protocol and application protocol of each port.
_Ports = tuple[tuple[str, int, str, str], ...]


def _ports_of(ports: Iterable[Any]) -> _Ports:
    return tuple((port.name, port.port, port.protocol or "TCP", port.appProtocol) for port in ports)


def _add_ports(ports: _Ports, to: Any) -> None:
    for name, number, protocol, application in ports:
        added = to.add(port=number, protocol=protocol)
        if name:
            added.name = name
        if application:
            added.appProtocol = application


def _describe(of: Any, to: Any) -> None:
    """Copy the fields that describe the pod of an address from one form to the other."""
    for field in ("hostname", "nodeName"):
        if getattr(of, field):
            setattr(to, field, getattr(of, field))
    if of.HasField("targetRef"):
        to.targetRef.CopyFrom(of.targetRef)


def subsets_of(slices: Iterable[EndpointSlice]) -> list[EndpointSubset]:
    """Convert slices to the subsets of Endpoints. Each list of ports has one subset. All subsets together have at most
    1000 addresses."""
    found: dict[_Ports, EndpointSubset] = {}
    endpoints = [(_ports_of(slice_.ports), endpoint) for slice_ in slices for endpoint in slice_.endpoints]
    endpoints = [
        (ports, endpoint)
        for ports, endpoint in endpoints
        if endpoint.conditions.ready or not endpoint.conditions.terminating
    ]
    # Ready endpoints come first, so that the limit drops endpoints that are not ready.
    endpoints.sort(key=lambda one: (not one[1].conditions.ready, one[0], one[1].addresses[0]))
    for ports, endpoint in endpoints[:_ADDRESSES_MAX]:
        if ports not in found:
            found[ports] = EndpointSubset()
            _add_ports(ports, found[ports].ports)
        subset = found[ports]
        group = subset.addresses if endpoint.conditions.ready else subset.notReadyAddresses
        _describe(endpoint, group.add(ip=endpoint.addresses[0]))
    return [found[ports] for ports in sorted(found)]


def is_mirrored(endpoints: Endpoints) -> bool:
    """Whether these Endpoints are copied into slices, provided that their Service has no selector."""
    meta = endpoints.metadata
    return meta.labels.get(SKIP_MIRROR) != "true" and _LEADER not in meta.annotations


def mirror(endpoints: Endpoints) -> dict[str, EndpointSlice]:
    """Convert user-defined Endpoints to slices. Returns the slices by name. A slice keeps its name while its ports stay
    the same.

    Raises:
        ValueError: an address is not an IP address.
    """
    grouped: dict[tuple[str, _Ports], list[Endpoint]] = {}
    for subset in endpoints.subsets:
        ports = _ports_of(subset.ports)
        for ready, addresses in ((True, subset.addresses), (False, subset.notReadyAddresses)):
            for address in addresses:
                family = f"IPv{ipaddress.ip_address(address.ip).version}"
                grouped.setdefault((family, ports), []).append(_endpoint(address, ready=ready))
    made = {}
    for (family, ports), found in grouped.items():
        for first in range(0, len(found), ENDPOINTS_PER_SLICE):
            slice_ = EndpointSlice(addressType=family, endpoints=found[first : first + ENDPOINTS_PER_SLICE])
            _add_ports(ports, slice_.ports)
            digest = hashlib.sha256(repr((family, ports, first)).encode()).digest()
            meta = slice_.metadata
            meta.name = f"{endpoints.metadata.name[:200]}-{random_suffix(digest[:5])}"
            meta.namespace = endpoints.metadata.namespace
            meta.labels.update(endpoints.metadata.labels)
            meta.labels[SERVICE_NAME], meta.labels[MANAGED_BY] = endpoints.metadata.name, MIRROR
            meta.ownerReferences.append(controller_reference(endpoints))
            made[meta.name] = slice_
    return made


def _endpoint(address: EndpointAddress, *, ready: bool) -> Endpoint:
    endpoint = Endpoint(addresses=[str(ipaddress.ip_address(address.ip))])  # slices need the canonical form
    endpoint.conditions.ready = ready
    _describe(address, endpoint)
    return endpoint
