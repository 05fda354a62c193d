"""Watch the objects with one name, label or node without examining the changes of all other objects.

Every kubelet watches its Node, its pods and their ConfigMaps in this way. If each such watch had its own watch in the
store, every change would be decoded once for each of them. Instead, one shared watch of a kind's keys passes each event
to the readers whose term the object has, before or after the change.

The shared watch has no history. A reader that starts at an earlier revision catches up with a watch of its own. It does
the same if it is too slow or the shared watch ends, and so it gets the same errors as any other watch.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncGenerator, AsyncIterator, Iterator, Sequence
from contextlib import AbstractAsyncContextManager, aclosing, contextmanager
from dataclasses import dataclass, field
from typing import Final

from controlplane.api.registry import Kind
from controlplane.api.stored.objects import read_listed
from controlplane.api.stored.places import ObjectKeys
from controlplane.api.stored.selectors import Term, terms_of
from controlplane.base.clock import Clock, wait_event
from controlplane.base.cooperative import CooperativeLoop, call_cooperatively
from controlplane.base.errors import StatusError
from controlplane.pb.etcd import rpc_pb2 as etcd
from controlplane.pb.etcd.kv_pb2 import Event
from controlplane.store.kv import KVStore

__all__ = ["SharedWatches"]

log = logging.getLogger("quarterdeck.api")

#: A reader is dropped when its unread events have this size.
_UNREAD_BYTES_MAX: Final = 1 << 20
_BOOKMARK_S: Final = 10.0


@dataclass(eq=False, slots=True)
class _Reader:
    """Gets the events of one term after revision ``start``, until it is dropped."""

    start: int
    #: Serialized, because a message would keep the memory of its whole response.
    unread: list[bytes] = field(default_factory=list)
    unread_bytes: int = 0
    is_dropped: bool = False
    changed: asyncio.Event = field(default_factory=asyncio.Event)

    def add(self, event: bytes) -> None:
        if self.unread_bytes > _UNREAD_BYTES_MAX:
            self.drop()
        elif not self.is_dropped:
            self.unread.append(event)
            self.unread_bytes += len(event)
            self.changed.set()

    def take(self, since: int) -> list[Event]:
        """Remove all unread events, and return those after revision ``since``."""
        events = [Event.FromString(event) for event in self.unread]
        self.unread, self.unread_bytes = [], 0
        self.changed.clear()
        return [event for event in events if event.kv.mod_revision > since]

    def drop(self) -> None:
        self.unread, self.unread_bytes, self.is_dropped = [], 0, True
        self.changed.set()


class _SharedWatch:
    """One watch of the store, from now on, and its readers. When it ends, it drops them."""

    def __init__(self, kv: KVStore, places: ObjectKeys, clock: Clock) -> None:
        self._kv = kv
        self._places = places
        self._clock = clock
        self.readers: dict[Term, set[_Reader]] = {}
        #: The readers have got all events up to this revision.
        self.revision = kv.revision
        self.task = asyncio.get_running_loop().create_task(self._run(), name=f"shared-watch-{places.kind.resource}")
        self.task.add_done_callback(self._drop_readers)

    async def _run(self) -> None:
        try:
            async with self._kv.watch(_request(self._places, self.revision)) as responses:
                async for response in responses:
                    # Without the previous state, which may be compacted, the previous terms of an object are unknown.
                    if response.canceled or not all(map(_has_history, response.events)):
                        return
                    await self._pass_on(list(self._places.changes(response.events)), _progress(response))
        except StatusError as error:
            log.debug("event=shared_watch_ended resource=%s reason=%s", self._places.kind.resource, error)

    async def _pass_on(self, events: Sequence[Event], revision: int) -> None:
        turns, terms = CooperativeLoop(self._clock), []
        for event in events:
            await turns.give()
            terms.append(await call_cooperatively(event.ByteSize(), _terms_in, self._places.kind, event))
        # Nothing waits from here on, so that a new reader gets either all of these events or none.
        for event, its_terms in zip(events, terms, strict=True):
            if readers := [reader for term in its_terms for reader in self.readers.get(term, ())]:
                serialized = event.SerializeToString()
                for reader in readers:
                    reader.add(serialized)
        self.revision = max(self.revision, revision)

    def _drop_readers(self, _task: object) -> None:
        for readers in self.readers.values():
            for reader in readers:
                reader.drop()


class SharedWatches:
    """The shared watches of one replica. Each runs only while it has readers."""

    def __init__(self, kv: KVStore, clock: Clock) -> None:
        self._kv = kv
        self._clock = clock
        #: By id of the kind, and namespace. Each watch holds its kind, so that the id is not reused.
        self._watches: dict[tuple[int, str], _SharedWatch] = {}

    def watch(
        self, term: Term, places: ObjectKeys, since: int
    ) -> AbstractAsyncContextManager[AsyncIterator[etcd.WatchResponse]]:
        """Watch the changes after revision ``since`` as ``KVStore.watch`` does, with previous states and bookmarks.
        Changes of objects without the term may be left out. No object may have an old key or need a conversion."""
        return aclosing(self._responses(term, places, since))

    async def _responses(self, term: Term, places: ObjectKeys, since: int) -> AsyncGenerator[etcd.WatchResponse, None]:
        was_dropped, turns = False, CooperativeLoop(self._clock)
        while True:
            with self._reader(term, places) as (shared, reader):
                if since < reader.start or was_dropped:
                    async with self._kv.watch(_request(places, since)) as responses:
                        async for response in responses:
                            yield response
                            since = max(since, _progress(response))
                            if since >= reader.start and not (response.created or response.canceled):
                                break
                        else:
                            return
                while True:
                    is_idle = not await wait_event(reader.changed, self._clock, _BOOKMARK_S)
                    await turns.give()
                    if reader.is_dropped:
                        break
                    if events := reader.take(since):
                        since = events[-1].kv.mod_revision
                        yield etcd.WatchResponse(events=events)
                    elif is_idle and shared.revision >= since:
                        since = shared.revision
                        yield etcd.WatchResponse(header=etcd.ResponseHeader(revision=since))
            was_dropped = True

    @contextmanager
    def _reader(self, term: Term, places: ObjectKeys) -> Iterator[tuple[_SharedWatch, _Reader]]:
        key = id(places.kind), places.namespace
        shared = self._watches.get(key)
        if shared is None or shared.task.done():
            shared = self._watches[key] = _SharedWatch(self._kv, places, self._clock)
        reader = _Reader(shared.revision)
        shared.readers.setdefault(term, set()).add(reader)
        try:
            yield shared, reader
        finally:
            shared.readers[term].remove(reader)
            if not shared.readers[term]:
                del shared.readers[term]
            if not shared.readers:
                shared.task.cancel()
                if self._watches.get(key) is shared:
                    del self._watches[key]


def _request(places: ObjectKeys, since: int) -> etcd.WatchCreateRequest:
    low, high = places.span
    return etcd.WatchCreateRequest(
        key=low, range_end=high, start_revision=since + 1, prev_kv=True, progress_notify=True
    )


def _progress(response: etcd.WatchResponse) -> int:
    """The revision up to which a watch has delivered all events with this response. 0 if the response does not tell."""
    if response.events:
        return response.events[-1].kv.mod_revision
    return 0 if response.created or response.canceled else response.header.revision


def _has_history(event: Event) -> bool:
    return event.HasField("prev_kv") or event.kv.create_revision == event.kv.mod_revision


def _terms_in(kind: Kind, event: Event) -> set[Term]:
    """The terms of the object before and after the event. Raises UnavailableError as ``read_listed`` does."""
    raws = (read_listed(kind, kv) for kv in (event.kv, event.prev_kv) if kv.value)
    return {term for raw in raws if raw is not None for term in terms_of(kind, kind.message.FromString(raw))}
