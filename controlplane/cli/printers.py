"""The rows of ``qd get``'s tables: the columns of a kind, with the namespace first if several namespaces are shown."""

from __future__ import annotations

from typing import Any

from controlplane.api.columns import Columns
from controlplane.api.registry import kind_of_resource
from controlplane.cli.kinds import label_of
from controlplane.kube.kinds import KindInfo
from controlplane.pb.k8s.core_v1_pb2 import Event

__all__ = ["headings", "row"]


def headings(info: KindInfo, *, wide: bool, namespaces: bool) -> list[str]:
    """Return the heading row."""
    first = ["NAMESPACE"] if namespaces and info.namespaced else []
    return [*first, *_columns(info).headings(wide=wide)]


def _columns(info: KindInfo) -> Columns:
    table = kind_of_resource(info.resource).table
    assert table is not None  # kinds with a message of their own have one, and qd shows no others
    return table


def row(
    info: KindInfo, obj: Any, now_s: float, *, wide: bool, namespaces: bool, kind_in_name: bool = False
) -> list[str]:
    """Return an object's row, with the columns of :func:`headings`. ``now_s`` is in seconds since 1970. With
    ``kind_in_name``, names have the form ``pod/web-1``, for output with tables of several kinds."""
    columns = _columns(info)
    cells = columns.cells(obj, now_s, wide=wide)
    if isinstance(obj, Event) and not wide:
        every = dict(zip(columns.names, columns.cells(obj, now_s, wide=True), strict=True))
        cells[0] += f" (x{every['Count']} over {every['First Seen']})" if every["Count"] != "1" else ""
    if kind_in_name and columns.names[0] == "Name":
        cells[0] = label_of(info, cells[0])
    first = [obj.metadata.namespace] if namespaces and info.namespaced else []
    return [*first, *cells]
