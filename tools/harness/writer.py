"""The timed writer: it writes keys during a fault, and records the times and the outcome of each write."""

from __future__ import annotations

import asyncio
import threading
from bisect import bisect_right
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import dataclass
from itertools import count, pairwise
from typing import Any, Protocol, Self

from controlplane.base.clock import Clock, SystemClock
from controlplane.client.etcd_client import Acknowledged, EtcdClient, Outcome, Unknown
from tools.harness.waiting import until

__all__ = ["PutClient", "TimedWrite", "TimedWriter"]


class PutClient(Protocol):
    """The part of :class:`EtcdClient` that a writer uses. The client decides about timeouts and retries."""

    async def put(self, key: bytes, value: bytes) -> Outcome[Any]: ...

    async def close(self) -> None: ...


@dataclass(frozen=True, slots=True)
class TimedWrite:
    """One write with its retries. The times are from the monotonic clock."""

    key: bytes
    began_s: float
    ended_s: float
    outcome: Outcome[Any]

    @property
    def revision(self) -> int:
        """The revision of the write, or 0 if it was not acknowledged."""
        return self.outcome.revision if isinstance(self.outcome, Acknowledged) else 0


class TimedWriter:
    """Writes through all clients during an ``async with`` block. Each client has one write in flight. The end of the
    block waits for these writes, and closes the clients.

    Args:
        prefix: the prefix of all keys. Each write has a new key, and the value is the key, padded to ``value_bytes``.
        pause_s, retry_s: the pause after each write, and the additional pause after an unacknowledged one.
        overwrite: each client writes increasing numbers to a single key instead. :meth:`lost` is then not available.

    Attributes:
        acknowledged, unacknowledged: the writes in the order of their ends. An unacknowledged write has failed, or has
            an unknown outcome.
    """

    def __init__(
        self,
        clients: Sequence[PutClient],
        prefix: bytes,
        *,
        pause_s: float = 0.0,
        retry_s: float = 0.005,
        value_bytes: int = 0,
        overwrite: bool = False,
        clock: Clock | None = None,
    ) -> None:
        self.acknowledged: list[TimedWrite] = []
        self.unacknowledged: list[TimedWrite] = []
        self._clients = clients
        self._prefix = prefix
        self._pause_s, self._retry_s = pause_s, retry_s
        self._value_bytes = value_bytes
        self._overwrite = overwrite
        self._clock = clock or SystemClock()
        self._tasks: list[asyncio.Task[None]] = []
        self._is_stopping = False

    async def __aenter__(self) -> Self:
        self._tasks = [asyncio.create_task(self._write(*numbered)) for numbered in enumerate(self._clients)]
        return self

    async def __aexit__(self, error_type: object, *_: object) -> None:
        self._is_stopping = True
        if error_type is not None:
            self.abandon()
        try:
            results = await asyncio.gather(*self._tasks, return_exceptions=True)
        finally:
            await asyncio.gather(*(client.close() for client in self._clients))
        for result in results:
            if isinstance(result, Exception):
                raise result

    @contextmanager
    def in_thread(self) -> Iterator[Self]:
        """Write in a thread during a ``with`` block, for callers without an event loop."""
        has_ended = threading.Event()

        async def run() -> None:
            async with self:
                await asyncio.to_thread(has_ended.wait)

        with ThreadPoolExecutor(1) as threads:
            running = threads.submit(asyncio.run, run())
            try:
                yield self
            finally:
                has_ended.set()
            running.result()

    def abandon(self) -> None:
        """Stop without waiting for the writes in flight, whose outcome is then unknown. Use it for a dead cluster."""
        self._is_stopping = True
        for task in self._tasks:
            task.cancel()

    async def _write(self, index: int, client: PutClient) -> None:
        for number in count(1):
            if self._is_stopping:
                return
            if self._overwrite:
                key, value = self._prefix + b"%d" % index, b"%d" % number
            else:
                key = self._prefix + b"%d/%06d" % (index, number)
                value = key.ljust(self._value_bytes)
            outcome: Outcome[Any] = Unknown("the writer stopped before the answer")
            began_s = self._clock.monotonic()
            try:
                outcome = await client.put(key, value)
            finally:
                is_acknowledged = isinstance(outcome, Acknowledged)
                writes = self.acknowledged if is_acknowledged else self.unacknowledged
                writes.append(TimedWrite(key, began_s, self._clock.monotonic(), outcome))
            await self._clock.sleep(self._pause_s + (0.0 if is_acknowledged else self._retry_s))

    async def more(self, writes: int, *, timeout_s: float = 60.0) -> None:
        """Wait for this number of further acknowledgements. Raises HarnessError on timeout."""
        enough = len(self.acknowledged) + writes
        what = f"{writes} more writes are acknowledged"
        await until(what, lambda: len(self.acknowledged) >= enough, 0.02, timeout_s=timeout_s)

    def longest_gap_s(self, begin_s: float, end_s: float) -> float:
        """Return the longest time without an acknowledgement for any client, between ``begin_s`` and ``end_s``."""
        first, last = (bisect_right(self.acknowledged, at_s, key=lambda one: one.ended_s) for at_s in (begin_s, end_s))
        moments_s = [begin_s, *(write.ended_s for write in self.acknowledged[first:last]), end_s]
        return max(later - earlier for earlier, later in pairwise(moments_s))

    async def lost(self, reader: EtcdClient) -> list[TimedWrite]:
        """Return the acknowledged writes that the cluster does not have with their revision, and close ``reader``. Call
        this after the block. Raises ApiError."""
        assert not self._overwrite, "overwritten keys do not show which writes were lost"
        async with reader:
            revisions = {kv.key: kv.mod_revision for kv in (await reader.get_prefix(self._prefix)).kvs}
        return [write for write in self.acknowledged if revisions.get(write.key) != write.revision]
