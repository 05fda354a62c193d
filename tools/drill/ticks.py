"""A client that writes increasing numbers to one key, and remembers when each write was acknowledged.

After a restore, the number in the key shows how much time was lost. This is the recovery point as a client sees it.
Times are from the monotonic clock of this process.
"""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import AsyncIterator, Mapping, Sequence
from typing import Final

from controlplane.client import EtcdClient
from controlplane.client.etcd_client import Acknowledged

__all__ = ["TickWriter", "lost_s"]

_EVERY_S: Final = 0.02


class TickWriter:
    """Writes the numbers while the context :meth:`running` is active. ``acknowledged`` maps each number to the time of
    its acknowledgement. The key must be new and must not be used by other clients, because the numbers begin at 0."""

    def __init__(self, endpoints: Sequence[str], key: bytes) -> None:
        self._endpoints = endpoints
        self._key = key
        self.acknowledged: dict[int, float] = {}

    @contextlib.asynccontextmanager
    async def running(self) -> AsyncIterator[None]:
        """Write numbers inside this context. The context is entered after the first write was acknowledged."""
        first = asyncio.Event()
        task = asyncio.create_task(self._write(first))
        waiting = asyncio.create_task(first.wait())
        try:
            await asyncio.wait((task, waiting), return_when=asyncio.FIRST_COMPLETED)
            yield
        finally:
            waiting.cancel()
            task.cancel()
            # The cancellation is expected; any other error is raised.
            with contextlib.suppress(asyncio.CancelledError):
                await task

    async def _write(self, first: asyncio.Event) -> None:
        async with EtcdClient(self._endpoints) as client:
            number = 0
            while True:
                if isinstance(await client.put(self._key, b"%d" % number), Acknowledged):
                    self.acknowledged[number] = time.monotonic()
                    first.set()
                number += 1
                await asyncio.sleep(_EVERY_S)

    async def found(self) -> int | None:
        """Return the number that the key has now, or None if the key does not exist."""
        async with EtcdClient(self._endpoints) as client:
            there = await client.get(self._key)
        return None if there is None else int(there.value)


def lost_s(acknowledged: Mapping[int, float], found: int | None, end_s: float) -> float:
    """Return how long before ``end_s`` the first missing number was acknowledged; 0 if no number is missing."""
    missing = [at_s for number, at_s in acknowledged.items() if found is None or number > found]
    return max((end_s - at_s for at_s in missing), default=0.0)
