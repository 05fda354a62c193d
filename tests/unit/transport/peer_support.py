"""Helpers that ``test_peer`` shares with other test files."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from controlplane.base.encoding import record_of
from controlplane.pb.quarterdeck.internal.v1.raft_pb2 import Forward, RaftMessage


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


def forward(size: int, term: int = 1) -> RaftMessage:
    message = RaftMessage(term=term, forward=Forward())
    message.forward.proposals.append(record_of(b"id", 0, b"x" * size))
    return message
