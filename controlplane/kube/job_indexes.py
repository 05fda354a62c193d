"""Sets of a Job's indexes as text, such as ``0-2,5``, in its status and its success policy. This module does no I/O and
reads no clock."""

from __future__ import annotations

import re
from collections.abc import Iterable
from typing import Final

__all__ = ["indexes_as_text", "problem_of_indexes", "read_indexes"]

_NUMBER: Final = re.compile(r"[0-9]{1,9}")
#: One index or one range of indexes between commas.
_PART: Final = re.compile(r"(?<![^,])([0-9]{1,9})(?:-([0-9]{1,9}))?(?![^,])")


def read_indexes(text: str, completions: int) -> set[int]:
    """Parse the indexes below ``completions``. Invalid parts are ignored, because any client may have written the
    text."""
    parts = _PART.findall(text)
    found = {index for first, last in parts if not last and (index := int(first)) < completions}
    # The ranges are sorted, so that overlapping ranges cost little: each index is added once.
    unread = 0
    for first, last in sorted((int(first), int(last)) for first, last in parts if last):
        end = min(last + 1, completions)
        found.update(range(max(first, unread), end))
        unread = max(unread, end)
    return found


def indexes_as_text(indexes: Iterable[int]) -> str:
    """Format indexes in ascending order. Three or more consecutive ones become a range: ``0,1,3-5``."""
    spans: list[list[int]] = []
    for index in sorted(indexes):
        if spans and index == spans[-1][1] + 1:
            spans[-1][1] = index
        else:
            spans.append([index, index])
    parts = [
        f"{first}-{last}" if last - first > 1 else ",".join(map(str, range(first, last + 1))) for first, last in spans
    ]
    return ",".join(parts)


def problem_of_indexes(text: str, completions: int) -> str:
    """Describe the first error in a user's text; empty if it is valid."""
    last = -1
    for part in text.split(",") if text else ():
        bounds = part.split("-")
        if len(bounds) > 2:
            return f'the fragment "{part}" violates the requirement that an index interval has at most two parts'
        for bound in bounds:
            if _NUMBER.fullmatch(bound) is None:
                return f'cannot convert string to integer for index: "{bound}"'
            if int(bound) >= completions:
                return f'too large index: "{bound}"'
            if int(bound) <= last:
                return f"non-increasing order, previous: {last}, current: {int(bound)}"
            last = int(bound)
    return ""
