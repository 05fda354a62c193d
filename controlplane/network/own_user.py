"""Tells whether a connection on loopback comes from this process's user.

The clusters of tests have no certificates, so that every client connects without a set-up. The kernel authenticates
their clients instead: it knows the user who has created the other end of each local connection.
"""

from __future__ import annotations

import os
import socket
import struct
from collections.abc import Iterator
from contextlib import suppress
from typing import Any, Final

import psutil

from controlplane.network import netlink

__all__ = ["is_from_own_user", "socket_owner"]

_Address = tuple[str, int]
#: The state, the user and the inode in an answer of sock_diag(7).
_ANSWER: Final = struct.Struct("=xB62xII")
_LISTENING: Final = 10


def is_from_own_user(connection: socket.socket) -> bool:
    """Return whether the client of an accepted TCP connection over IPv4 is this user or root."""
    try:
        client = connection.getpeername()
    except OSError:  # the client has reset the connection
        return False
    server = connection.getsockname()
    if hasattr(socket, "AF_NETLINK"):
        with suppress(OSError):  # sandboxes such as gVisor lack sock_diag
            user, inode = socket_owner(client, server, socket.IPPROTO_TCP)
            return inode != 0 and user in (0, os.geteuid())
    return _is_held_by_own_process(client, server)


def socket_owner(client: _Address, server: _Address, protocol: int) -> tuple[int, int]:
    """Return the user and the inode of a client's socket. The inode is 0 if the client has closed the socket, and the
    user then means nothing.

    Raises:
        OSError: the kernel does not know the socket, or cannot be asked.
    """
    near, far = (client, server) if protocol == socket.IPPROTO_TCP else (server, client)  # UDP's part swaps the ends
    ends = struct.pack("!HH16s16s", near[1], far[1], socket.inet_aton(near[0]), socket.inet_aton(far[0]))
    body = struct.pack("=BBxxi36sIq", socket.AF_INET, protocol, -1, ends, 0, -1)
    with netlink.open_socket(netlink.SOCK_DIAG) as link:
        netlink.send(link, netlink.SOCK_DIAG_BY_FAMILY, body)
        state, user, inode = _ANSWER.unpack_from(next(netlink.answers(link)))
    if state == _LISTENING:  # the kernel's answer if the client's socket is gone, and another listens at its address
        return user, 0
    return user, inode


def _is_held_by_own_process(client: _Address, server: _Address) -> bool:
    """Search the processes for the client's socket. That is slow, but works on every system."""
    for pid, near, far in _connections():
        if pid is not None and far and (_as_ipv4(near), _as_ipv4(far)) == (client, server):
            with suppress(psutil.Error):  # the process has ended
                return psutil.Process(pid).uids().effective in (0, os.geteuid())
    return False


def _as_ipv4(address: _Address) -> _Address:
    """gRPC's clients connect from sockets of IPv6."""
    return address[0].removeprefix("::ffff:"), address[1]


def _connections() -> Iterator[tuple[int | None, Any, Any]]:
    """Yield the process and both ends of each TCP connection that this user may see."""
    try:
        found = psutil.net_connections("tcp")
    except psutil.AccessDenied:  # macOS shows them only for one process at a time
        for process in psutil.process_iter():
            with suppress(psutil.Error):  # the process has ended, or belongs to another user
                yield from [(process.pid, one.laddr, one.raddr) for one in process.net_connections("tcp")]
    else:
        yield from ((one.pid, one.laddr, one.raddr) for one in found)
