"""The kind of the group ``events.k8s.io``. Its objects are stored as core Events."""

from __future__ import annotations

from typing import Final

from controlplane.api import events_v1
from controlplane.api.groups import core
from controlplane.api.kind import Kind, text_fields
from controlplane.api.rules import events as rules
from controlplane.kube.kinds import names_of

__all__ = ["KINDS"]

_REGARDING: Final = tuple(f"regarding.{name}" for name in core.REFERENCE_FIELDS)

KINDS: Final = (
    Kind(
        *names_of("events.k8s.io/v1", "Event"),
        any_finalizers=True,
        validate=rules.validate_event,
        validate_create=rules.validate_new_event,
        validate_update=rules.validate_event_update,
        creates_on_update=True,
        readers="view",
        selectable=text_fields("reason", "reportingController", "type", *_REGARDING),
        stored_version="v1",
        stored_kind=next(kind for kind in core.KINDS if kind.kind == "Event"),
        to_stored=events_v1.to_core,
        from_stored=events_v1.from_core,
    ),
)  # fmt: skip
