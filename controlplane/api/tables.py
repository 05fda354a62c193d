"""The rows and the column definitions of the tables that ``kubectl get`` prints. This module does no I/O."""

from __future__ import annotations

from typing import Any

from controlplane.api.columns import NAME, Column, typed
from controlplane.api.kind import Kind
from controlplane.kube.encoding.jsonpb import to_json
from controlplane.kube.encoding.unstructured import to_values

__all__ = ["definitions", "row"]


def row(kind: Kind, obj: Any) -> list[Any]:
    """The cells of an object, which is Kubernetes' message or ``Unstructured``. Ages are ``AgeCell`` values."""
    if kind.stored_kind is not None and kind.to_stored is not None:
        return row(kind.stored_kind, kind.to_stored(obj))
    cells, values = [], None
    for column in _columns(kind):
        if values is None and not column.reads_message:
            values = to_values(obj) if kind.is_json else to_json(obj)
        cells.append(column.read(obj if column.reads_message else values))
    return cells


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
    for column in kind.columns:
        if column.read is NAME.read:
            return kind.columns
    mark = f"{kind.kind.lower()}.kubernetes.io/is-default-class"  # of IngressClasses and StorageClasses

    def name(obj: Any) -> str:
        meta = obj.metadata
        return f"{meta.name} (default)" if meta.annotations.get(mark) == "true" else str(meta.name)

    return typed("Name", name), *kind.columns
