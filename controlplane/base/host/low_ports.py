"""Moves the ports of pods and Services that an agent without root may not open on its host, such as 80 and 53.

On the host, port 80 of such an address is port 61080. Agents, replicas and the networks of pods all apply this rule, so
pods with their own network use port 80 as usual. Only other programs of the host notice the difference.
"""

from __future__ import annotations

import re
from functools import cache
from pathlib import Path
from typing import Final

__all__ = ["OFFSET", "first_allowed", "on_host"]

#: The number that is added to a moved port. The result is above the ports that the kernel gives to clients.
OFFSET: Final = 61_000
_LOW_PORTS: Final = 1_024
_CAP_NET_BIND_SERVICE: Final = 1 << 10
#: The loopback addresses of pods and Services. 127.0.0.0/16 is left out, because the host's own programs use it.
_OF_CLUSTER: Final = re.compile(r"127\.[1-9]\d*\.\d+\.\d+")


@cache
def first_allowed() -> int:
    """Return the lowest port that this process may open. The result never changes, because open ports cannot move."""
    try:
        status = Path("/proc/self/status").read_text()
        first = int(Path("/proc/sys/net/ipv4/ip_unprivileged_port_start").read_text())
    except OSError:  # the system is not Linux, so it runs no pods
        return 0
    capabilities = int(status.partition("CapEff:")[2].split()[0], 16)
    return 0 if capabilities & _CAP_NET_BIND_SERVICE else min(first, _LOW_PORTS)


def on_host(ip: str, port: int) -> tuple[str, int]:
    """Return the address at which the host serves a port of a pod or Service."""
    is_moved = 0 < port < first_allowed() and _OF_CLUSTER.fullmatch(ip)
    return ip, port + OFFSET if is_moved else port
