"""Events in the group ``events.k8s.io``. This module does no I/O and reads no clock.

They are stored as core Events, which have the same fields under other names. Clients of both groups see the same
objects.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from controlplane.kube.encoding.messages import as_message, as_unstructured
from controlplane.kube.encoding.unstructured import fields_of, set_fields, text_at
from controlplane.pb.k8s import core_v1_pb2
from controlplane.pb.quarterdeck.v1.api_pb2 import Unstructured

__all__ = ["CORE_FIELDS", "SELECTABLE", "from_core", "to_core"]

#: Field of this group -> field of the core Event. All other fields have the same name in both.
CORE_FIELDS: Final = {
    "deprecatedCount": "count",
    "deprecatedFirstTimestamp": "firstTimestamp",
    "deprecatedLastTimestamp": "lastTimestamp",
    "deprecatedSource": "source",
    "note": "message",
    "regarding": "involvedObject",
    "reportingController": "reportingComponent",
}
_OWN: Final = {core: own for own, core in CORE_FIELDS.items()}


def from_core(event: core_v1_pb2.Event) -> Unstructured:
    """Convert a core Event to this group."""
    obj = as_unstructured(event, "events.k8s.io/v1")
    set_fields(obj, {_OWN.get(name, name): value for name, value in fields_of(obj).items()})
    return obj


def to_core(obj: Unstructured) -> core_v1_pb2.Event:
    """Convert an Event of this group to a core Event. Raises ValueError: the fields have wrong types."""
    renamed = Unstructured(metadata=obj.metadata)
    set_fields(renamed, {CORE_FIELDS.get(name, name): value for name, value in fields_of(obj).items()})
    return as_message(renamed, core_v1_pb2.Event)


#: The fields for field selectors.
SELECTABLE: Final[dict[str, Callable[[Unstructured], str]]] = {
    **{name: text_at(name) for name in ("reason", "reportingController", "type")},
    **{
        f"regarding.{name}": text_at("regarding", name)
        for name in ("kind", "namespace", "name", "uid", "apiVersion", "resourceVersion", "fieldPath")
    },
}
