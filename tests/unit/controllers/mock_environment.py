"""An environment of mocks, in which a test calls ``reconcile`` while the caches and the store disagree."""

from __future__ import annotations

from collections import defaultdict
from typing import Any
from unittest.mock import AsyncMock, MagicMock

from controlplane.base.clock import ManualClock


def mock_environment(*cached: Any) -> Any:
    """Each cache has the objects of its type, and each of its indexes returns all of them."""

    def cache_of(kind: Any) -> MagicMock:
        cache = MagicMock()
        cache.list.return_value = cache.by_index.return_value = objects[kind]
        cache.get = lambda name, _namespace="": next((one for one in objects[kind] if one.metadata.name == name), None)
        return cache

    async def each(call: Any, items: Any) -> None:
        for item in items:
            await call(item)

    objects = defaultdict(list)
    for one in cached:
        objects[type(one)].append(one)
    env = MagicMock(client=AsyncMock(), clock=ManualClock(), time=None)
    env.caches.of = cache_of
    env.bulk.each = each
    return env
