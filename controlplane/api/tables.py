"""The rows and the column definitions of the tables that ``kubectl get`` prints. This module does no I/O."""

from __future__ import annotations

from typing import Any

from controlplane.api.columns import NAME, Column
from controlplane.api.kind import Kind
from controlplane.kube.encoding.unstructured import to_values

__all__ = ["definitions", "row"]


def row(kind: Kind, obj: Any) -> list[Any]:
    """The cells of an object. Ages are ``AgeCell`` values."""
    if kind.stored_kind is not None and kind.to_stored is not None:
        return row(kind.stored_kind, kind.to_stored(obj))
    values = None if all(column.reads_message for column in kind.columns) else to_values(obj)
    return [column.read(obj if column.reads_message else values) for column in _columns(kind)]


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
        for column in _columns(kind.stored_kind or kind)
    ]


def _columns(kind: Kind) -> tuple[Column, ...]:
    """The columns of a kind. The name comes first, unless the declaration lists ``NAME`` itself."""
    if any(column.read is NAME.read for column in kind.columns):
        return kind.columns
    mark = f"{kind.kind.lower()}.kubernetes.io/is-default-class"  # of IngressClasses and StorageClasses

    def name(obj: Any) -> str:
        meta = obj.metadata
        return f"{meta.name} (default)" if kind.is_json and meta.annotations.get(mark) == "true" else str(meta.name)

    return Column("Name", name), *kind.columns
