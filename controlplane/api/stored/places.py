"""Find objects that may still have the keys that an earlier release gave them.

Releases before 0.3.0 stored Nodes, Services and Endpoints at other keys than Kubernetes. The leader moves them
(``relocation``). The value of :data:`LAYOUT_KEY` tells how far the move is:

- no value: the move has not begun, also in a new cluster, and new objects get old keys too;
- :data:`MOVING`: new objects get new keys, and each existing object is moved in a transaction;
- :data:`MOVED`: no object has an old key, and readers use only new keys.

The layout is read again for each request, because a restore may bring back an old layout at any time. Until the move is
complete, readers look at old and new keys at the same revision, and watches cover both. In a watch, the move of an
object is a single change: the old key is deleted and the new key is written in the same revision.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from typing import Final

from controlplane.api.registry import Kind
from controlplane.api.stored import storage
from controlplane.pb.etcd import rpc_pb2 as etcd
from controlplane.pb.etcd.kv_pb2 import Event, KeyValue
from controlplane.store.kv import KVStore
from controlplane.store.snapshot import LAYOUT_KEY

__all__ = ["LAYOUT_KEY", "MOVED", "MOVING", "ObjectKeys", "find_at_both", "moved_at", "new_key"]

MOVING: Final = b"moving"
MOVED: Final = b"moved"


async def moved_at(kv: KVStore, *, revision: int = 0, serializable: bool = False) -> tuple[int, int]:
    """Read when the move to new keys was completed. Returns the revision since which no object has an old key (0: some
    may have one), and the revision at which this was read. Raises StatusError."""
    request = etcd.RangeRequest(key=LAYOUT_KEY, revision=revision, serializable=serializable)
    response = await kv.range(request)
    moved = [kv.mod_revision for kv in response.kvs if kv.value == MOVED]
    return (moved[0] if moved else 0), revision or response.header.revision


async def find_at_both(
    kv: KVStore, kind: Kind, namespace: str, name: str, *, revision: int, serializable: bool
) -> tuple[KeyValue | None, int]:
    """Find one object at its new or its old key. Returns it with the revision that was read. Raises StatusError."""
    keys = storage.storage_key(kind, namespace, name), storage.old_key_of(kind, namespace, name), LAYOUT_KEY
    ranges = [etcd.RangeRequest(key=key, revision=revision, serializable=serializable) for key in keys]
    answer = await kv.txn(etcd.TxnRequest(success=[etcd.RequestOp(request_range=one) for one in ranges]))
    new, old, layout = (list(one.response_range.kvs) for one in answer.responses)
    found = new or ([] if layout and layout[0].value == MOVED else old)
    return (found[0] if found else None), answer.header.revision


async def new_key(
    kv: KVStore, kind: Kind, namespace: str, name: str, *, serializable: bool
) -> tuple[bytes, dict[bytes, int]]:
    """Choose the key for a new object. Returns it with the mod revisions (0: no such key) of other keys. The choice is
    right only as long as these are unchanged. Raises StatusError."""
    key, old_key = storage.storage_key(kind, namespace, name), storage.old_key_of(kind, namespace, name)
    if key == old_key:
        return key, {}
    layout = (await kv.range(etcd.RangeRequest(key=LAYOUT_KEY, serializable=serializable))).kvs
    if not layout:
        return old_key, {LAYOUT_KEY: 0, key: 0}
    # After this replica read that no object has an old key, a restore may have brought some back.
    return key, {LAYOUT_KEY: layout[0].mod_revision} if layout[0].value == MOVED else {old_key: 0}


@dataclass(frozen=True, slots=True)
class ObjectKeys:
    """The keys of a kind's objects, or of those in one namespace. ``both`` means that some objects may have old
    keys."""

    kind: Kind
    namespace: str
    both: bool

    @property
    def prefixes(self) -> Sequence[bytes]:
        """The prefixes to list, sorted. None of them contains another."""
        namespace = self.namespace if self.kind.namespaced else ""
        prefixes = {storage.prefix_of(self.kind, namespace)}
        if self.both:
            prefixes.add(storage.old_prefix_of(self.kind, namespace))
        first, *others = sorted(prefixes)
        return (first, *(prefix for prefix in others if not prefix.startswith(first)))

    @property
    def span(self) -> tuple[bytes, bytes]:
        """The range of keys to watch. It may contain keys of other kinds."""
        prefixes = self.prefixes
        return prefixes[0], storage.prefix_end(prefixes[-1])

    def watch_request(self, since: int, *, progress_notify: bool = True) -> etcd.WatchCreateRequest:
        """The request for the changes after revision ``since``."""
        low, high = self.span
        return etcd.WatchCreateRequest(
            key=low, range_end=high, start_revision=since + 1, prev_kv=True, progress_notify=progress_notify
        )

    def hold(self, key: bytes) -> bool:
        """Whether a key within these prefixes belongs to one of the objects."""
        kind, namespace = self.kind, self.namespace if self.kind.namespaced else ""
        if not kind.old_prefix:
            return True
        if storage.is_at_old_place(kind, key):
            return self.both and key.startswith(storage.old_prefix_of(kind, namespace))
        is_object = key.count(b"/", len(storage.prefix_of(kind))) == kind.namespaced
        return is_object and key.startswith(storage.prefix_of(kind, namespace))

    def changes(self, events: Iterable[Event]) -> Iterator[Event]:
        """Convert store events to changes of these objects. ``events`` must contain whole revisions. Events of other
        keys are dropped. The two events of a move become one change of an existing object."""
        if not self.both:
            yield from (event for event in events if self.hold(event.kv.key))
            return
        events = [event for event in events if self.hold(event.kv.key)]
        left = {self._which(event): event for event in events if event.type == Event.DELETE and self._is_old(event)}
        came = {self._which(event) for event in events if event.type == Event.PUT and not self._is_old(event)}
        for event in events:
            which = self._which(event)
            if which not in left or which not in came:
                yield event
            elif event.type == Event.PUT:
                before = left[which]
                moved = Event(type=Event.PUT, kv=event.kv)
                moved.kv.create_revision = before.prev_kv.create_revision
                if before.HasField("prev_kv"):
                    moved.prev_kv.CopyFrom(before.prev_kv)
                yield moved

    def _is_old(self, event: Event) -> bool:
        return storage.is_at_old_place(self.kind, event.kv.key)

    def _which(self, event: Event) -> tuple[int, tuple[str, str]]:
        return event.kv.mod_revision, storage.name_in_key(self.kind, event.kv.key)
