"""Helpers that ``test_server_watch`` shares with other test files."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

from controlplane.pb.quarterdeck.v1 import api_pb2
from tests.unit.api.support import Cluster

Type = api_pb2.WatchEvent.Type


class Events:
    """The events of one watch as lines, such as ``ADDED a@5``."""

    def __init__(self, events: AsyncIterator[api_pb2.WatchEvent]) -> None:
        self._events = events

    async def event(self) -> api_pb2.WatchEvent:
        return await asyncio.wait_for(anext(self._events), 60)

    async def take(self, count: int) -> list[str]:
        lines = []
        for _ in range(count):
            event = await self.event()
            held: Any = getattr(event.object, event.object.WhichOneof("kind") or "", None)
            if held is not None:
                assert held.metadata.resourceVersion == event.resource_version
            name = held.metadata.name if held is not None else ""
            lines.append(f"{Type.Name(event.type)} {name}".strip())
        return lines


@asynccontextmanager
async def watch(cluster: Cluster, resource: str = "configmaps", **request: Any) -> AsyncIterator[Events]:
    async with cluster.api.watch(api_pb2.WatchRequest(resource=resource, **request)) as events:
        yield Events(events)
