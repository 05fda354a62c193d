"""Read and complete plain JSON values whose form is not known to be right."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any

__all__ = ["at", "items_at"]


def items_at(values: Any, *path: str) -> Iterator[Any]:
    """Yield the items of the list at a path of fields, if there is one."""
    found = at(values, *path)
    yield from found if isinstance(found, list) else ()


def at(values: Any, *path: str) -> Any:
    """The value at a path of fields; None if there is none."""
    for name in path:
        values = values.get(name) if isinstance(values, Mapping) else None
    return values
