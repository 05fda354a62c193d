"""A cache with a limit in bytes. It evicts the oldest entries first.

It is for results that depend on their key alone, where the key contains the whole value from which the result was
computed. So an entry cannot become outdated, whatever is written, deleted or restored. A lookup costs the hash of that
value: a microsecond per kilobyte, and less if the value is the same Python object as before.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Hashable
from typing import Final, Generic, TypeVar

__all__ = ["ByteLimitedCache"]

_T = TypeVar("_T")
#: Memory that each entry needs in addition to its stated size: the tuples of key and value, and the slot in the table.
_ENTRY_BYTES: Final = 400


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
