"""Rules for Events of the core group. ``rules.events`` has the stricter ones of the group ``events.k8s.io``."""

from __future__ import annotations

from typing import Final

from controlplane.kube.field_errors import FieldErrors
from controlplane.kube.names import check_label_key
from controlplane.pb.k8s.core_v1_pb2 import Event

__all__ = ["validate_event"]

_BYTES_MAX: Final = {"action": 128, "message": 1_024, "reason": 128, "reportingInstance": 128}


def validate_event(event: Event, faults: FieldErrors, controller_path: str = "reportingComponent") -> None:
    """Validate an Event. Without an ``eventTime``, which older clients lack, only its namespace must be right."""
    home, involved = event.metadata.namespace, event.involvedObject.namespace
    has_time = bool(event.eventTime.seconds or event.eventTime.nanos)
    if not (involved or home in ("default", "kube-system") if has_time else home == (involved or "default")):
        faults.invalid("involvedObject.namespace", involved, "does not match event.namespace")
    if not has_time:
        return
    faults.present(controller_path, event.reportingComponent)
    faults.check(controller_path, event.reportingComponent, check_label_key(event.reportingComponent))
    for name, limit in _BYTES_MAX.items():
        text = getattr(event, name)
        if name != "message":
            faults.present(name, text)
        if len(text.encode()) > limit:
            faults.invalid(name, "", f"can have at most {limit} characters")
