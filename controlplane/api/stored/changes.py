"""The change of an object, and the event that a watch reports for it.

Objects that do not match the selector do not exist for a watch. It reports an object as added when it starts to match,
and as deleted when it no longer matches. For values that are no objects, see ``unreadable``.
"""

from __future__ import annotations

from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any, Final

from controlplane.api.registry import Kind
from controlplane.api.stored import storage, versions
from controlplane.api.stored.selectors import Predicate
from controlplane.api.stored.unreadable import UnreadableValue, read_listed
from controlplane.api.stored.versions import Stored
from controlplane.kube.errors import UnreadableError
from controlplane.pb.etcd import kv_pb2
from controlplane.pb.quarterdeck.v1.api_pb2 import WatchEvent

__all__ = ["BATCH_BYTES", "BOOKMARK", "EVENT_BYTES", "ObjectChange", "ObjectEvent", "PartialBatch"]

#: A watch passes on its events in batches of about this size. Each event counts its values and :data:`EVENT_BYTES`.
BATCH_BYTES: Final = 32 * 1024
EVENT_BYTES: Final = 2 * 1024
_ADDED, _MODIFIED, _DELETED, BOOKMARK = WatchEvent.ADDED, WatchEvent.MODIFIED, WatchEvent.DELETED, WatchEvent.BOOKMARK


class PartialBatch(list[Any]):
    """A batch that ends within a revision, where no client can resume. Another batch follows, which may be empty."""


@dataclass(slots=True, eq=False)
class ObjectEvent:
    """An event of a watch. A bookmark has no object. Watches that share the event share its ``encodings``."""

    type: WatchEvent.Type.ValueType
    revision: int
    object: Stored | None = None
    encodings: dict[str, bytes] = field(default_factory=dict)

    def SerializeToString(self) -> bytes:  # noqa: N802 - the name of protobuf's method
        """The event as an encoded ``WatchEvent``."""
        if (known := self.encodings.get("grpc")) is None:
            item = None if self.object is None else self.object.SerializeToString()
            known = self.encodings["grpc"] = storage.watch_event_bytes(self.type, item, self.revision)
        return known


class ObjectChange:
    """The states of an object before and after an event of the store. A state is None if there was no valid object.

    Attributes:
        unreadable: the new value, if it is no valid object.
        is_obscure: whether a state is unknown, so that only the key tells which selectors match.
    """

    __slots__ = ("_events", "before", "is_obscure", "key", "now", "revision", "size_bytes", "unreadable")

    def __init__(self, kind: Kind, event: kv_pb2.Event) -> None:
        kv = event.kv
        self.key = kv.key
        self.revision = kv.mod_revision
        self.now: Stored | None = None
        self.before: Stored | None = None
        self._events: dict[int, ObjectEvent] = {}
        self.unreadable: UnreadableValue | None = None
        if event.type == kv_pb2.Event.DELETE:
            versions.retire(kind, kv.key)
        elif isinstance(item := read_listed(kind, kv), UnreadableValue):
            self.unreadable = item
        else:
            self.now = item
        self.is_obscure = self.unreadable is not None
        if kv.create_revision != self.revision and event.HasField("prev_kv"):
            with suppress(UnreadableError):  # the error was counted when the value was written
                self.before = versions.read(kind, event.prev_kv, is_newest=False)
        if kv.create_revision != self.revision and self.before is None:
            self.before = Stored.of(kind, kind.new_object(*storage.name_in_key(kind, kv.key)))
            self.is_obscure = True
        self.size_bytes = EVENT_BYTES + sum([len(state.value) for state in (self.now, self.before) if state])

    def event(self, matches: Predicate | None) -> ObjectEvent | None:
        """The event for a watch with this selector; None if the watch reports nothing.

        If the previous state is compacted or unreadable, only the object's name is known. The watch then reports a
        change or a deletion in any case: a superfluous event does no harm, but a missing one would.
        """
        now, before = self.now, self.before
        if matches is not None:
            if now is not None and not matches(now.message()):
                now = None
            if before is not None and before.value and not matches(before.message()):
                before = None
        if (state := now or before) is None:
            return None
        seen_as = _DELETED if now is None else _ADDED if before is None else _MODIFIED
        if seen_as not in self._events:
            if now is None:  # the event has the last state, but the revision of the removal
                state = Stored(state.kind, state.key, state.content, self.revision, state.value)
            self._events[seen_as] = ObjectEvent(seen_as, self.revision, state)
        return self._events[seen_as]
