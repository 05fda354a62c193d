"""Sends and receives the frames about one address. This needs root.

The machines use Ethernet frames of their own, so no firewall rule is needed, and none can cause two holders. Like ARP,
the frames are not authenticated: every host of the network can take an address anyway.

A frame has the address, the version, and a kind. Later versions must keep these, and may append fields.
"""

from __future__ import annotations

import ctypes
import socket
import struct
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Final, Self

from controlplane.network.conntrack import Address
from controlplane.qd.machine.movable.election import Message, MessageKind

__all__ = ["CLIENTS_MAX", "ETHERTYPE", "AddressLink", "Client", "ClientList", "NamedMessage"]

#: The first type that IEEE 802 leaves to local use.
ETHERTYPE: Final = 0x88B5
_ARP_TYPE: Final = 0x0806
#: Only a socket for all types gets outgoing frames.
_ALL_TYPES: Final = 0x0003
_ARP: Final = struct.Struct("!HHBBH6s4s6s4s")
_ARP_SENDER_AT: Final = 14
_REQUEST, _REPLY = 1, 2
_EVERYBODY: Final = b"\xff" * 6
#: The address, the magic bytes, the version and the kind.
_HEADER: Final = struct.Struct("!4s2sBB")
_MAGIC, _VERSION = b"qd", 1
#: The fitness, the term, the peer, the sender's name, whether it hears others, and its unreached nodes or -1.
_MESSAGE: Final = struct.Struct("!BI6s64s?h")
_CLIENTS_KIND: Final = 4
#: The number of this part of a list, that of all parts, and that of the clients in this part.
_PART: Final = struct.Struct("!BBB")
_CLIENT: Final = struct.Struct("!4sHH")
_CLIENTS_IN_FRAME: Final = 128
#: The maximum number of connections that a holder tells the other machines of.
CLIENTS_MAX: Final = 16 * _CLIENTS_IN_FRAME
_FRAME_BYTES: Final = 1500
#: A flood of frames must not keep the caller from its timers.
_FRAMES_AT_ONCE: Final = 256
_SO_ATTACH_FILTER: Final = 26

#: A TCP connection to the address: its client, and the port that the client has asked for.
Client = tuple[Address, int]


@dataclass(frozen=True, slots=True)
class NamedMessage:
    """A message, and the name of the machine that has sent it."""

    message: Message
    name: str


@dataclass(frozen=True, slots=True)
class ClientList:
    """A part of the holder's connections."""

    part: int
    parts: int
    clients: tuple[Client, ...]


class AddressLink:
    """The sockets for one address on one interface. No method blocks. All raise OSError.

    Args:
        name: the name of this machine, for the messages that it sends.
        hears_self: also receive the frames that other processes of this machine send.
    """

    def __init__(self, ip: str, device: str, name: str = "", *, hears_self: bool = False) -> None:
        self._hears_self = hears_self
        self._ip = socket.inet_aton(ip)
        self._device = device
        self._name = name.encode()
        self._own = _open(device, _ALL_TYPES if hears_self else ETHERTYPE, self._ip, 0)
        try:
            self._arp = _open(device, _ARP_TYPE, self._ip, _ARP_SENDER_AT)
        except OSError:
            self._own.close()
            raise
        self.hardware: bytes = self._own.getsockname()[4]

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    @property
    def sockets(self) -> tuple[socket.socket, socket.socket]:
        """The sockets to wait for."""
        return self._own, self._arp

    def close(self) -> None:
        self._own.close()
        self._arp.close()

    def send(self, message: Message) -> None:
        unreached = -1 if message.unreached is None else message.unreached
        body = _MESSAGE.pack(message.fitness, message.term, message.peer, self._name, message.hears, unreached)
        self._send_own(message.kind, body, message.peer if message.kind is MessageKind.BID else _EVERYBODY)

    def send_clients(self, clients: Sequence[Client]) -> None:
        """Broadcast the connections, so that a successor can end them."""
        starts = range(0, min(len(clients), CLIENTS_MAX) or 1, _CLIENTS_IN_FRAME)
        for part, start in enumerate(starts):
            some = clients[start : start + _CLIENTS_IN_FRAME]
            packed = (_CLIENT.pack(socket.inet_aton(client[0]), client[1], port) for client, port in some)
            self._send_own(_CLIENTS_KIND, _PART.pack(part, len(starts), len(some)) + b"".join(packed), _EVERYBODY)

    def probe(self) -> None:
        """Ask who has the address, without changing any neighbour's cache (RFC 5227)."""
        self._send_arp(_REQUEST, bytes(4), bytes(6))

    def announce(self) -> None:
        """Make the neighbours update their caches. Some accept only a request for that, and others only a reply."""
        self._send_arp(_REQUEST, self._ip, bytes(6))
        self._send_arp(_REPLY, self._ip, self.hardware)

    def frames(self) -> Iterator[NamedMessage | ClientList]:
        """Yield the valid frames of other machines that have arrived."""
        for data, sender in self._receive(self._own):
            if (frame := _decode(data, sender)) is not None:
                yield frame

    def claimants(self) -> Iterator[bytes]:
        """Yield the hardware address of each host that has said with ARP that it has the address."""
        return (sender for _, sender in self._receive(self._arp))

    def _receive(self, sock: socket.socket) -> Iterator[tuple[bytes, bytes]]:
        for _ in range(_FRAMES_AT_ONCE):
            try:
                data, (*_, sender) = sock.recvfrom(_FRAME_BYTES)
            except BlockingIOError:
                return
            if self._hears_self or sender != self.hardware:  # some switches return a broadcast to its sender
                yield data, sender

    def _send_own(self, kind: int, body: bytes, to: bytes) -> None:
        self._own.sendto(_HEADER.pack(self._ip, _MAGIC, _VERSION, kind) + body, (self._device, ETHERTYPE, 0, 0, to))

    def _send_arp(self, operation: int, sender_ip: bytes, target: bytes) -> None:
        packet = _ARP.pack(1, 0x0800, 6, 4, operation, self.hardware, sender_ip, target, self._ip)
        self._arp.sendto(packet, (self._device, _ARP_TYPE, 0, 0, _EVERYBODY))


def _decode(data: bytes, sender: bytes) -> NamedMessage | ClientList | None:
    try:
        _, magic, _, kind = _HEADER.unpack_from(data)
        if magic != _MAGIC:
            return None
        if kind != _CLIENTS_KIND:
            fitness, term, peer, name, hears, count = _MESSAGE.unpack_from(data, _HEADER.size)
            unreached = None if count < 0 else count
            message = Message(MessageKind(kind), sender, fitness, term, peer if any(peer) else b"", hears, unreached)
            return NamedMessage(message, "".join(filter(str.isprintable, name.decode(errors="replace"))))
        part, parts, count = _PART.unpack_from(data, _HEADER.size)
        entries = _CLIENT.iter_unpack(data[_HEADER.size + _PART.size :][: count * _CLIENT.size])
        clients = tuple(((socket.inet_ntoa(ip), source), port) for ip, source, port in entries)
    except struct.error, ValueError:
        return None
    return ClientList(part, parts, clients) if part < parts <= CLIENTS_MAX // _CLIENTS_IN_FRAME else None


def _open(device: str, ethertype: int, ip: bytes, offset: int) -> socket.socket:
    """Open a socket for the frames of one type that have an address at this offset. The kernel drops the others."""
    instructions = [
        (0x20, 0, 0, offset),  # load four bytes
        (0x15, 0, 1, int.from_bytes(ip)),  # skip one instruction unless they are the address
        (0x06, 0, 0, _FRAME_BYTES),  # accept
        (0x06, 0, 0, 0),  # drop
    ]
    program = ctypes.create_string_buffer(b"".join(struct.pack("HBBI", *one) for one in instructions))
    sock = socket.socket(socket.AF_PACKET, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK)
    try:
        where = struct.pack("HP", len(instructions), ctypes.addressof(program))
        sock.setsockopt(socket.SOL_SOCKET, _SO_ATTACH_FILTER, where)
        sock.bind((device, ethertype))
    except OSError:
        sock.close()
        raise
    return sock
