"""Makes clients notice that their TCP connections are lost, even if they only wait for an answer.

A client accepts a reset only with the right sequence number, which only the dead server knew. But it answers any
unexpected segment with an acknowledgement that contains this number (RFC 9293, 3.10.7.4). So a *tickle* in the server's
name makes the client send a packet, and whoever gets that packet without knowing the connection resets it. A tickle
does not harm a connection that still works.
"""

from __future__ import annotations

import logging
import socket
import struct
from collections.abc import Iterable
from typing import Final

from controlplane.network.conntrack import Address

__all__ = ["open_raw", "tickle"]

log = logging.getLogger("quarterdeck.network")

#: Connection tracking creates no entry for a stray SYN-ACK, so the kernel does not translate its addresses.
_SYN_ACK: Final = 0x12
_TCP: Final = struct.Struct("!HHIIBBHHH")
#: The kernel fills in the length, the ID and the checksum.
_IP: Final = struct.Struct("!BBHHHBBH4s4s")
_SEND_S: Final = 0.1


def open_raw() -> socket.socket:
    """Open a socket that can send packets with any source address. Raises OSError."""
    return socket.socket(socket.AF_INET, socket.SOCK_RAW, socket.IPPROTO_RAW)


def tickle(sock: socket.socket, pairs: Iterable[tuple[Address, Address]]) -> None:
    """Send a tickle for each connection, given as the client and the address that it has asked for. Blocks."""
    sock.settimeout(_SEND_S)
    for client, target in pairs:
        try:
            sock.sendto(_packet(target, client), (client[0], 0))
        except OSError as error:  # for example, the client was a pod that has ended
            log.debug("event=tickle_not_sent client=%s:%d reason=%s", *client, error)


def _packet(source: Address, destination: Address) -> bytes:
    ips = socket.inet_aton(source[0]), socket.inet_aton(destination[0])

    def segment(checksum: int) -> bytes:
        return _TCP.pack(source[1], destination[1], 0, 0, _TCP.size // 4 << 4, _SYN_ACK, 0xFFFF, checksum, 0)

    covered = b"".join([*ips, struct.pack("!HH", socket.IPPROTO_TCP, _TCP.size), segment(0)])
    # The one's complement sum of 16-bit words equals the remainder of the whole number.
    checksum = -int.from_bytes(covered) % 0xFFFF
    return _IP.pack(0x45, 0, 0, 0, 0, 64, socket.IPPROTO_TCP, 0, *ips) + segment(checksum)
