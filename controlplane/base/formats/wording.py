"""Words for numbers and lists in messages."""

from __future__ import annotations

from collections.abc import Collection
from itertools import islice

__all__ = ["counted", "some_of"]


def counted(count: int, noun: str, plural: str = "") -> str:
    """Return ``1 pod`` or ``2 pods``. Give ``plural`` for a noun that does not just get an "s"."""
    if count == 1:
        return f"1 {noun}"
    return f"{count} {plural or noun + 's'}"


def some_of(names: Collection[str], most: int, separator: str = ", ") -> str:
    """Return the first ``most`` names and the number of the others, as in ``a, b and 3 more``."""
    shown = separator.join(islice(names, most))
    if len(names) <= most:
        return shown
    return f"{shown} and {len(names) - most} more"
