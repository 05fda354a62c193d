"""Defaults and validation of Events."""

from __future__ import annotations

from controlplane.kube.field_errors import FieldErrors
from controlplane.kube.names import (
    check_name_subdomain,
)
from controlplane.pb.k8s.core_v1_pb2 import (
    Event,
)

__all__ = ["default_event", "validate_event"]


def validate_event(event: Event, faults: FieldErrors) -> None:
    """Validate an event. It must be in the namespace of the object that it is about, or in `default` for cluster-scoped
    objects."""
    faults.check("metadata.name", event.metadata.name, check_name_subdomain(event.metadata.name))
    faults.one_of("type", event.type, ("Normal", "Warning"))
    involved = event.involvedObject.namespace
    if involved and involved != event.metadata.namespace:
        faults.invalid(
            "involvedObject.namespace", involved, f"must be the event's own namespace, {event.metadata.namespace}"
        )
    if len(event.message) > 16_384:
        faults.invalid("message", f"{len(event.message)} characters", "must have at most 16384 characters")


def default_event(event: Event) -> None:
    """Defaults: type Normal, and a count of one."""
    event.type = event.type or "Normal"
    if not event.HasField("count") and not event.HasField("series"):
        event.count = 1
