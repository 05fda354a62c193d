"""Building blocks for the table columns of kinds that are stored as JSON. Cells are computed from plain values, as
kubectl prints them. This module does no I/O and reads no clock.

Every table starts with the name, which no declaration lists.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Mapping, Sequence
from datetime import datetime
from typing import Any, Final

from controlplane.api.columns import AgeCell, Cell, Column, selector_text
from controlplane.kube.encoding.values import at
from controlplane.pb.quarterdeck.v1.api_pb2 import Unstructured

__all__ = [
    "AGE",
    "CREATED",
    "TEMPLATE",
    "Values",
    "containers",
    "count",
    "custom_cell",
    "field",
    "labels",
    "listed",
    "selector",
    "shown_name",
    "since",
    "text",
    "time",
    "wide",
]


Values = Mapping[str, Any]
#: The path to the pods of a workload.
TEMPLATE: Final = ("spec", "template", "spec")


def since(text: Any, *, wrong: str = "<unknown>") -> Cell:
    """The age of a time. ``wrong`` is the cell for a value that is not a time."""
    try:
        return AgeCell((datetime.fromisoformat(text).timestamp(),))
    except (TypeError, ValueError):
        return wrong


def field(name: str, *path: str, absent: Any = "", type: str = "string") -> Column:
    """A column with the value at a path of fields. ``absent`` is its cell if there is no value."""

    def read(values: Values) -> Any:
        found = at(values, *path)
        return absent if found is None else found

    return Column(name, read, type)


def count(name: str, *path: str, type: str = "integer") -> Column:
    """A column with the number of items in a list or map."""
    return Column(name, lambda values: len(at(values, *path) or ()), type)


def text(name: str, read: Callable[[Values], Cell], priority: int = 0) -> Column:
    """A column whose cells ``read`` computes."""
    return Column(name, read, priority=priority)


def wide(name: str, read: Callable[[Values], Cell]) -> Column:
    """A column that only ``-o wide`` shows."""
    return text(name, read, priority=1)


def time(name: str, *path: str, absent: str = "<none>") -> Column:
    """A column with the age of the time at a path of fields."""
    return Column(name, lambda values: since(found) if (found := at(values, *path)) else absent)


AGE: Final = time("Age", "metadata", "creationTimestamp", absent="<unknown>")
CREATED: Final = field("Created At", "metadata", "creationTimestamp", type="date")


def containers(*path: str) -> tuple[Column, Column]:
    """Columns with the names and images of the containers at a path. Only ``-o wide`` shows them."""

    def of(field: str) -> Callable[[Values], str]:
        return lambda values: ",".join(str(one.get(field, "")) for one in at(values, *path, "containers") or ())

    return wide("Containers", of("name")), wide("Images", of("image"))


def labels(*path: str) -> Callable[[Values], str]:
    """Read the labels at a path as a selector."""
    return lambda values: selector_text(at(values, *path) or {})


def selector(*path: str) -> Callable[[Values], str]:
    """Read the LabelSelector at a path."""

    def read(values: Values) -> str:
        found = at(values, *path) or {}
        expressions = found.get("matchExpressions") or ()
        return selector_text(
            found.get("matchLabels") or {},
            [(one.get("key", ""), one.get("operator", ""), one.get("values") or ()) for one in expressions],
        )

    return read


def listed(*path: str, absent: str) -> Callable[[Values], str]:
    """Read the list at a path, with commas between the items."""
    return lambda values: ",".join(map(str, at(values, *path) or ())) or absent


def shown_name(obj: Unstructured) -> str:
    """The object's name for its table. Default classes are marked with "(default)", as in Kubernetes."""
    mark = f"{obj.kind.lower()}.kubernetes.io/is-default-class"  # of IngressClasses and StorageClasses
    return f"{obj.metadata.name} (default)" if obj.metadata.annotations.get(mark) == "true" else obj.metadata.name


def custom_cell(found: Sequence[Any], form: str) -> Any:
    """The cell of a column that a CustomResourceDefinition describes.

    ``found`` holds the values at the column's path; only the first one counts. ``form`` is the column's type. Returns
    None, an empty cell, if there is no value or it has another type.
    """
    value = found[0] if found else None
    if value is None:
        return None
    match form:
        case "boolean":
            return value if isinstance(value, bool) else None
        case "integer" | "number":
            if isinstance(value, bool) or not isinstance(value, int | float):
                return None
            return int(value) if form == "integer" else value
        case "date":
            return since(value, wrong="<invalid>")
    return value if isinstance(value, str) else _json(value)


def _json(value: Any) -> str:
    """Encode a value as JSON in the same form as Go."""
    text = json.dumps(value, separators=(",", ":"), sort_keys=True, ensure_ascii=False)
    return text.replace("&", "\\u0026").replace("<", "\\u003c").replace(">", "\\u003e")
