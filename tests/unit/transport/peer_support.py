"""Helpers that ``test_peer`` shares with other test files."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from controlplane.base.clock import Clock, SystemClock
from controlplane.base.formats.encoding import record_of
from controlplane.base.rand import SeededRand
from controlplane.pb.quarterdeck.internal.v1.raft_pb2 import Forward, RaftMessage
from controlplane.transport.peer import PeerAddress, PeerLinks
from tests.unit.raft.replica_support import free_ports


class Events:
    """Records the events of a link. ``changed`` is set each time."""

    def __init__(self) -> None:
        self.received: list[tuple[int, RaftMessage]] = []
        self.up: list[int] = []
        self.down: list[int] = []
        self.died: list[int] = []
        self.changed = asyncio.Event()

    def receive(self, peer_id: int, message: RaftMessage, size_bytes: int) -> None:
        self.received.append((peer_id, message))
        self.changed.set()

    def link_up(self, peer_id: int) -> None:
        self.up.append(peer_id)
        self.changed.set()

    def link_down(self, peer_id: int) -> None:
        self.down.append(peer_id)
        self.changed.set()

    def peer_died(self, peer_id: int) -> None:
        self.died.append(peer_id)
        self.changed.set()

    async def until(self, condition: Callable[[], object]) -> None:
        async with asyncio.timeout(60):
            while not condition():
                self.changed.clear()
                await self.changed.wait()


class Pair:
    """The links of the replicas 1 and 2 in cluster 9."""

    def __init__(self) -> None:
        ports = free_ports(2)
        self.addresses = {
            n: PeerAddress(n, f"r{n}", f"127.0.0.1:{port}") for n, port in zip((1, 2), ports, strict=True)
        }
        self.events = {1: Events(), 2: Events()}
        self.links: dict[int, PeerLinks] = {}

    async def start(self, n: int, cluster_id: int = 9, clock: Clock | None = None) -> PeerLinks:
        links = PeerLinks(
            cluster_id=cluster_id,
            me=self.addresses[n],
            peers=[self.addresses[3 - n]],
            events=self.events[n],
            clock=clock or SystemClock(),
            rand=SeededRand(n),
        )
        await links.start()
        self.links[n] = links
        return links

    async def stop(self, n: int) -> None:
        await self.links.pop(n).stop()


def forward(size: int, term: int = 1) -> RaftMessage:
    message = RaftMessage(term=term, forward=Forward())
    message.forward.proposals.append(record_of(b"id", 0, b"x" * size))
    return message
