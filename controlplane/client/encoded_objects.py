"""Collections that keep messages encoded, and decode one at each access.

A decoded pod takes five times the memory of its encoding, and decoding it takes only microseconds. Each access returns
a new message, so callers cannot compare objects by identity.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, MutableMapping, Sequence
from typing import Any, TypeVar, overload

__all__ = ["EncodedObjects"]

T = TypeVar("T")


class EncodedObjects[K, T](MutableMapping[K, T]):
    """A mapping whose values are messages of one type."""

    __slots__ = ("_decode", "_encoded")

    def __init__(self, message: type[T]) -> None:
        self._decode: Callable[[bytes], T] = message.FromString  # type: ignore[attr-defined]
        self._encoded: dict[K, bytes] = {}

    def __getitem__(self, key: K) -> T:
        return self._decode(self._encoded[key])

    def __setitem__(self, key: K, obj: Any) -> None:
        self._encoded[key] = obj.SerializeToString()

    def __delitem__(self, key: K) -> None:
        del self._encoded[key]

    def __contains__(self, key: object) -> bool:
        return key in self._encoded

    def __iter__(self) -> Iterator[K]:
        return iter(self._encoded)

    def __len__(self) -> int:
        return len(self._encoded)

    def snapshot(self) -> Sequence[T]:
        """Return the current values. Later changes of the mapping do not affect the result."""
        return _EncodedList(self._decode, list(self._encoded.values()))


class _EncodedList(Sequence[T]):
    def __init__(self, decode: Callable[[bytes], T], encoded: list[bytes]) -> None:
        self._decode = decode
        self._encoded = encoded

    @overload
    def __getitem__(self, index: int) -> T: ...
    @overload
    def __getitem__(self, index: slice) -> Sequence[T]: ...
    def __getitem__(self, index: int | slice) -> T | Sequence[T]:
        if isinstance(index, slice):
            return _EncodedList(self._decode, self._encoded[index])
        return self._decode(self._encoded[index])

    def __iter__(self) -> Iterator[T]:
        return map(self._decode, self._encoded)

    def __len__(self) -> int:
        return len(self._encoded)
