"""Read and complete plain JSON values whose form is not known to be right."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any

__all__ = ["at", "fill_in", "items_at"]


def fill_in(values: Any, defaults: Mapping[str, Any]) -> None:
    """Set the fields of a mapping that are absent or empty. Other values are left alone."""
    if isinstance(values, dict):
        values.update({name: value for name, value in defaults.items() if values.get(name) in (None, "")})


def items_at(values: Any, *path: str) -> Iterator[Any]:
    """Yield the items of the list at a path of fields, if there is one."""
    found = at(values, *path)
    yield from found if isinstance(found, list) else ()


def at(values: Any, *path: str) -> Any:
    """The value at a path of fields; None if there is none."""
    for name in path:
        values = values.get(name) if isinstance(values, Mapping) else None
    return values
