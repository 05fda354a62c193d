"""Requests to the kernel over netlink, for work that is too frequent to start ``ip`` or ``nft``. They raise OSError.

The network helpers of pods import this module, so it uses only the standard library.
"""

from __future__ import annotations

import os
import socket
import struct
from collections.abc import Iterator
from typing import Final

__all__ = [
    "ACKNOWLEDGE", "CREATE", "DUMP", "IPV4", "NETFILTER", "ROUTE", "SOCK_DIAG", "SOCK_DIAG_BY_FAMILY", "answers", "ask",
    "attribute", "open_socket", "replace_address", "send",
]  # fmt: skip

ROUTE, SOCK_DIAG, NETFILTER = 0, 4, 12
#: The request of sock_diag(7).
SOCK_DIAG_BY_FAMILY: Final = 20
ACKNOWLEDGE: Final = 0x4
CREATE: Final = 0x400
DUMP: Final = 0x300
#: The beginning of a request to netfilter: the address family, the version and the resource ID.
IPV4: Final = struct.pack("=BBH", socket.AF_INET, 0, 0)
_REQUEST, _REPLACE = 0x1, 0x100
_ERROR, _DONE, _NEW_ADDRESS = 2, 3, 20
_LOCAL, _LIFETIMES = 2, 6
_HEADER: Final = struct.Struct("=IHHII")
_BUFFER: Final = 1 << 16
#: The kernel answers immediately or never.
_TIMEOUT_S: Final = 5.0


def open_socket(protocol: int) -> socket.socket:
    return socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, protocol)


def attribute(kind: int, value: bytes) -> bytes:
    return struct.pack("=HH", 4 + len(value), kind) + value + bytes(-len(value) % 4)


def send(sock: socket.socket, kind: int, body: bytes, flags: int = 0) -> None:
    sock.sendall(_HEADER.pack(_HEADER.size + len(body), kind, _REQUEST | flags, 1, 0) + body)


def answers(sock: socket.socket) -> Iterator[bytes]:
    """Yield the body of each message, until the end of a dump or an acknowledgement."""
    sock.settimeout(_TIMEOUT_S)
    while True:
        data, start = sock.recv(_BUFFER), 0
        while start < len(data):
            size, kind, *_ = _HEADER.unpack_from(data, start)
            body, start = data[start + _HEADER.size : start + size], start + size + -size % 4
            if kind == _ERROR and (code := -struct.unpack_from("=i", body)[0]):
                raise OSError(code, os.strerror(code))
            if kind in (_ERROR, _DONE):
                return
            yield body


def ask(protocol: int, kind: int, body: bytes, flags: int = 0) -> bytes:
    """Send one request on a new socket. Return the body of its first answer, which is empty for an acknowledgement."""
    with open_socket(protocol) as sock:
        send(sock, kind, body, flags)
        return next(answers(sock), b"")


def replace_address(device: str, ip: str, lifetime_s: int) -> None:
    """Add a single address with a lifetime to an interface, or renew it."""
    body = struct.pack("=BBBBI", socket.AF_INET, 32, 0, 0, socket.if_nametoindex(device))
    body += attribute(_LOCAL, socket.inet_aton(ip))
    body += attribute(_LIFETIMES, struct.pack("=4I", lifetime_s, lifetime_s, 0, 0))
    ask(ROUTE, _NEW_ADDRESS, body, ACKNOWLEDGE | _REPLACE | CREATE)
