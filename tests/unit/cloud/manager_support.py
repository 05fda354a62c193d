"""Helpers that ``test_manager`` shares with other test files."""

from __future__ import annotations

import asyncio
import re
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

from controlplane.base.rand import SeededRand
from controlplane.client.shared import SharedInformers
from controlplane.cloud.manager import CloudControllers
from controlplane.cloud.provider import CloudProvider
from controlplane.pb.k8s.core_v1_pb2 import Node, Service
from tests.fakes.api import FakeApi

PAGE = Path(__file__).parents[3] / "docs/operating/cloud.md"


def shown() -> type[Any]:
    """Create the provider class from the code in the page."""
    (text,) = re.findall(r"```python\n(.*?)```", PAGE.read_text(), re.DOTALL)
    module: dict[str, Any] = {}
    exec(compile(text, str(PAGE), "exec"), module)
    found: type[Any] = module["Acme"]
    return found


class Events:
    def __init__(self) -> None:
        self.said: list[tuple[str, str]] = []

    def event(self, regarding: Any, event_type: str, reason: str, message: str) -> None:
        self.said.append((reason, message))


class World:
    def __init__(self) -> None:
        self.api = FakeApi()
        self.events = Events()

    async def until(self, condition: Callable[[], object]) -> None:
        """Advance the clock until the condition holds."""
        async with asyncio.timeout(60):
            while not condition():
                self.api.clock.advance(0.1)
                await asyncio.sleep(0)

    async def pass_time(self, seconds: int) -> None:
        for _ in range(seconds * 10):
            self.api.clock.advance(0.1)
            for _ in range(20):
                await asyncio.sleep(0)

    def node(self, name: str) -> Node:
        found = self.api.peek(Node, name)
        assert found is not None
        return found

    def service(self) -> Service:
        found = self.api.peek(Service, "web", "default")
        assert found is not None
        return found


@asynccontextmanager
async def at_work(world: World, provider: Callable[[], CloudProvider]) -> AsyncIterator[None]:
    caches = SharedInformers(world.api, clock=world.api.clock, rand=SeededRand(1))
    controllers = CloudControllers(provider, world.api, caches, events=world.events, clock=world.api.clock)
    tasks = [asyncio.create_task(caches.run())]
    await caches.wait_synced()
    tasks.append(asyncio.create_task(controllers.run()))
    yield
    for task in tasks:
        task.cancel()
    await asyncio.gather(*tasks, return_exceptions=True)
