"""Counts the stored objects of all kinds by their keys, for the metric ``apiserver_storage_objects``."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Iterable, Iterator
from typing import Final

from prometheus_client.core import GaugeMetricFamily, Metric

from controlplane.api.registry import Kind
from controlplane.api.stored.storage import prefix_end, prefix_of
from controlplane.base.clock import Clock
from controlplane.base.errors import StatusError
from controlplane.base.event_loop.cooperative import CooperativeLoop
from controlplane.pb.etcd.rpc_pb2 import RangeRequest
from controlplane.store.kv import KVStore

__all__ = ["ObjectCounts"]

log = logging.getLogger("quarterdeck.app")

#: A scrape waits this long for new counts, and then shows the previous ones.
_WAIT_S: Final = 0.25
_TIMEOUT_MS: Final = 2_000


class ObjectCounts:
    """A metrics collector. It counts only when :meth:`refresh` is called.

    Attributes:
        counts: the number of objects by resource, such as ``pods`` or ``deployments.apps``.
    """

    def __init__(self, kv: KVStore, kinds: Iterable[Kind], clock: Clock) -> None:
        self._kv = kv
        self._kinds = kinds
        self._clock = clock
        self._counting: asyncio.Task[None] | None = None
        self.counts: dict[str, int] = {}

    async def refresh(self) -> None:
        """Count again. A slow store delays the caller only briefly."""
        if self._counting is not None and self._counting.done():
            ended, self._counting = self._counting, None
            ended.result()
        if self._counting is None:
            self._counting = asyncio.create_task(self._count())
            await asyncio.wait({self._counting}, timeout=_WAIT_S)

    async def stop(self) -> None:
        """Cancel a count that has not ended."""
        if self._counting is not None:
            self._counting.cancel()
            await asyncio.wait({self._counting})

    def collect(self) -> Iterator[Metric]:
        """Called by the registry at each scrape."""
        family = GaugeMetricFamily(
            "apiserver_storage_objects", "Number of stored objects of each built-in and custom resource.",
            labels=["resource"],
        )  # fmt: skip
        for resource, count in self.counts.items():
            family.add_metric([resource], count)
        yield family

    async def _count(self) -> None:
        # All versions of a kind have the same keys. A kind with a stored kind shows the objects of that one.
        prefixes = {kind.qualified: prefix_of(kind) for kind in self._kinds if kind.stored_kind is None}
        counts, turns = {}, CooperativeLoop(self._clock)
        for resource, prefix in prefixes.items():
            request = RangeRequest(key=prefix, range_end=prefix_end(prefix), count_only=True, serializable=True)
            try:
                counts[resource] = (await self._kv.range(request, timeout_ms=_TIMEOUT_MS)).count
            except StatusError as error:  # the previous counts stay, and other metrics show the store's problem
                log.debug("event=objects_not_counted reason=%s", error.message)
                return
            await turns.give()
        self.counts = counts
