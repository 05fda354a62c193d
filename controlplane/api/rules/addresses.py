"""Rules for IP addresses and networks in the fields of objects.

Kubernetes refuses forms that programs read differently: leading zeros, IPv4 addresses written as IPv6, and networks
with host bits. Newer fields also require the canonical form, about which older fields only warn.
"""

from __future__ import annotations

import ipaddress
from collections.abc import Iterator
from functools import lru_cache
from typing import Any

__all__ = [
    "check_cidr",
    "check_interface",
    "check_ip",
    "form_warnings",
    "load_balancer_warnings",
    "parse_cidr",
    "parse_ip",
]

Address = ipaddress.IPv4Address | ipaddress.IPv6Address
Network = ipaddress.IPv4Network | ipaddress.IPv6Network


def parse_ip(text: str) -> Address | None:
    """Parse an address; None if the text is not a valid one."""
    return _parse_short_ip(text) if len(text) <= 45 and "%" not in text else None


@lru_cache(4_096)
def _parse_short_ip(text: str) -> Address | None:
    try:
        address = ipaddress.ip_address(text)
    except ValueError:
        return None
    return None if isinstance(address, ipaddress.IPv6Address) and address.ipv4_mapped else address


def parse_cidr(text: str) -> Network | None:
    """Parse the network of an address in CIDR notation, which may have host bits; None if the text is not valid."""
    host, _, bits = text.partition("/")
    address = parse_ip(host)
    if address is None or not (bits.isascii() and bits.isdigit() and len(bits) <= 3) or str(int(bits)) != bits:
        return None
    return ipaddress.ip_network(text, strict=False) if int(bits) <= address.max_prefixlen else None


def check_ip(text: str, *, canonical: bool = False) -> str | None:
    """Return what is wrong with an address, or None."""
    address = parse_ip(text)
    if address is None:
        return "must be a valid IP address without leading zeros (e.g. 10.9.8.7 or 2001:db8::ffff)"
    return _check_form(text, str(address)) if canonical else None


def check_cidr(text: str, *, canonical: bool = False) -> str | None:
    """Return what is wrong with a network, or None."""
    network = parse_cidr(text)
    if network is None:
        return "must be a valid CIDR value without leading zeros (e.g. 10.9.8.0/24 or 2001:db8::/64)"
    if parse_ip(text.partition("/")[0]) != network.network_address:
        return f"must not have bits set beyond the prefix length; the network is {network}"
    return _check_form(text, str(network)) if canonical else None


def check_interface(text: str) -> str | None:
    """Return what is wrong with an address that is followed by the prefix length of its network, or None."""
    network = parse_cidr(text)
    if network is None:
        return "must be a valid address in CIDR form (e.g. 10.9.8.7/24 or 2001:db8::1/64)"
    return _check_form(text, f"{parse_ip(text.partition('/')[0])}/{network.prefixlen}")


def _check_form(text: str, canonical: str) -> str | None:
    return None if text == canonical else f'must be in canonical form ("{canonical}")'


def form_warnings(path: str, text: str) -> Iterator[str]:
    """Warn about a valid address or network that is not in its canonical form."""
    if ":" not in text and "/" not in text:  # a valid IPv4 address has only one form
        return
    parsed = parse_cidr(text) if "/" in text else parse_ip(text)
    if parsed is not None and str(parsed) != text:
        yield f'{path}: "{text}" should be written as "{parsed}"'


def load_balancer_warnings(new: Any, _old: Any) -> Iterator[str]:
    """Warn about the addresses in the status of a Service or an Ingress."""
    for index, entry in enumerate(new.status.loadBalancer.ingress):
        yield from form_warnings(f"status.loadBalancer.ingress[{index}]", entry.ip)
