"""Show defaults in the answers for objects that an earlier release stored without them."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

__all__ = ["fill_spec"]


def fill_spec(model: type[Any], default: Callable[[Any], None]) -> Callable[[Any], None]:
    """Return the function ``fill`` for a kind whose defaults are all in its spec."""

    def fill(obj: Any) -> None:
        default(made := model(spec=obj.spec))
        obj.spec.CopyFrom(made.spec)

    return fill
