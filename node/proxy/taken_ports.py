"""Detects ports of this machine that a program uses."""

from __future__ import annotations

import errno
import socket
from typing import Final

__all__ = ["IP_FREEBIND", "is_taken"]

IP_FREEBIND: Final = 15
_KINDS: Final = {"TCP": socket.SOCK_STREAM, "UDP": socket.SOCK_DGRAM}


def is_taken(ip: str, port: int, protocol: str) -> bool:
    """Return whether a program listens at a TCP or UDP port of an address, which may be a movable one.

    Firewall rules for a Service would take the program's clients away without an error, even those of ``sshd`` or of a
    replica. The test binds the port for a moment, but does not listen.
    """
    if protocol not in _KINDS:
        return False
    with socket.socket(socket.AF_INET, _KINDS[protocol]) as probe:
        # For TCP this ignores closed connections. For UDP it would share the port with the program.
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, protocol == "TCP")
        probe.setsockopt(socket.IPPROTO_IP, IP_FREEBIND, 1)
        try:
            probe.bind((ip, port))
        except OSError as error:
            return error.errno == errno.EADDRINUSE
    return False
