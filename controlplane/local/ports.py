"""Checks and finds free TCP ports on this machine."""

from __future__ import annotations

import socket
from collections.abc import Iterator
from contextlib import contextmanager

from controlplane.base.errors import ConfigError
from controlplane.base.host.system import is_linux
from controlplane.base.processes.options import split_address

__all__ = ["free_port", "is_free", "reserving"]

#: The Linux socket option for binding an address that the machine does not have.
_IP_FREEBIND = 15


def is_free(address: str) -> bool:
    """Whether a program could listen on ``host:port`` now, or on Linux as soon as the machine has that address."""
    with socket.socket(socket.AF_INET, socket.SOCK_STREAM) as probe:
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        if is_linux():
            probe.setsockopt(socket.IPPROTO_IP, _IP_FREEBIND, 1)
        try:
            probe.bind(split_address(address))
        except OSError:
            return False
    return True


@contextmanager
def reserving(port_base: int) -> Iterator[None]:
    """Keep other clusters with this port base from starting during the block. Two clusters that start at the same
    moment would both find the ports free, and each would get some. The lock is the UDP port with that number.

    Raises:
        ConfigError: the port base is reserved.
    """
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as lock:
        try:
            lock.bind(("127.0.0.1", port_base))
        except OSError as error:
            raise ConfigError(
                f"cannot reserve 127.0.0.1:{port_base}/UDP: {error.strerror}. Another cluster may be starting on the "
                "same ports: stop it, or choose another port base"
            ) from error
        yield


def free_port() -> int:
    """Return a free loopback port, and reserve it for one minute for a server that uses SO_REUSEADDR, as servers do.

    A closed connection is left on the port, in the state TIME_WAIT. So the kernel does not give the port to another
    program that asks for any free port while the caller's server starts.
    """
    with socket.create_server(("127.0.0.1", 0)) as server, socket.create_connection(server.getsockname()):
        server.accept()[0].close()  # the side that closes first stays in TIME_WAIT
        port: int = server.getsockname()[1]
        return port
