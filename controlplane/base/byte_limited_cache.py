"""Caches with a limit in bytes. All caches of a process also share one budget, and report their use as metrics.

A cache is for results that cannot become outdated, whatever is written, deleted or restored. So either its key contains
the whole value from which the result was computed, or its user compares that value.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Hashable
from typing import Any, Final

from prometheus_client import Counter, Gauge

from controlplane.base.limits import MIB

__all__ = ["CACHES_BYTES_MAX", "HITS", "MISSES", "ByteLimitedCache", "CacheBudget"]

#: The size of all caches of a process together.
CACHES_BYTES_MAX: Final = 192 * MIB
#: Memory that each entry needs in addition to its stated size: the tuples of key and value, and the slot in the table.
_ENTRY_BYTES: Final = 400

HITS: Final = Counter("quarterdeck_cache_hits_total", "Lookups that a cache has answered.", ("cache",))
MISSES: Final = Counter("quarterdeck_cache_misses_total", "Lookups whose result was computed.", ("cache",))
_BYTES: Final = Gauge("quarterdeck_cache_bytes", "Size of a cache. All caches share one limit.", ("cache",))


class CacheBudget:
    """The bytes that several caches share. If they need more, the largest cache evicts its oldest entries."""

    def __init__(self, bytes_max: int) -> None:
        self.free_bytes = bytes_max
        self.caches: list[ByteLimitedCache[Any]] = []


_OF_THE_PROCESS: Final = CacheBudget(CACHES_BYTES_MAX)


class ByteLimitedCache[T]:
    """A cache that evicts its oldest entries when it exceeds ``bytes_max`` or its budget. The budget never forgets a
    cache, so create caches at module level. ``name`` is the label in the metrics, and must be unique."""

    __slots__ = ("_budget", "_bytes", "_bytes_max", "_hits", "_made", "_misses")

    def __init__(self, bytes_max: int, name: str, budget: CacheBudget = _OF_THE_PROCESS) -> None:
        self._bytes_max = bytes_max
        self._bytes = 0
        self._hits = HITS.labels(name)
        self._misses = MISSES.labels(name)
        _BYTES.labels(name).set_function(lambda: self._bytes)
        # A plain dictionary would search its first entry among the slots of all evicted ones.
        self._made: OrderedDict[Hashable, tuple[T, int]] = OrderedDict()
        self._budget = budget
        budget.caches.append(self)

    def get(self, key: Hashable) -> T | None:
        """The cached result for a key, or None."""
        if (found := self._made.get(key)) is None:
            self._misses.inc()
            return None
        self._hits.inc()
        return found[0]

    def peek(self, key: Hashable) -> T | None:
        """Look up a key as :meth:`get` does, but count neither a hit nor a miss."""
        found = self._made.get(key)
        return None if found is None else found[0]

    def keep(self, key: Hashable, made: T, size: int) -> T:
        """Store ``made`` under a key, and return it. ``size`` is the size of both in bytes."""
        size, budget, before = size + _ENTRY_BYTES, self._budget, self._made.pop(key, None)
        self._made[key] = made, size
        added = size if before is None else size - before[1]
        self._bytes += added
        budget.free_bytes -= added
        while self._bytes > self._bytes_max or budget.free_bytes < 0:
            full = self
            if self._bytes <= self._bytes_max:
                full = max([(cache._bytes, id(cache), cache) for cache in budget.caches])[2]
            full.pop(next(iter(full._made)))
        return made

    def pop(self, key: Hashable) -> T | None:
        """Remove the result for a key, and return it. None if there is none."""
        made, size = self._made.pop(key, (None, 0))
        self._bytes -= size
        self._budget.free_bytes += size
        return made
