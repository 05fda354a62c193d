"""Lists the network interfaces of this machine."""

from __future__ import annotations

import socket
from collections.abc import Iterator
from ipaddress import IPv4Network

import psutil

__all__ = ["networks_of_machine", "own_hardware"]


def networks_of_machine() -> Iterator[tuple[str, IPv4Network]]:
    """Yield the interface and the network of each IPv4 address."""
    for device, addresses in psutil.net_if_addrs().items():
        for one in addresses:
            if one.family == socket.AF_INET and one.netmask:
                yield device, IPv4Network(f"{one.address}/{one.netmask}", strict=False)


def own_hardware() -> frozenset[bytes]:
    """Return the hardware addresses of all interfaces."""
    found = (one for addresses in psutil.net_if_addrs().values() for one in addresses if one.family == psutil.AF_LINK)
    return frozenset(bytes.fromhex(one.address.replace(":", "")) for one in found)
