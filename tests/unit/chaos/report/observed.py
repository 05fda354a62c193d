"""A run of ``leader-kill`` whose marks ``seen`` come from the real observer, in virtual time."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from typing import Any, cast

from chaos.history import History, Mark
from chaos.run.observers import ReplicaObserver
from controlplane.base.clock import ManualClock
from controlplane.client.operator_client import leader_of
from controlplane.pb.quarterdeck.v1.operator_pb2 import StatusResponse
from tests.unit.chaos.stories import SECOND, Story

__all__ = ["leader_kill"]


class _Replicas:
    """r1 leads, and is killed 2 s after the start. r2 leads from 2.2 s. The answers of r3 are late from 4 to 5.2 s."""

    names = ("r1", "r2", "r3")

    def __init__(self, clock: ManualClock) -> None:
        self._clock = clock

    async def status(self, name: str) -> StatusResponse | None:
        now_s = self._clock.monotonic() - 1
        if (name == "r1" and now_s >= 2) or (name == "r3" and 4 <= now_s < 5.2):
            return None
        leader = "r1" if now_s < 2.1 else "" if now_s < 2.2 else "r2"
        role = "leader" if name == leader else "follower"
        return StatusResponse(name=name, leader=leader, role=role, term=1 if now_s < 2.1 else 2)

    def leader_among(self, answers: Mapping[str, StatusResponse]) -> tuple[str | None, int]:
        return leader_of(list(answers.values()), 3)


async def leader_kill() -> History:
    """Return the history, which lasts 8 s."""
    clock = ManualClock(1.0)
    story = Story()
    story.mark("begin")

    def seen(leader: str | None, term: int, roles: dict[str, str]) -> None:
        detail = {"leader": leader, "term": term, "roles": roles}
        story.marks.append(Mark("leader-kill", 1, "seen", round(clock.monotonic() * SECOND), detail))

    async with ReplicaObserver(cast(Any, _Replicas(clock)), clock, seen):
        for step in range(800):
            if step == 200:
                story.now_ns = 3 * SECOND
                story.mark("fault", id=1, fault="kill", victims=["r1"])
            for _ in range(5):
                await asyncio.sleep(0)
            clock.advance(0.01)
    story.now_ns = 9 * SECOND
    story.mark("recovered")
    return story.history()
