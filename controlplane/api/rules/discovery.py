"""Rules for EndpointSlices."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from typing import Final

from controlplane.api.rules.addresses import check_ip
from controlplane.api.rules.core.endpoints import PROTOCOLS, validate_endpoint_ip
from controlplane.kube.encoding.presence import set_absent
from controlplane.kube.field_errors import FieldErrors
from controlplane.kube.names import check_label_key, check_label_value, check_name_label, check_name_subdomain
from controlplane.pb.k8s.discovery_v1_pb2 import Endpoint, EndpointSlice, ForNode, ForZone

__all__ = [
    "default_endpoint_slice",
    "endpoint_slice_warnings",
    "prepare_endpoint_slice_update",
    "prepare_new_endpoint_slice",
    "validate_endpoint_slice",
]

_ENDPOINTS_MAX: Final = 1_000
_ADDRESSES_MAX: Final = 100
_PORTS_MAX: Final = 20_000
_HINTS_MAX: Final = 8


def default_endpoint_slice(endpoint_slice: EndpointSlice) -> None:
    """Give unnamed ports an empty name, because kube-proxy ignores ports without that field."""
    for port in endpoint_slice.ports:
        set_absent(port, name="", protocol="TCP")


def prepare_new_endpoint_slice(endpoint_slice: EndpointSlice) -> None:
    """Drop ``deprecatedTopology``, which only the removed version v1beta1 could write."""
    for endpoint in endpoint_slice.endpoints:
        endpoint.ClearField("deprecatedTopology")


def prepare_endpoint_slice_update(new: EndpointSlice, old: EndpointSlice) -> None:
    if new.endpoints != old.endpoints and any(endpoint.deprecatedTopology for endpoint in new.endpoints):
        new.metadata.generation = old.metadata.generation + 1  # Kubernetes counts the change before it drops it
        prepare_new_endpoint_slice(new)


def validate_endpoint_slice(endpoint_slice: EndpointSlice, faults: FieldErrors) -> None:
    faults.required_one_of("addressType", endpoint_slice.addressType, ("FQDN", "IPv4", "IPv6"))
    if faults.at_most_items("endpoints", endpoint_slice.endpoints, _ENDPOINTS_MAX):
        for index, endpoint in enumerate(endpoint_slice.endpoints):
            _validate_endpoint(endpoint, endpoint_slice.addressType, f"endpoints[{index}]", faults)
    if not faults.at_most_items("ports", endpoint_slice.ports, _PORTS_MAX):
        return
    names: set[str] = set()
    for index, port in enumerate(endpoint_slice.ports):
        at = f"ports[{index}]"
        if port.name:
            faults.check(f"{at}.name", port.name, check_name_label(port.name))
        faults.unique(f"{at}.name", port.name, names)
        faults.one_of(f"{at}.protocol", port.protocol, PROTOCOLS)
        if port.HasField("appProtocol"):
            faults.check(f"{at}.appProtocol", port.appProtocol, check_label_key(port.appProtocol))


def _validate_endpoint(endpoint: Endpoint, address_type: str, path: str, faults: FieldErrors) -> None:
    faults.present(f"{path}.addresses", endpoint.addresses, "must contain at least 1 address")
    faults.at_most_items(f"{path}.addresses", endpoint.addresses, _ADDRESSES_MAX)
    for index, address in enumerate(endpoint.addresses):
        at = f"{path}.addresses[{index}]"
        if address_type == "FQDN":
            faults.required_name(at, address, _check_domain)
        elif address_type not in ("IPv4", "IPv6"):
            break
        elif problem := check_ip(address, canonical=address_type == "IPv6"):
            faults.invalid(at, address, problem)
        else:
            if (":" in address) != (address_type == "IPv6"):
                faults.invalid(f"{path}.addresses", address, f"must be an {address_type} address")
            validate_endpoint_ip(address, at, faults)
    if endpoint.HasField("hostname"):
        faults.check(f"{path}.hostname", endpoint.hostname, check_name_label(endpoint.hostname))
    if endpoint.HasField("nodeName"):
        faults.check(f"{path}.nodeName", endpoint.nodeName, check_name_subdomain(endpoint.nodeName))
    if endpoint.HasField("hints"):
        _validate_hints(endpoint.hints.forZones, check_label_value, f"{path}.hints.forZones", faults)
        _validate_hints(endpoint.hints.forNodes, check_name_subdomain, f"{path}.hints.forNodes", faults)


def _check_domain(name: str) -> str | None:
    name = name.removesuffix(".")
    if "." not in name:
        return "must be a domain with at least two segments separated by dots"
    return check_name_subdomain(name) or next(filter(None, map(check_name_label, name.split("."))), None)


def _validate_hints(
    hints: Sequence[ForZone | ForNode], check: Callable[[str], str | None], path: str, faults: FieldErrors
) -> None:
    if faults.at_most_items(path, hints, _HINTS_MAX):
        names: set[str] = set()
        for index, hint in enumerate(hints):
            faults.unique(f"{path}[{index}].name", hint.name, names)
            faults.check(f"{path}[{index}].name", hint.name, check(hint.name))


def endpoint_slice_warnings(new: EndpointSlice, old: EndpointSlice | None) -> Iterator[str]:
    if old is None and new.addressType == "FQDN":
        yield "spec.addressType: FQDN endpoints are deprecated"
