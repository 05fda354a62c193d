"""Slows down links between network namespaces: it delays every packet of a link and then forwards it, because this
kernel has no ``netem``.

Runs inside the switch of ``Hosts``, where the packets of the links are diverted, that is, dropped
after this program has received them: ``python -m chaos.cluster.shaper '{...}'``. It reads the packets of a host at the
host's port of the switch, and sends them out at the port of the receiver. Segments that the kernel has merged, and
checksums that it leaves to the network card, are forwarded unchanged, with a virtio header before each packet.

The packets of a link stay in order. At most :data:`_QUEUE_BYTES_MAX` bytes are queued for each link; further packets
are dropped, as in a switch. Statistics are written to a file. The program uses only the standard library, so that it
starts quickly.
"""

from __future__ import annotations

import heapq
import json
import random
import select
import signal
import socket
import sys
import time
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final

from controlplane.base.files.atomic_files import replace_file

__all__ = ["Pacer", "ShaperOrder", "main"]

#: Receive packets of all protocols: the bridge takes a port's packets before a socket that asks for one protocol
#: receives them.
_ETH_P_ALL: Final = 0x0003
_IPV4: Final = b"\x08\x00"
_SOL_PACKET: Final = 263
_PACKET_VNET_HDR: Final = 15
_PACKET_IGNORE_OUTGOING: Final = 23
#: Length of the virtio header. An Ethernet frame follows it: receiver, sender, protocol.
_VNET_BYTES: Final = 10
_FRAME_BYTES_MAX: Final = 70_000
_QUEUE_BYTES_MAX: Final = 4 * 1024 * 1024
_SAY_S: Final = 0.2
_FIN: Final = 0x01


@dataclass(frozen=True, slots=True)
class ShaperOrder:
    """The instructions for the shaper, from the JSON on the command line.

    Attributes:
        links: [ingress port, egress port, hardware address of the receiver].
        stats: path of the statistics file.
        delay_ms, jitter_ms: each packet is delayed by ``delay_ms`` plus or minus up to ``jitter_ms``.
        rate_bytes_s: bandwidth limit; 0 means no limit.
        ends_only: only packets that end a TCP stream are diverted to this program.
        seed: seed of the jitter.
    """

    links: list[tuple[str, str, str]]
    stats: str
    delay_ms: float = 0.0
    jitter_ms: float = 0.0
    rate_bytes_s: float = 0.0
    ends_only: bool = False
    seed: int = 0


@dataclass(slots=True)
class Pacer:
    """Computes when the packets of one link are sent. Times are arguments, in seconds."""

    order: ShaperOrder
    random: random.Random
    free_s: float = 0.0
    last_s: float = 0.0
    queued: int = 0
    lost: int = 0

    def leaves_at(self, now_s: float, size: int) -> float | None:
        """Return when a packet that arrives now is sent, or None if the queue is full and the packet is dropped."""
        if self.queued + size > _QUEUE_BYTES_MAX:
            self.lost += 1
            return None
        order = self.order
        sent_s = now_s
        if order.rate_bytes_s:
            self.free_s = sent_s = max(now_s, self.free_s) + size / order.rate_bytes_s
        delay_s = max(0.0, order.delay_ms + self.random.uniform(-1, 1) * order.jitter_ms) / 1000
        self.last_s = max(self.last_s, sent_s + delay_s)  # the packets stay in order despite the jitter
        self.queued += size
        return self.last_s


@dataclass(slots=True)
class _Done:
    frames: int = 0
    bytes: int = 0
    delayed_ms_max: float = 0.0
    refused: int = 0
    said_s: float = field(default=0.0)


class _Shaper:
    def __init__(self, order: ShaperOrder) -> None:
        self._order = order
        self._done = _Done()
        source = random.Random(order.seed)  # noqa: S311 - jitter, no secret
        self._ways: dict[tuple[str, bytes], tuple[Pacer, socket.socket]] = {}
        leaving = {port: _port(port, heard=False) for port in {link[1] for link in order.links}}
        for port, to, mac in order.links:
            self._ways[port, bytes.fromhex(mac.replace(":", ""))] = Pacer(order, source), leaving[to]
        self._entering = {_port(port, heard=True): port for port in {link[0] for link in order.links}}
        self._held: list[tuple[float, int, bytes, Pacer, socket.socket]] = []
        self._count = 0
        self._stop = False

    def stop(self, *_: object) -> None:
        self._stop = True

    def run(self) -> None:
        self._say(force=True)
        while not self._stop:
            wait_s = min(_SAY_S, max(0.0, self._held[0][0] - time.monotonic())) if self._held else _SAY_S
            for heard in select.select(list(self._entering), [], [], wait_s)[0]:
                self._take(heard)
            self._give(time.monotonic())
            self._say()
        self._give(float("inf"))  # send all packets that are still queued
        self._say(force=True)

    def _take(self, heard: socket.socket) -> None:
        for _ in range(64):
            try:
                data = heard.recv(_FRAME_BYTES_MAX)
            except BlockingIOError:
                return
            frame = data[_VNET_BYTES:]
            way = self._ways.get((self._entering[heard], frame[:6]))
            if way is None or frame[12:14] != _IPV4 or (self._order.ends_only and not _ends_stream(frame)):
                continue  # the switch itself forwards packets of other links
            pacer, leaving = way
            now_s = time.monotonic()
            due_s = pacer.leaves_at(now_s, len(data))
            if due_s is not None:
                self._count += 1
                self._done.delayed_ms_max = max(self._done.delayed_ms_max, (due_s - now_s) * 1000)
                heapq.heappush(self._held, (due_s, self._count, data, pacer, leaving))

    def _give(self, now_s: float) -> None:
        while self._held and self._held[0][0] <= now_s:
            _, _, data, pacer, leaving = heapq.heappop(self._held)
            pacer.queued -= len(data)
            try:
                leaving.send(data)
            except OSError:
                # no buffer space, or another fault drops packets here: count the packet as lost
                self._done.refused += 1
                continue
            self._done.frames += 1
            self._done.bytes += len(data) - _VNET_BYTES

    def _say(self, *, force: bool = False) -> None:
        now_s = time.monotonic()
        if not force and now_s - self._done.said_s < _SAY_S:
            return
        self._done.said_s = now_s
        lost = self._done.refused + sum(pacer.lost for pacer, _ in self._ways.values())
        text = json.dumps(
            {
                "packets": self._done.frames, "bytes": self._done.bytes, "packets_lost": lost,
                "delayed_ms_max": round(self._done.delayed_ms_max, 1),
            }
        )  # fmt: skip
        replace_file(Path(self._order.stats), text.encode(), mode=0o644, durable=False)


def _ends_stream(frame: bytes) -> bool:
    """Report whether an Ethernet frame with IPv4 contains a TCP segment with the FIN flag."""
    if len(frame) < 54 or frame[23] != socket.IPPROTO_TCP:
        return False
    flags = 14 + 4 * (frame[14] & 0x0F) + 13
    return len(frame) > flags and bool(frame[flags] & _FIN)


def _port(name: str, *, heard: bool) -> socket.socket:
    """Open a raw socket on a port of the switch, to receive its incoming packets or to send packets out."""
    plain = socket.socket(socket.AF_PACKET, socket.SOCK_RAW, socket.htons(_ETH_P_ALL) if heard else 0)
    plain.setsockopt(_SOL_PACKET, _PACKET_VNET_HDR, 1)
    if heard:
        plain.setsockopt(_SOL_PACKET, _PACKET_IGNORE_OUTGOING, 1)
        plain.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 8 * 1024 * 1024)
        plain.bind((name, _ETH_P_ALL))
    else:
        plain.bind((name, 0))
    plain.setblocking(False)
    return plain


def main(text: str) -> None:
    """Delay packets until SIGTERM."""
    raw: dict[str, Any] = json.loads(text)
    shaper = _Shaper(ShaperOrder(**{**raw, "links": [tuple(link) for link in raw["links"]]}))
    for signum in (signal.SIGTERM, signal.SIGINT):
        signal.signal(signum, shaper.stop)
    shaper.run()


if __name__ == "__main__":
    main(sys.argv[1])
