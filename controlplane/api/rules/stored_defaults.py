"""Show defaults in the answers for objects that an earlier release stored without them."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from controlplane.kube.encoding.jsonpb import MessageReader, to_json

__all__ = ["fill_spec"]


def fill_spec(model: type[Any], default: Callable[[Any], None]) -> Callable[[dict[str, Any]], None]:
    """Return the function ``fill`` for a kind whose defaults are all in its spec."""

    def fill(values: dict[str, Any]) -> None:
        made, reader = model(), MessageReader(unknown=[])
        reader.read(values.get("spec") or {}, made.spec)
        if not reader.faults:
            default(made)
            values["spec"] = to_json(made.spec)

    return fill
