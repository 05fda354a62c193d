"""Defaults and validation of EndpointSlices."""

from __future__ import annotations

from controlplane.api.rules.meta import PROTOCOLS, check_address, immutable
from controlplane.kube.field_errors import FieldErrors
from controlplane.kube.names import (
    check_name_label,
    check_name_subdomain,
)
from controlplane.pb.k8s.discovery_v1_pb2 import EndpointSlice

__all__ = ["default_endpoint_slice", "validate_endpoint_slice", "validate_endpoint_slice_update"]


def validate_endpoint_slice(endpoint_slice: EndpointSlice, faults: FieldErrors) -> None:
    faults.one_of("addressType", endpoint_slice.addressType, ("IPv4", "IPv6", "FQDN"))
    if len(endpoint_slice.endpoints) > 1000:
        faults.invalid("endpoints", f"{len(endpoint_slice.endpoints)} endpoints", "must have at most 1000 items")
    for index, endpoint in enumerate(endpoint_slice.endpoints):
        at = f"endpoints[{index}]"
        if not 1 <= len(endpoint.addresses) <= 100:
            faults.invalid(f"{at}.addresses", f"{len(endpoint.addresses)} addresses", "must have 1 to 100 items")
        for number, address in enumerate(endpoint.addresses):
            where = f"{at}.addresses[{number}]"
            if endpoint_slice.addressType == "FQDN":
                faults.check(where, address, check_name_subdomain(address))
            else:
                check_address(address, where, faults, version=6 if endpoint_slice.addressType == "IPv6" else 4)
        if endpoint.nodeName:
            faults.check(f"{at}.nodeName", endpoint.nodeName, check_name_subdomain(endpoint.nodeName))
    names: set[str] = set()
    for index, port in enumerate(endpoint_slice.ports):
        at = f"ports[{index}]"
        if port.name in names:
            faults.duplicate(f"{at}.name", port.name)
        names.add(port.name)
        if port.name:
            faults.check(f"{at}.name", port.name, check_name_label(port.name))
        faults.one_of(f"{at}.protocol", port.protocol, PROTOCOLS)
        if port.HasField("port"):
            faults.between(f"{at}.port", port.port, 1, 65_535)


def validate_endpoint_slice_update(new: EndpointSlice, old: EndpointSlice, faults: FieldErrors) -> None:
    """The address type is immutable."""
    immutable("addressType", new.addressType, old.addressType, faults)


def default_endpoint_slice(endpoint_slice: EndpointSlice) -> None:
    """Defaults: protocol TCP, and an empty name for unnamed ports, because kube-proxy ignores ports without a name
    field."""
    for port in endpoint_slice.ports:
        port.protocol = port.protocol or "TCP"
        if not port.HasField("name"):
            port.name = ""
