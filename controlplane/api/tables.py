"""The rows and the column definitions of the tables that ``kubectl get`` prints. This module does no I/O."""

from __future__ import annotations

from typing import Any

from controlplane.api.kind import Kind
from controlplane.kube.encoding.unstructured import to_values

__all__ = ["definitions", "row"]


def row(kind: Kind, obj: Any) -> list[Any]:
    """The cells of an object. Ages are ``AgeCell`` values."""
    if kind.stored_kind is not None and kind.to_stored is not None:
        return row(kind.stored_kind, kind.to_stored(obj))
    columns = kind.table_columns
    values = None if all([column.reads_message for column in columns]) else to_values(obj)  # noqa: C419 - faster
    return [column.read(obj if column.reads_message else values) for column in columns]


def definitions(kind: Kind) -> list[dict[str, Any]]:
    """The ``columnDefinitions`` of a kind's Table, in the order of the cells."""
    return [
        {
            "name": column.name,
            "type": column.type,
            "format": "name" if column.name == "Name" else "",
            "description": column.description,
            "priority": column.priority,
        }
        for column in (kind.stored_kind or kind).table_columns
    ]
