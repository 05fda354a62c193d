"""Opens ports that only the processes of one cluster share.

The agents on one host bind the same addresses with SO_REUSEPORT, so that a Service outlives each of them. But the
kernel shares such a port with every program of the same user that sets this option, as gRPC's servers and other
clusters do. Such a program is called a stranger here. Three rules keep it from getting our traffic:

1. A port is not opened while a stranger listens there. This is checked again after the opening, so two clusters that
   open a port at the same moment do not both keep it.
2. A filter lets the kernel choose only among as many sockets as we have. The kernel numbers sockets in the order in
   which they came, so a later stranger gets nothing.
3. When a socket closes, the kernel gives its number to the last one, which may be such a stranger. So the owner of a
   port calls :func:`why_contested` regularly, and reports the stranger.
"""

from __future__ import annotations

import errno
import logging
import os
import socket
import struct
from array import array
from functools import cache, lru_cache
from typing import Final
from weakref import WeakValueDictionary

from controlplane.base.host.low_ports import on_host
from controlplane.network import netlink
from node.proxy.siblings import sockets_of_siblings
from node.proxy.taken_ports import IP_FREEBIND, is_taken

__all__ = ["BACKLOG", "is_served", "listening_socket", "why_contested"]

log = logging.getLogger("quarterdeck.proxy")

BACKLOG: Final = 1024
#: See sock_diag(7): the attribute for a filter, its test of the local address, and the place of an answer's inode.
_BYTECODE, _LOCAL_IS, _INODE_AT = 1, 7, 68
#: The IP protocol of each kind of socket, and the bit of the state in which it takes new clients.
_LISTENING: Final = {socket.SOCK_STREAM: (socket.IPPROTO_TCP, 1 << 10), socket.SOCK_DGRAM: (socket.IPPROTO_UDP, 1 << 7)}
_SO_ATTACH_REUSEPORT_CBPF: Final = 51
#: The instructions of classic BPF that the filter uses, and its offset for the source port of a packet.
_LOAD_16, _MULTIPLY, _SHIFT_RIGHT, _MODULO, _RETURN = 0x28, 0x24, 0x74, 0x94, 0x16
_SOURCE_PORT_AT: Final = 0xFFF00000 + 20
#: Spreads source ports evenly, although the kernel prefers even ones.
_HASH_FACTOR: Final = 2_654_435_761

#: The shared sockets of this process by inode, and the siblings' sockets at the last search.
_own: WeakValueDictionary[int, socket.socket] = WeakValueDictionary()
_of_siblings: set[int] = set()


def listening_socket(
    kind: socket.SocketKind, ip: str, port: int, *, shared: bool = True, anywhere: bool = False
) -> socket.socket:
    """Return a socket that takes the clients of an address.

    Args:
        shared: other processes of this cluster can open the same address.
        anywhere: the address need not belong to this machine yet, because it may move here.

    Raises:
        OSError: the address cannot be bound (EADDRINUSE: a stranger has it; PermissionError: it needs privileges).
    """
    address = on_host(socket.gethostbyname(ip), port)
    if not (shared and port and _can_list(kind)):
        return _open(kind, address, shared=False, anywhere=anywhere)
    listeners = _listeners(kind, *address)
    if _has_stranger(kind, address) if listeners else _would_hide_stranger(kind, *address):
        raise _in_use()
    sock = _open(kind, address, shared=True, anywhere=anywhere)
    _own[os.fstat(sock.fileno()).st_ino] = sock
    try:
        if why_contested(sock):
            raise _in_use()
    except OSError:
        sock.close()
        raise
    return sock


def why_contested(sock: socket.socket) -> str:
    """Renew the filter of a socket from :func:`listening_socket`. Return a message for the user if a stranger listens
    at its address too, and otherwise an empty string. Raises OSError."""
    if os.fstat(sock.fileno()).st_ino not in _own:
        return ""
    ip, port = sock.getsockname()
    listeners: set[int] = set()
    while listeners != (listeners := _listeners(sock.type, ip, port)):  # a sibling may set a newer filter meanwhile
        _choose_among(sock, sum(map(_is_ours, listeners)))
    if all(map(_is_ours, listeners)):
        return ""
    address = f"{ip}:{port}/{_protocol(sock.type)}"
    return f"another program also listens on {address}, and may get its clients: stop it, or choose another port"


def is_served(ip: str, port: int) -> bool:
    """Return whether a process of this cluster listens at a TCP port. Raises OSError."""
    if not _can_list(socket.SOCK_STREAM):
        return is_taken(*on_host(ip, port), "TCP")
    return any(map(_is_ours, _listeners(socket.SOCK_STREAM, *on_host(ip, port))))


def _open(kind: socket.SocketKind, address: tuple[str, int], *, shared: bool, anywhere: bool) -> socket.socket:
    sock = socket.socket(socket.AF_INET, kind)
    try:
        # For TCP this ignores closed connections. For UDP it would share the port with the programs of all users.
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, kind == socket.SOCK_STREAM)
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, shared)
        sock.setsockopt(socket.IPPROTO_IP, IP_FREEBIND, anywhere)
        sock.setblocking(False)
        sock.bind(address)
        if kind == socket.SOCK_STREAM:
            sock.listen(BACKLOG)
    except OSError:
        sock.close()
        raise
    return sock


def _in_use() -> OSError:
    return OSError(errno.EADDRINUSE, os.strerror(errno.EADDRINUSE))


def _protocol(kind: socket.SocketKind) -> str:
    return "TCP" if kind == socket.SOCK_STREAM else "UDP"


def _has_stranger(kind: socket.SocketKind, address: tuple[str, int]) -> bool:
    strangers = {inode for inode in _listeners(kind, *address) if not _is_ours(inode)}
    return bool(strangers and strangers & _listeners(kind, *address))  # a sibling may have closed its socket meanwhile


def _would_hide_stranger(kind: socket.SocketKind, ip: str, port: int) -> bool:
    """Whether a stranger listens at all addresses. The kernel would prefer our socket, and give it the stranger's
    clients. No stranger has clients at the loopback addresses of a cluster."""
    if ip.startswith("127.") and not ip.startswith("127.0."):
        return False
    is_listed = bool(_listeners(kind, "0.0.0.0", port) or _listeners(kind, "::", port))
    return is_listed and is_taken(ip, port, _protocol(kind))  # it may serve only IPv6


def _is_ours(inode: int) -> bool:
    return inode in _own or inode in _of_siblings or _search_siblings(inode)


@lru_cache(maxsize=1024)
def _search_siblings(inode: int) -> bool:
    """Whether a sibling has a socket. The result is cached, because the search reads all processes."""
    _of_siblings.clear()
    _of_siblings.update(sockets_of_siblings())
    return inode in _of_siblings


def _choose_among(sock: socket.socket, count: int) -> None:
    """Let the kernel choose among the first ``count`` sockets of an address, by the port of the client."""
    steps = (_LOAD_16, _SOURCE_PORT_AT), (_MULTIPLY, _HASH_FACTOR), (_SHIFT_RIGHT, 16), (_MODULO, count), (_RETURN, 0)
    program = array("B", b"".join(struct.pack("=HxxI", *step) for step in steps))
    pointer = struct.pack("HP", len(steps), program.buffer_info()[0])
    sock.setsockopt(socket.SOL_SOCKET, _SO_ATTACH_REUSEPORT_CBPF, pointer)


def _listeners(kind: socket.SocketKind, ip: str, port: int) -> set[int]:
    """Return the inodes of the sockets that listen at exactly this address. They include sockets of IPv6 that are bound
    to an IPv4 address, which gRPC and Java use."""
    family = socket.AF_INET6 if ":" in ip else socket.AF_INET
    packed = socket.inet_pton(family, ip)
    test = struct.pack("=BBxxi", family, 8 * len(packed), port) + packed
    size = 4 + len(test)
    bytecode = netlink.attribute(_BYTECODE, struct.pack("=BBH", _LOCAL_IS, size, size + 4) + test)
    inodes: set[int] = set()
    with netlink.open_socket(netlink.SOCK_DIAG) as link:
        for asked in (socket.AF_INET, socket.AF_INET6):
            request = struct.pack("=BBxxI48x", asked, *_LISTENING[kind]) + bytecode
            netlink.send(link, netlink.SOCK_DIAG_BY_FAMILY, request, netlink.DUMP)
            inodes.update(struct.unpack_from("=I", answer, _INODE_AT)[0] for answer in netlink.answers(link))
    return inodes


@cache
def _can_list(kind: socket.SocketKind) -> bool:
    """Whether the kernel lists sockets of this kind. Otherwise strangers cannot be seen, so no port is shared."""
    with _open(kind, ("127.0.0.1", 0), shared=False, anywhere=True) as probe:
        try:
            if _listeners(kind, *probe.getsockname()):
                return True
        except OSError as error:
            if error.errno in (errno.EMFILE, errno.ENFILE, errno.ENOMEM):
                raise  # a shortage passes, so it must not be cached
    module = f"{_protocol(kind).lower()}_diag"
    log.warning("event=ports_not_shared: the kernel lacks the module %s, so one process serves each address", module)
    return False
