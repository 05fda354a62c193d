"""Events in the group ``events.k8s.io``. This module does no I/O and reads no clock.

They are stored as core Events, which have the same fields under other names. Clients of both groups see the same
objects.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final

from controlplane.kube.encoding.jsonpb import MessageReader, to_json
from controlplane.kube.encoding.originals import without_metadata
from controlplane.pb.k8s import core_v1_pb2, events_v1_pb2

__all__ = ["CORE_FIELDS", "from_core", "to_core"]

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


def from_core(event: core_v1_pb2.Event) -> events_v1_pb2.Event:
    """Convert a core Event to this group."""
    made: events_v1_pb2.Event = _renamed(event, events_v1_pb2.Event, _OWN)
    return made


def to_core(obj: events_v1_pb2.Event) -> core_v1_pb2.Event:
    """Convert an Event of this group to a core Event."""
    made: core_v1_pb2.Event = _renamed(obj, core_v1_pb2.Event, CORE_FIELDS)
    return made


def _renamed(event: Any, message: type[Any], names: Mapping[str, str]) -> Any:
    """Convert an Event through its JSON values, which leave out empty strings and times."""
    made, values = message(metadata=event.metadata), to_json(without_metadata(event))
    MessageReader().read({names.get(name, name): value for name, value in values.items()}, made)
    return made
