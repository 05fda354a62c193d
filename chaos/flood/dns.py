"""Find the DNS server of a node of a local cluster, and build queries that it answers without other resolvers."""

from __future__ import annotations

import socket
import subprocess
import sys
from typing import Final

from controlplane.base.host.low_ports import on_host
from controlplane.qd.local_cluster.cluster import LocalCluster
from node.dns import dns_message
from node.dns.cluster_names import DOMAIN
from node.dns.dns_server import PORT, address_for

__all__ = ["ANSWER_BYTES_MAX", "has_address", "query", "server_of", "socket_on"]

ANSWER_BYTES_MAX: Final = 4_096
#: Sends a new UDP socket to the Unix socket at its standard input.
_SEND_SOCKET: Final = (
    "import socket as s; udp = s.socket(type=s.SOCK_DGRAM); s.send_fds(s.socket(fileno=0), [b'.'], [udp.fileno()])"
)


def server_of(local: LocalCluster, node: str) -> tuple[str, int]:
    """Return the address of a node's DNS server on the node's host."""
    return on_host(local.spec.dns_address(local.node(node)) or address_for(local.node_dir(node).resolve()), PORT)


def socket_on(local: LocalCluster, node: str) -> socket.socket:
    """Return a non-blocking UDP socket of a node's host, which may be another network namespace. This blocks."""
    if not (enter := local.enter(node)):
        return socket.socket(type=socket.SOCK_DGRAM | socket.SOCK_NONBLOCK)
    ours, theirs = socket.socketpair()
    with ours, theirs:
        subprocess.run([*enter, sys.executable, "-ISc", _SEND_SOCKET], stdin=theirs.fileno(), check=True)
        udp = socket.socket(fileno=socket.recv_fds(ours, 1, 1)[1][0])
    udp.setblocking(False)
    return udp


def query(number: int, name: str) -> bytes:
    """Return a query for the address of ``name`` in the cluster's domain. The server never forwards such a query."""
    return dns_message.query(number % 65_536, (*name.split("."), *DOMAIN), dns_message.A)


def has_address(answer: bytes) -> bool:
    """Whether an answer contains an address."""
    return bool(dns_message.addresses_in(answer, dns_message.A)[1])
