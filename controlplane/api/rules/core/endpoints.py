"""Rules for Endpoints, and for the addresses and host names to which traffic may be sent."""

from __future__ import annotations

import re
from collections.abc import Iterator
from ipaddress import ip_network
from typing import Final

from controlplane.api.rules.addresses import check_ip, form_warnings, parse_ip
from controlplane.kube.field_errors import FieldErrors
from controlplane.kube.names import check_label_key, check_name_label, check_name_subdomain
from controlplane.pb.k8s.core_v1_pb2 import EndpointAddress, Endpoints

__all__ = [
    "PROTOCOLS",
    "check_ordinary_ip",
    "endpoints_warnings",
    "fill_endpoints",
    "validate_endpoint_ip",
    "validate_endpoints",
    "validate_host_name",
]

PROTOCOLS: Final = ("SCTP", "TCP", "UDP")
#: The addresses of the pods and of the nodes of local clusters.
_LOCAL_CLUSTERS: Final = (ip_network("127.128.0.0/9"), ip_network("127.17.0.0/16"))
_LINK_LOCAL_MULTICAST: Final = ip_network("224.0.0.0/24")
_DOTTED_QUAD: Final = re.compile(r"([0-9]+\.){3}[0-9]+")


def check_ordinary_ip(text: str) -> str | None:
    """Refuse an address that means something else on each machine."""
    address = parse_ip(text)
    if address is None:
        return None
    if address.is_unspecified:
        return f"may not be unspecified ({text})"
    if address.is_loopback:
        return "may not be in the loopback range (127.0.0.0/8, ::1/128)"
    if address.is_link_local:
        return "may not be in the link-local range (169.254.0.0/16, fe80::/10)"
    has_link_scope = address.version == 6 and address.is_multicast and address.packed[1] & 0x0F == 2
    if has_link_scope or address in _LINK_LOCAL_MULTICAST:
        return "may not be in the link-local multicast range (224.0.0.0/24, ff02::/10)"
    return None


def validate_endpoint_ip(text: str, path: str, faults: FieldErrors) -> None:
    """Refuse the address of an endpoint as :func:`check_ordinary_ip` does, with two exceptions for local clusters.

    Every client may name their pods and nodes. The control plane may name any loopback address, such as a replica's.
    """
    address = parse_ip(text)
    if address is None or (faults.by_control_plane and address.is_loopback):
        return
    if not any(address in network for network in _LOCAL_CLUSTERS):
        faults.check(path, text, check_ordinary_ip(text))


def validate_host_name(name: str, path: str, faults: FieldErrors) -> None:
    """Validate a DNS name that programs must not take for an IPv4 address."""
    faults.check(path, name, check_name_subdomain(name))
    if _DOTTED_QUAD.fullmatch(name) and parse_ip(".".join(part.lstrip("0") or "0" for part in name.split("."))):
        faults.invalid(path, name, "must be a DNS name, not an IP address")


def fill_endpoints(endpoints: Endpoints) -> None:
    for subset in endpoints.subsets:
        for port in subset.ports:
            port.protocol = port.protocol or "TCP"


def validate_endpoints(endpoints: Endpoints, faults: FieldErrors) -> None:
    for at, address in _addresses(endpoints):
        faults.check(f"{at}.ip", address.ip, check_ip(address.ip))
        validate_endpoint_ip(address.ip, f"{at}.ip", faults)
        if address.hostname:
            faults.check(f"{at}.hostname", address.hostname, check_name_label(address.hostname))
        if address.HasField("nodeName"):
            faults.check(f"{at}.nodeName", address.nodeName, check_name_subdomain(address.nodeName))
    for index, subset in enumerate(endpoints.subsets):
        has_addresses = subset.addresses or subset.notReadyAddresses
        faults.present(f"subsets[{index}]", has_addresses, "must specify `addresses` or `notReadyAddresses`")
        for number, port in enumerate(subset.ports):
            at = f"subsets[{index}].ports[{number}]"
            if port.name or len(subset.ports) > 1:
                faults.required_name(f"{at}.name", port.name, check_name_label)
            faults.between(f"{at}.port", port.port, 1, 65_535)
            faults.one_of(f"{at}.protocol", port.protocol or "TCP", PROTOCOLS)
            if port.HasField("appProtocol"):
                faults.check(f"{at}.appProtocol", port.appProtocol, check_label_key(port.appProtocol))


def endpoints_warnings(endpoints: Endpoints, _old: Endpoints | None) -> Iterator[str]:
    for at, address in _addresses(endpoints):
        yield from form_warnings(f"{at}.ip", address.ip)


def _addresses(endpoints: Endpoints) -> Iterator[tuple[str, EndpointAddress]]:
    for index, subset in enumerate(endpoints.subsets):
        for field in ("addresses", "notReadyAddresses"):
            for number, address in enumerate(getattr(subset, field)):
                yield f"subsets[{index}].{field}[{number}]", address
