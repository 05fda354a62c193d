"""Rules for Events of the group ``events.k8s.io``. As in Kubernetes, errors name the fields of the core Event."""

from __future__ import annotations

from typing import Any, Final

from controlplane.api.events_v1 import CORE_FIELDS
from controlplane.api.rules.core import event as core_rules
from controlplane.kube.encoding.presence import same
from controlplane.kube.field_errors import FieldErrors
from controlplane.kube.validation import immutable, validate_finalizer_domains
from controlplane.pb.k8s import core_v1_pb2
from controlplane.pb.k8s.events_v1_pb2 import Event

__all__ = ["validate_event", "validate_event_update", "validate_new_event"]

#: The fields that the rules of the core group read.
_SHARED: Final = (
    "metadata", "eventTime", "reportingController", "reportingInstance", "action", "reason", "regarding", "note",
)  # fmt: skip


def validate_event(event: Event, faults: FieldErrors) -> None:
    as_core = core_v1_pb2.Event(**{CORE_FIELDS.get(name, name): getattr(event, name) for name in _SHARED})
    core_rules.validate_event(as_core, faults, "reportingController")


def validate_new_event(event: Event, faults: FieldErrors) -> None:
    validate_finalizer_domains(event.metadata.finalizers, "metadata.finalizers", faults)
    faults.present("eventTime", _has_content(event.eventTime))
    _validate_series(event, faults)
    if event.type not in ("Normal", "Warning"):
        faults.invalid("type", event.type, "must be Normal or Warning")
    for name, path in CORE_FIELDS.items():
        if name.startswith("deprecated") and _has_content(getattr(event, name)):
            faults.invalid(path, "", "needs to be unset")


def _has_content(value: Any) -> bool:
    return bool(value) if isinstance(value, int) else any(part for _, part in value.ListFields())


def _validate_series(event: Event, faults: FieldErrors) -> None:
    if event.HasField("series"):
        faults.at_least("series.count", event.series.count, 2)
        faults.present("series.lastObservedTime", _has_content(event.series.lastObservedTime))


def validate_event_update(new: Event, old: Event, faults: FieldErrors) -> None:
    """Only the series and the metadata can change."""
    if not same(new.series, old.series) or not old.HasField("series"):
        _validate_series(new, faults)
    for name in Event.DESCRIPTOR.fields_by_name:
        if name not in ("metadata", "series"):
            path = name if name == "reportingController" else CORE_FIELDS.get(name, name)
            immutable(path, getattr(new, name), getattr(old, name), faults)
    if new.HasField("related") != old.HasField("related") and same(new.related, old.related):
        faults.invalid("related", "(changed)", "field is immutable")
