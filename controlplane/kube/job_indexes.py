"""Sets of a Job's indexes, which its status and its success policy contain as text: ``0-2,5``."""

from __future__ import annotations

import re
from bisect import bisect_right
from collections.abc import Iterable, Iterator
from typing import Final, Self

__all__ = ["IndexSet", "problem_of_indexes"]

_NUMBER: Final = re.compile(r"\+?0*([0-9]{1,18})")
#: One index or one range of indexes between commas.
_PART: Final = re.compile(r"(?<![^,])\+?0*([0-9]{1,10})(?:-\+?0*([0-9]{1,10}))?(?![^,])")


class IndexSet:
    """An immutable set of indexes. It stores ranges, because a few bytes of text can name two billion indexes."""

    __slots__ = ("_ranges", "_size")

    def __init__(self, ranges: Iterable[tuple[int, int]] = ()) -> None:
        """Each range is its first index and the index after its last one. Ranges may overlap or be empty."""
        self._ranges: list[tuple[int, int]] = []
        for start, stop in sorted(one for one in ranges if one[0] < one[1]):
            if self._ranges and start <= self._ranges[-1][1]:
                self._ranges[-1] = self._ranges[-1][0], max(stop, self._ranges[-1][1])
            else:
                self._ranges.append((start, stop))
        self._size = sum(stop - start for start, stop in self._ranges)

    @classmethod
    def of(cls, indexes: Iterable[int]) -> Self:
        """The set of these indexes."""
        return cls((index, index + 1) for index in indexes)

    @classmethod
    def parse(cls, text: str, completions: int) -> Self:
        """Read the indexes below ``completions``. Invalid parts are ignored, because earlier releases stored any
        text."""
        return cls((int(first), min(int(last or first) + 1, completions)) for first, last in _PART.findall(text))

    def __str__(self) -> str:
        """The text for a status. Three or more consecutive indexes become a range: ``0,1,3-5``."""
        return ",".join(
            f"{start}-{stop - 1}" if stop - start > 2 else ",".join(map(str, range(start, stop)))
            for start, stop in self._ranges
        )

    def __len__(self) -> int:
        return self._size

    def __iter__(self) -> Iterator[int]:
        for start, stop in self._ranges:
            yield from range(start, stop)

    def __contains__(self, index: int) -> bool:
        after = bisect_right(self._ranges, index, key=lambda one: one[0])
        return after > 0 and index < self._ranges[after - 1][1]

    def __or__(self, other: IndexSet) -> IndexSet:
        return IndexSet((*self._ranges, *other._ranges)) if other else self

    def __sub__(self, other: IndexSet) -> IndexSet:
        end = self._ranges[-1][1] if self else 0
        return (self.missing(end) | other).missing(end)

    def __and__(self, other: IndexSet) -> IndexSet:
        return self - (self - other)

    def missing(self, completions: int) -> IndexSet:
        """The indexes below ``completions`` that are not in this set."""
        starts = (0, *(stop for _, stop in self._ranges))
        stops = (*(min(start, completions) for start, _ in self._ranges), completions)
        return IndexSet(zip(starts, stops, strict=True))


def problem_of_indexes(text: str, completions: int) -> str | None:
    """Describe the first error in the text of a set, or return None. The indexes must be in ascending order."""
    last = -1
    for part in text.split(",") if text else ():
        bounds = part.split("-")
        if len(bounds) > 2:
            return f'"{part}" is neither an index nor a range such as 3-5'
        for bound in bounds:
            if (number := _NUMBER.fullmatch(bound)) is None:
                return f'cannot convert string to integer for index: "{bound}"'
            index = int(number[1])
            if index >= completions:
                return f'too large index: "{bound}"'
            if index <= last:
                return f"non-increasing order, previous: {last}, current: {index}"
            last = index
    return None
