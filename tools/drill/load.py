"""Load on a fleet whose state is replaced while it runs. It shows which acknowledged writes exist afterwards, and
whether watchers were notified."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Sequence
from typing import Final

from controlplane.client import EtcdClient
from controlplane.client.etcd_client import Acknowledged

__all__ = ["DrillLoad"]

_LOAD: Final = b"load/"
_WRITERS: Final = 6


class DrillLoad:
    """Several writers, each with its own keys, and one watcher of all these keys."""

    def __init__(self, endpoints: Sequence[str]) -> None:
        self._endpoints = endpoints
        self.stopped = False
        self.acked = self.failed = 0
        self.gap_s = 0.0
        self.told = False
        self._last_s = time.monotonic()
        self._revisions: dict[bytes, int] = {}

    async def run(self) -> None:
        """Write and watch until ``stopped`` is set."""
        clients = [EtcdClient(self._endpoints[n % len(self._endpoints) :]) for n in range(_WRITERS)]
        watching = asyncio.create_task(self._watch())
        try:
            self._last_s = time.monotonic()
            await asyncio.gather(*(self._write(n, client) for n, client in enumerate(clients)))
        finally:
            watching.cancel()
            await asyncio.gather(watching, *(client.close() for client in clients), return_exceptions=True)

    async def _write(self, writer: int, client: EtcdClient) -> None:
        count = 0
        while not self.stopped:
            key = _LOAD + b"%d/%06d" % (writer, count)
            outcome = await client.put(key, b"v" * 200)
            count += 1
            if not isinstance(outcome, Acknowledged):
                self.failed += 1
                continue
            now_s = time.monotonic()
            self.gap_s, self._last_s = max(self.gap_s, now_s - self._last_s), now_s
            self.acked += 1
            self._revisions[key] = outcome.revision

    async def _watch(self) -> None:
        async with EtcdClient(self._endpoints) as client, client.watch(_LOAD, range_end=b"load0") as stream:
            async for response in stream:
                self.told = self.told or response.compact_revision > 0

    async def lost_since(self, revision: int) -> int:
        """Count the missing keys among those that were acknowledged at this revision or later."""
        async with EtcdClient(self._endpoints) as client:
            there = {kv.key: kv.mod_revision for kv in (await client.get_prefix(_LOAD)).kvs}
        return sum(1 for key, at in self._revisions.items() if at >= revision and there.get(key) != at)

    async def clear(self) -> None:
        """Delete the keys of the load."""
        async with EtcdClient(self._endpoints) as client:
            await client.delete(_LOAD, range_end=b"load0")
