"""One watch of the store serves many watches of clients, so that each change is read once.

Every kubelet watches its Node, its pods and their ConfigMaps with a selector that requires one *term*: a name, a label
or a node. The shared watch passes each change only to the readers whose term the object has, before or after the
change. Readers without a term get all changes.

The shared watch has no history. A reader that starts at an earlier revision catches up with a watch of its own. It does
the same if it is too slow or the shared watch ends, and so it gets the same errors as any other watch.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Iterable, Iterator, Sequence
from contextlib import aclosing, asynccontextmanager, contextmanager
from dataclasses import dataclass, field
from functools import partial
from itertools import batched, islice
from typing import Any, Final

from controlplane.api.stored.changes import BATCH_BYTES, ObjectChange, PartialBatch
from controlplane.api.stored.places import ObjectKeys
from controlplane.api.stored.selectors import Term, field_readers, terms_of
from controlplane.base.clock import Clock
from controlplane.base.errors import StatusError
from controlplane.base.event_loop.cooperative import CooperativeLoop, call_cooperatively, wake_in_turn
from controlplane.pb.etcd import rpc_pb2 as etcd
from controlplane.pb.etcd.kv_pb2 import Event
from controlplane.store.kv import KVStore

__all__ = ["SharedWatches"]

log = logging.getLogger("quarterdeck.api")

#: A reader is dropped when its unread events have this size.
_UNREAD_BYTES_MAX: Final = 1 << 20
_BOOKMARK_S: Final = 10.0
#: The time that a reader needs to send an event, in microseconds. The first reader also encodes it.
_FIRST_READER_US, _READER_US = 300, 30
#: The readers that are woken together need about this time.
_TURN_US: Final = 250

#: The id of the kind, and the namespace. Each watch holds its kind, so that Python cannot reuse the id.
_Key = tuple[int, str]
_Responses = AsyncIterator[etcd.WatchResponse | list[ObjectChange]]


@dataclass(eq=False, slots=True)
class _Reader:
    """Gets the changes of one term after revision ``start``, until it is dropped."""

    start: int
    wants_bookmarks: bool
    #: Whole revisions, because a reader that is dropped continues after its last revision.
    unread: list[ObjectChange] = field(default_factory=list)
    unread_bytes: int = 0
    is_dropped: bool = False
    is_bookmark_due: bool = False
    #: The future for which the reader waits, unless it is in the queue to be woken.
    sleeper: asyncio.Future[None] | None = None

    def take(self, since: int) -> list[list[ObjectChange]]:
        """Remove all unread changes, and return those after revision ``since`` in batches."""
        batches: list[list[ObjectChange]] = []
        size_bytes = BATCH_BYTES
        for change in self.unread:
            if change.revision <= since:
                continue
            if size_bytes >= BATCH_BYTES:
                if batches and batches[-1][-1].revision == change.revision:
                    batches[-1] = PartialBatch(batches[-1])
                batches.append([change])
                size_bytes = 0
            else:
                batches[-1].append(change)
            size_bytes += change.size_bytes
        self.unread, self.unread_bytes = [], 0
        return batches


class _SharedWatch:
    """One watch of the store, from now on, and its readers. When it ends, it drops them."""

    def __init__(self, kv: KVStore, places: ObjectKeys, clock: Clock) -> None:
        self._kv = kv
        self._places = places
        self._clock = clock
        #: The fields that the terms of readers have named, and whether any has named a label.
        self._fields: dict[str, Callable[[Any], str]] = {}
        self._has_labels = False
        self._bookmark_at_s = clock.monotonic() + _BOOKMARK_S
        self.readers: dict[Term | None, dict[_Reader, None]] = {}
        #: The readers have got all events up to this revision.
        self.revision = kv.revision
        #: The same for the events that are being passed on. A new reader may miss some of them.
        self._passing = self.revision
        self.task = asyncio.get_running_loop().create_task(self._run(), name=f"shared-watch-{places.kind.resource}")
        self.task.add_done_callback(self._drop_readers)

    def add(self, term: Term | None, *, wants_bookmarks: bool) -> _Reader:
        """Add a reader of the changes that are not passed on yet."""
        if term is not None and (read := field_readers(self._places.kind).get(term[0])):
            self._fields[term[0]] = read
        elif term is not None:
            self._has_labels = True
        reader = _Reader(self._passing, wants_bookmarks)
        self.readers.setdefault(term, {})[reader] = None
        return reader

    async def _run(self) -> None:
        try:
            async with self._kv.watch(self._places.watch_request(self.revision)) as responses:
                async for response in responses:
                    if response.canceled or not await self._pass_on(response.events, _progress(response)):
                        return
                    if not (response.events or response.created) or self._clock.monotonic() >= self._bookmark_at_s:
                        self._offer_bookmarks()
        except StatusError as error:
            log.debug("event=shared_watch_ended resource=%s reason=%s", self._places.kind.resource, error)

    async def _pass_on(self, events: Sequence[Event], revision: int) -> bool:
        """Give the events to their readers. Returns False, and gives them none, if a previous state is compacted,
        because the previous terms of that object are unknown."""
        self._passing = max(self.revision, revision)
        turns = CooperativeLoop(self._clock)
        by_term: dict[Term | None, list[ObjectChange]] = {}
        for event in self._places.changes(events):
            if not _has_history(event):
                return False
            if len(events) > 1:
                await turns.give()
            change = await call_cooperatively(len(event.kv.value), ObjectChange, self._places.kind, event)
            terms: list[Term | None] = list(self.readers) if change.is_obscure else [None]
            for state in (change.now, change.before) if self._fields or self._has_labels else ():
                terms += terms_of(state.message(), self._fields, with_labels=self._has_labels) if state else ()
            for term in dict.fromkeys(terms):
                if term in self.readers:
                    by_term.setdefault(term, []).append(change)
        for term, changes in by_term.items():
            size_bytes = sum([change.size_bytes for change in changes])
            readers = self.readers.get(term, ())
            for reader in readers:
                if reader.unread_bytes > _UNREAD_BYTES_MAX:
                    self._drop(reader)
                elif not reader.is_dropped:
                    reader.unread += changes
                    reader.unread_bytes += size_bytes
            weight = min(len(changes), 8)
            self._wake(islice(readers, 1), weight * _FIRST_READER_US)
            self._wake(readers, weight * _READER_US)
        self.revision = self._passing
        return True

    def _offer_bookmarks(self) -> None:
        self._bookmark_at_s = self._clock.monotonic() + _BOOKMARK_S
        for readers in self.readers.values():
            for reader in readers:
                if reader.wants_bookmarks:
                    reader.is_bookmark_due = True
                    self._wake([reader], 2 * _READER_US)

    def _wake(self, readers: Iterable[_Reader], work_us: int) -> None:
        """Wake the readers that sleep, a few in each turn. ``work_us`` is the time that each of them needs."""
        sleepers = []
        for reader in readers:
            if reader.sleeper is not None:
                sleepers.append(reader.sleeper)
                reader.sleeper = None
        for some in batched(sleepers, max(1, _TURN_US // work_us), strict=False):
            wake_in_turn(self, partial(_resolve, some), work_us * len(some))

    def _drop(self, reader: _Reader) -> None:
        reader.unread, reader.unread_bytes, reader.is_dropped = [], 0, True
        self._wake([reader], _FIRST_READER_US)

    def _drop_readers(self, _task: object) -> None:
        for readers in self.readers.values():
            for reader in readers:
                self._drop(reader)


class SharedWatches:
    """The shared watches of one replica. Each runs only while it has readers."""

    def __init__(self, kv: KVStore, clock: Clock) -> None:
        self._kv = kv
        self._clock = clock
        self._watches: dict[_Key, _SharedWatch] = {}
        #: The first watch without a term reads the store itself, because most kinds have no second one.
        self._unshared: set[_Key] = set()

    @asynccontextmanager
    async def watch(
        self, term: Term | None, places: ObjectKeys, request: etcd.WatchCreateRequest
    ) -> AsyncIterator[_Responses]:
        """Watch as ``KVStore.watch`` does, but yield lists of changes instead of most responses with events. Changes of
        objects without the term may be left out. No object may have an old key or need a conversion."""
        key = id(places.kind), places.namespace
        if term is not None or key in self._unshared:
            async with aclosing(self._responses(key, term, places, request)) as shared:
                yield shared
            return
        self._unshared.add(key)
        try:
            async with self._kv.watch(request) as own:
                yield own
        finally:
            self._unshared.remove(key)

    async def _responses(
        self, key: _Key, term: Term | None, places: ObjectKeys, request: etcd.WatchCreateRequest
    ) -> AsyncGenerator[etcd.WatchResponse | list[ObjectChange]]:
        since, was_dropped = request.start_revision - 1, False
        turns, loop = CooperativeLoop(self._clock), asyncio.get_running_loop()
        while True:
            with self._reader(key, term, places, wants_bookmarks=request.progress_notify) as (shared, reader):
                if since < reader.start or was_dropped:
                    async with self._kv.watch(places.watch_request(since)) as responses:
                        async for response in responses:
                            yield response
                            since = max(since, _progress(response))
                            if since >= reader.start and not (response.created or response.canceled):
                                break
                        else:
                            return
                    reader.is_bookmark_due = False
                while not reader.is_dropped:
                    if reader.unread:
                        for number, batch in enumerate(reader.take(since)):
                            if number:
                                await turns.give()
                            since = batch[-1].revision
                            yield batch
                    elif reader.is_bookmark_due:
                        reader.is_bookmark_due = False
                        if shared.revision >= since:
                            since = shared.revision
                            yield etcd.WatchResponse(header=etcd.ResponseHeader(revision=since))
                    else:
                        reader.sleeper = loop.create_future()
                        await reader.sleeper
            was_dropped = True

    @contextmanager
    def _reader(
        self, key: _Key, term: Term | None, places: ObjectKeys, *, wants_bookmarks: bool
    ) -> Iterator[tuple[_SharedWatch, _Reader]]:
        shared = self._watches.get(key)
        if shared is None or shared.task.done():
            shared = self._watches[key] = _SharedWatch(self._kv, places, self._clock)
        reader = shared.add(term, wants_bookmarks=wants_bookmarks)
        try:
            yield shared, reader
        finally:
            del shared.readers[term][reader]
            if not shared.readers[term]:
                del shared.readers[term]
            if not shared.readers:
                shared.task.cancel()
                if self._watches.get(key) is shared:
                    del self._watches[key]


def _progress(response: etcd.WatchResponse) -> int:
    """The revision up to which a watch has delivered all events with this response. 0 if the response does not tell."""
    if response.events:
        return response.events[-1].kv.mod_revision
    return 0 if response.created or response.canceled else response.header.revision


def _has_history(event: Event) -> bool:
    return event.HasField("prev_kv") or event.kv.create_revision == event.kv.mod_revision


def _resolve(futures: Iterable[asyncio.Future[None]]) -> None:
    for future in futures:
        if not future.done():
            future.set_result(None)
