"""A cache with a limit in bytes. It evicts the oldest entries first.

It is for results that depend on their key alone, where the key contains the whole value from which the result was
computed. So an entry cannot become outdated, whatever is written, deleted or restored. A lookup costs the hash of that
value: a microsecond per kilobyte, and less if the value is the same Python object as before.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Hashable
from typing import Final, Generic, TypeVar

__all__ = ["ByteLimitedCache", "VersionCache"]

_T = TypeVar("_T")
#: Memory that each entry needs in addition to its stated size: the tuples of key and value, and the slot in the table.
_ENTRY_BYTES: Final = 400
_LARGE_BYTES: Final = 32 * 1024
#: Large entries that were made only once may fill this part of a :class:`VersionCache`.
_TRIAL_PARTS: Final = 16
_TRIED_MAX: Final = 8_192


class ByteLimitedCache(Generic[_T]):
    """A cache that evicts its oldest entries when it exceeds ``bytes_max``."""

    __slots__ = ("_bytes", "_bytes_max", "_made")

    def __init__(self, bytes_max: int) -> None:
        self._bytes_max = bytes_max
        self._bytes = 0
        # A plain dictionary would search its first entry among the slots of all evicted ones.
        self._made: OrderedDict[Hashable, tuple[_T, int]] = OrderedDict()

    def get(self, key: Hashable) -> _T | None:
        """The cached result for a key, or None."""
        found = self._made.get(key)
        return None if found is None else found[0]

    def keep(self, key: Hashable, made: _T, size: int) -> _T:
        """Store ``made`` under a key, and return it. ``size`` is the size of both in bytes."""
        size += _ENTRY_BYTES
        before = self._made.pop(key, None)
        self._made[key] = made, size
        self._bytes += size - (0 if before is None else before[1])
        while self._bytes > self._bytes_max:
            self._bytes -= self._made.popitem(last=False)[1][1]
        return made


class VersionCache(Generic[_T]):
    """A :class:`ByteLimitedCache` for versions of objects. A large entry stays only briefly, unless it is needed again
    later. Otherwise a client that rewrites large objects would fill the cache with versions that nobody reads."""

    __slots__ = ("_kept", "_on_trial", "_tried")

    def __init__(self, bytes_max: int) -> None:
        self._kept = ByteLimitedCache[_T](bytes_max)
        self._on_trial = ByteLimitedCache[_T](bytes_max // _TRIAL_PARTS)
        #: The hashes of the keys of recent large entries.
        self._tried: OrderedDict[int, None] = OrderedDict()

    def get(self, key: Hashable) -> _T | None:
        """The cached result for a key, or None."""
        found = self._kept.get(key)
        return self._on_trial.get(key) if found is None else found

    def keep(self, key: Hashable, made: _T, size: int) -> _T:
        """Store ``made`` under a key, and return it. ``size`` is the size of both in bytes."""
        if size < _LARGE_BYTES or hash(key) in self._tried:
            return self._kept.keep(key, made, size)
        self._tried[hash(key)] = None
        if len(self._tried) > _TRIED_MAX:
            self._tried.popitem(last=False)
        return self._on_trial.keep(key, made, size)
