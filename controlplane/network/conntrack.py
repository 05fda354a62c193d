"""Reads and changes the kernel's connection tracking, over netlink. All functions block, and need root.

The constants and structures are those of ``linux/netfilter/nfnetlink_conntrack.h``.
"""

from __future__ import annotations

import socket
import struct
from collections.abc import Iterator
from dataclasses import dataclass
from itertools import islice
from typing import Final

from controlplane.network import netlink
from controlplane.network.netlink import attribute

__all__ = ["Address", "TrackedConnection", "connections", "forget", "mark_closed", "open_netlink"]

Address = tuple[str, int]

_NEW, _GET, _DELETE = 0x100, 0x101, 0x102
_TUPLE_ORIGINAL, _TUPLE_REPLY, _STATUS, _PROTOCOL_INFO, _MARK, _MARK_MASK, _FILTER = 1, 2, 3, 4, 8, 21, 25
_IP, _PROTOCOL = 1, 2
_SOURCE, _DESTINATION = 1, 2
_NUMBER, _SOURCE_PORT, _DESTINATION_PORT = 1, 2, 3
_TCP_INFO, _TCP_STATE, _TCP_CLIENT_FLAGS = 1, 1, 4
#: The state CLOSE, and the flag of a side that has closed the connection.
_CLOSED, _HAS_CLOSED = 8, 0x04
_ORIGINAL_FLAGS, _BY_DESTINATION, _BY_NUMBER = 1, 0x2, 0x8
_SEEN_REPLY: Final = 0x2
#: ESTABLISHED, FIN_WAIT and CLOSE_WAIT. In the last two, one side may still wait for data.
_OPEN_STATES: Final = frozenset({3, 4, 5})
_NESTED: Final = 0x8000


@dataclass(frozen=True, slots=True)
class TrackedConnection:
    """A TCP connection or a UDP stream.

    Attributes:
        target: the address that the client has asked for.
        endpoint: the address that gets the packets. It differs from ``target`` after a translation.
        is_answered: a packet has come back.
        is_open: TCP's handshake is complete, and at least one side has not closed the connection.
        key: names the connection in requests to the kernel.
    """

    client: Address
    target: Address
    endpoint: Address
    is_answered: bool
    is_open: bool
    key: bytes


def open_netlink() -> socket.socket:
    """Open a socket to the connection tracking of this network namespace. Raises OSError."""
    return netlink.open_socket(netlink.NETFILTER)


def connections(
    sock: socket.socket, protocol: int, target_ip: str = "", *, count_max: int | None = None
) -> list[TrackedConnection]:
    """Return the connections of an IP protocol, or only those to one address. With ``count_max``, the socket cannot be
    used again. Raises OSError."""
    wanted = _nested(_PROTOCOL, attribute(_NUMBER, bytes([protocol])))
    if target_ip:
        wanted += _nested(_IP, attribute(_DESTINATION, socket.inet_aton(target_ip)))
    flags = struct.pack("=I", _BY_NUMBER | (_BY_DESTINATION if target_ip else 0))
    _send(
        sock, _GET, _nested(_TUPLE_ORIGINAL, wanted) + _nested(_FILTER, attribute(_ORIGINAL_FLAGS, flags)), netlink.DUMP
    )
    found = []
    for entry in islice(_entries(sock), count_max):
        original = entry.get(_TUPLE_ORIGINAL, b"")
        number, client, target = _tuple(original)
        if number != protocol or target_ip not in ("", target[0]):  # kernels before 5.8 ignore the filter
            continue
        tcp = _attributes(_attributes(entry.get(_PROTOCOL_INFO, b"")).get(_TCP_INFO, b""))
        is_open = int.from_bytes(tcp.get(_TCP_STATE, b"")) in _OPEN_STATES
        is_answered = bool(int.from_bytes(entry.get(_STATUS, b"")) & _SEEN_REPLY)
        endpoint = _tuple(entry.get(_TUPLE_REPLY, b""))[1]
        found.append(TrackedConnection(client, target, endpoint, is_answered, is_open, original))
    return found


def forget(sock: socket.socket, connection: TrackedConnection) -> None:
    """Remove a connection if it still exists. Its next packet passes the rules again. Raises OSError."""
    _send(sock, _DELETE, _nested(_TUPLE_ORIGINAL, connection.key))


def mark_closed(sock: socket.socket, connection: TrackedConnection, bits: int) -> None:
    """Set bits in the mark of a TCP connection if it still exists, and track it as closed by its client. Otherwise a
    new connection from the same port would inherit the mark. Raises OSError."""
    value = bits.to_bytes(4)
    flag_and_mask = bytes([_HAS_CLOSED, _HAS_CLOSED])
    closed = attribute(_TCP_STATE, bytes([_CLOSED])) + attribute(_TCP_CLIENT_FLAGS, flag_and_mask)
    changes = attribute(_MARK, value) + attribute(_MARK_MASK, value)
    changes += _nested(_PROTOCOL_INFO, _nested(_TCP_INFO, closed))
    _send(sock, _NEW, _nested(_TUPLE_ORIGINAL, connection.key) + changes)


def _nested(kind: int, attributes: bytes) -> bytes:
    return attribute(kind | _NESTED, attributes)


def _send(sock: socket.socket, kind: int, attributes: bytes, flags: int = 0) -> None:
    netlink.send(sock, kind, netlink.IPV4 + attributes, flags)


def _entries(sock: socket.socket) -> Iterator[dict[int, bytes]]:
    return (_attributes(body[len(netlink.IPV4) :]) for body in netlink.answers(sock))


def _attributes(data: bytes) -> dict[int, bytes]:
    found = {}
    while len(data) >= 4:
        size, kind = struct.unpack_from("=HH", data)
        found[kind & ~_NESTED] = data[4:size]
        data = data[max(4, (size + 3) & ~3) :]
    return found


def _tuple(data: bytes) -> tuple[int, Address, Address]:
    """Return the protocol, source and destination. The ports are 0 for protocols without ports."""
    parts = _attributes(data)
    ips, protocol = _attributes(parts.get(_IP, b"")), _attributes(parts.get(_PROTOCOL, b""))

    def address(ip: int, port: int) -> Address:
        return socket.inet_ntoa(ips.get(ip, bytes(4))), int.from_bytes(protocol.get(port, b""))

    number = int.from_bytes(protocol.get(_NUMBER, b""))
    return number, address(_SOURCE, _SOURCE_PORT), address(_DESTINATION, _DESTINATION_PORT)
