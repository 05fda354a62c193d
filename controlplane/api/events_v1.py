"""Events in the group ``events.k8s.io``. This module does no I/O and reads no clock.

They are stored as core Events, which have the same fields under other names. Clients of both groups see the same
objects. The checks of new Events are stricter in this group, as in Kubernetes.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final

from controlplane.kube.encoding.messages import as_message, as_unstructured
from controlplane.kube.encoding.unstructured import fields_of, set_fields, text_at
from controlplane.kube.field_errors import FieldErrors
from controlplane.kube.names import check_label_key
from controlplane.pb.k8s import core_v1_pb2
from controlplane.pb.k8s.events_v1_pb2 import Event
from controlplane.pb.quarterdeck.v1.api_pb2 import Unstructured

__all__ = ["SELECTABLE", "from_core", "to_core", "validate_event", "validate_event_update"]

#: Field of this group -> field of the core Event. All other fields have the same name in both.
_CORE: Final = {
    "deprecatedCount": "count",
    "deprecatedFirstTimestamp": "firstTimestamp",
    "deprecatedLastTimestamp": "lastTimestamp",
    "deprecatedSource": "source",
    "note": "message",
    "regarding": "involvedObject",
    "reportingController": "reportingComponent",
}
_OWN: Final = {core: own for own, core in _CORE.items()}
_TEXT_MAX: Final = 128
_NOTE_MAX: Final = 1_024
#: Namespaces of Events about objects that live in no namespace.
_SHARED: Final = ("default", "kube-system")


def from_core(event: core_v1_pb2.Event) -> Unstructured:
    """Convert a core Event to this group."""
    obj = as_unstructured(event, "events.k8s.io/v1")
    set_fields(obj, {_OWN.get(name, name): value for name, value in fields_of(obj).items()})
    return obj


def to_core(obj: Unstructured) -> core_v1_pb2.Event:
    """Convert an Event of this group to a core Event. Raises ValueError: the fields have wrong types."""
    renamed = Unstructured(metadata=obj.metadata)
    set_fields(renamed, {_CORE.get(name, name): value for name, value in fields_of(obj).items()})
    return as_message(renamed, core_v1_pb2.Event)


#: The fields for field selectors.
SELECTABLE: Final[dict[str, Callable[[Unstructured], str]]] = {
    **{name: text_at(name) for name in ("reason", "reportingController", "type")},
    **{
        f"regarding.{name}": text_at("regarding", name)
        for name in ("kind", "namespace", "name", "uid", "apiVersion", "resourceVersion", "fieldPath")
    },
}


def validate_event(event: Event, faults: FieldErrors) -> None:
    if not event.regarding.namespace and event.metadata.namespace not in _SHARED:
        faults.invalid("regarding.namespace", "", "does not match event.namespace")
    if not event.eventTime.seconds:
        faults.required("eventTime")
    for name in ("reportingController", "reportingInstance", "action", "reason"):
        text = getattr(event, name)
        if not text:
            faults.required(name)
        elif name == "reportingController":
            faults.check(name, text, check_label_key(text))
        elif len(text) > _TEXT_MAX:
            faults.invalid(name, "", f"can have at most {_TEXT_MAX} characters")
    if len(event.note) > _NOTE_MAX:
        faults.invalid("note", "", f"can have at most {_NOTE_MAX} characters")
    if event.type not in ("Normal", "Warning"):
        faults.invalid("type", "", f"has invalid value: {event.type}")
    if event.HasField("series"):
        if event.series.count < 2:
            faults.invalid("series.count", "", "should be at least 2")
        if not event.series.lastObservedTime.seconds:
            faults.required("series.lastObservedTime")
    for name in _CORE:
        value: Any = getattr(event, name)
        if name.startswith("deprecated") and value != type(value)():
            faults.invalid(name, "", "needs to be unset")


def validate_event_update(new: Event, old: Event, faults: FieldErrors) -> None:
    """Only the series and the metadata of an Event can change in this group."""
    for field in Event.DESCRIPTOR.fields:
        if field.name not in ("metadata", "series") and getattr(new, field.name) != getattr(old, field.name):
            faults.invalid(field.name, "(changed)", "field is immutable")
