"""Watches: the changes of a kind's objects after a revision, as batches of events."""

from __future__ import annotations

from collections import deque
from collections.abc import AsyncGenerator, AsyncIterator, Callable
from contextlib import aclosing, asynccontextmanager
from dataclasses import dataclass
from typing import Final

from controlplane.api.options import ListOptions, WatchOptions
from controlplane.api.registry import Kind
from controlplane.api.stored.changes import BATCH_BYTES, BOOKMARK, EVENT_BYTES, ObjectChange, ObjectEvent, PartialBatch
from controlplane.api.stored.conversion import Converter
from controlplane.api.stored.listing import Page
from controlplane.api.stored.objects import kv_errors
from controlplane.api.stored.places import ObjectKeys, moved_at
from controlplane.api.stored.selector_index import SelectorIndexes
from controlplane.api.stored.selectors import Predicate, Term, may_select, parse_selectors, required_term
from controlplane.api.stored.shared_watches import SharedWatches
from controlplane.api.stored.unreadable import is_omissible
from controlplane.base.clock import Clock
from controlplane.base.errors import Code
from controlplane.base.event_loop.cooperative import CooperativeLoop, call_cooperatively
from controlplane.kube.errors import ApiError, ExpiredError, FieldCause, UnavailableError, bad_request
from controlplane.pb.etcd import kv_pb2
from controlplane.pb.etcd import rpc_pb2 as etcd
from controlplane.pb.quarterdeck.v1.api_pb2 import WatchEvent
from controlplane.store.kv import KVStore

__all__ = ["Watches", "parse_resource_version"]

#: A watch that covers old and new keys also gets the events of keys between them. After this many events it is opened
#: again, because the objects may have moved by then, and the new keys are enough.
_WIDE_EVENTS: Final = 1_000


def parse_resource_version(text: str) -> int:
    """Parse a resource version from a request. Empty text gives 0.

    Raises:
        ApiError: the text is no resource version of this API (INVALID_ARGUMENT).
    """
    if not text:
        return 0
    if not (text.isascii() and text.isdigit()) or len(text) > 19 or int(text) >= 1 << 62:
        raise bad_request(
            f"resource_version: Invalid value: {text[:64]!r}: must be a version from a get, list or watch"
        )
    return int(text)


@dataclass(frozen=True, slots=True)
class _Selection:
    """The objects that one watch reports. ``may_omit`` is true for the control plane and agents; see ``unreadable``."""

    kind: Kind
    field_selector: str
    matches: Predicate | None
    may_omit: bool

    def obscure_event(self, change: ObjectChange) -> ObjectEvent | None:
        """The event for a change with an unknown state.

        Raises:
            ExpiredError: the new value cannot be read. The client lists again, and so learns whether that is still so.
        """
        if not may_select(self.field_selector, self.kind, change.key):
            return None
        if (value := change.unreadable) is not None and not (self.may_omit and is_omissible(self.kind, value)):
            raise ExpiredError(Code.OUT_OF_RANGE, f"{value.place} cannot be read: list again", reason="Expired")
        return change.event(self.matches)


class Watches:
    """Opens the watches of one replica. Watches of the same objects share a watch of the store where they can."""

    def __init__(self, kv: KVStore, indexes: SelectorIndexes, converter: Converter, clock: Clock) -> None:
        self._kv = kv
        self._indexes = indexes
        self._converter = converter
        self._clock = clock
        self._shared = SharedWatches(kv, clock)

    @asynccontextmanager
    async def open(
        self, kind: Kind, options: WatchOptions, listed: Callable[[Page], None] | None = None, *, may_omit: bool = True
    ) -> AsyncIterator[AsyncIterator[list[ObjectEvent]]]:
        """Watch the changes after the resource version of the options. If it is empty or "0", the watch starts with
        the existing objects as ADDED events and a bookmark. ``listed`` gets these objects first.

        The iterator raises ExpiredError if the revision is compacted, and UnavailableError if the store ends the watch.
        Without ``may_omit``, it fails at every unreadable value.
        """
        term = required_term(options.label_selector, options.field_selector)
        matches = parse_selectors(kind, options.label_selector, options.field_selector)
        since = parse_resource_version(options.resource_version)
        await CooperativeLoop(self._clock).give()  # after a restart, thousands of clients open their watches at once
        selection = _Selection(kind, options.field_selector, matches, may_omit)
        async with aclosing(self._events(options, selection, term, since, listed)) as events:
            yield events

    async def _events(
        self,
        options: WatchOptions,
        selection: _Selection,
        term: Term | None,
        since: int,
        listed: Callable[[Page], None] | None,
    ) -> AsyncGenerator[list[ObjectEvent]]:
        kv, bookmarks, turns = self._kv, options.bookmarks, CooperativeLoop(self._clock)
        kind, matches, obscure_event = selection.kind, selection.matches, selection.obscure_event
        if not since:
            existing = ListOptions(options.namespace, options.label_selector, options.field_selector)
            page = await self._indexes.page(kind, existing)
            page.check(may_omit=selection.may_omit)
            if listed is not None:
                listed(page)
            since, unsent = page.revision, deque(page.items)
            del page  # or the watch would keep the objects that it has sent, and their encodings
            batch, size_bytes = [], 0
            while unsent:
                item = unsent.popleft()
                batch.append(ObjectEvent(WatchEvent.ADDED, item.mod_revision, item))
                size_bytes += EVENT_BYTES + item.size_bytes
                if size_bytes >= BATCH_BYTES or turns.are_over or not unsent:
                    await turns.give()
                    yield batch
                    batch, size_bytes = [], 0
            yield [ObjectEvent(BOOKMARK, since)]
        while True:
            places, events = await _places_from(kv, kind, options.namespace, since), 0
            asked = places.watch_request(since, progress_notify=bookmarks)
            is_partial, is_plain = False, not places.both and kind.conversion is None
            with kv_errors():
                async with self._shared.watch(term, places, asked) if is_plain else kv.watch(asked) as responses:
                    async for response in responses:
                        if isinstance(response, list):
                            since = response[-1].revision
                            batch = [
                                seen
                                for change in response
                                if (seen := obscure_event(change) if change.is_obscure else change.event(matches))
                            ]
                            was_partial, is_partial = is_partial, isinstance(response, PartialBatch)
                            if batch or was_partial:
                                yield PartialBatch(batch) if is_partial else batch
                            continue
                        if response.canceled:
                            raise _ended(since, response)
                        if len(response.events) > 1:
                            await turns.give()
                        batch, size_bytes = [], 0
                        for event in places.changes(response.events):
                            if size_bytes >= BATCH_BYTES or (size_bytes and turns.are_over):
                                if batch:
                                    is_partial = batch[-1].revision == event.kv.mod_revision
                                    yield PartialBatch(batch) if is_partial else batch
                                batch, size_bytes = [], 0
                                await turns.give()
                            if kind.conversion is not None:
                                event, size_bytes = await _converted(kind, event, matches, self._converter), BATCH_BYTES
                            change = await call_cooperatively(len(event.kv.value), ObjectChange, kind, event)
                            size_bytes += change.size_bytes
                            if seen := obscure_event(change) if change.is_obscure else change.event(matches):
                                batch.append(seen)
                        if batch or is_partial:
                            is_partial = False
                            yield batch
                        if response.events:
                            since = response.events[-1].kv.mod_revision
                            events += len(response.events)
                        elif bookmarks and not response.created:
                            yield [ObjectEvent(BOOKMARK, response.header.revision)]
                        if places.both and events >= _WIDE_EVENTS:
                            break
                    else:
                        raise UnavailableError(
                            Code.UNAVAILABLE,
                            "the watch ended: start a new watch at the last resourceVersion",
                            reason="ServiceUnavailable",
                        )
            if bookmarks:  # report the position, because most of the recent events may have been for other kinds
                yield [ObjectEvent(BOOKMARK, since)]


async def _places_from(kv: KVStore, kind: Kind, namespace: str, since: int) -> ObjectKeys:
    """The keys at which the kind's objects can change after revision ``since``."""
    if not kind.old_prefix:
        return ObjectKeys(kind, namespace, both=False)
    with kv_errors():
        # A replica that has not applied that revision may still have the layout from before a restore.
        moved, _ = await moved_at(kv, serializable=since <= kv.revision)
    return ObjectKeys(kind, namespace, both=not 0 < moved <= since)


def _ended(since: int, response: etcd.WatchResponse) -> ApiError:
    if response.compact_revision:
        # client-go lists again at once only after the reason Expired, so a restore is a cause of that reason.
        restored = response.cancel_reason
        why = restored or f"{response.compact_revision} is the oldest kept"
        text = f"too old resource version: {since} ({why}): list again"
        causes = [FieldCause("resourceVersion", restored, "Restored")] if restored else []
        return ExpiredError(Code.OUT_OF_RANGE, text, reason="Expired", causes=causes)
    why = response.cancel_reason or "no reason given"
    return UnavailableError(Code.UNAVAILABLE, f"the watch was cancelled: {why}", reason="ServiceUnavailable")


async def _converted(kind: Kind, event: kv_pb2.Event, matches: Predicate | None, converter: Converter) -> kv_pb2.Event:
    """Convert an event of a kind with a conversion webhook. The previous state is converted only if the watch sends it,
    or if a selector examines it."""
    converted = kv_pb2.Event()
    converted.CopyFrom(event)
    is_deletion = event.type == kv_pb2.Event.DELETE
    if not is_deletion:
        converted.kv.CopyFrom(await converter.for_watching(kind, event.kv))
    if event.HasField("prev_kv") and (is_deletion or matches is not None):
        converted.prev_kv.CopyFrom(await converter.for_watching(kind, event.prev_kv))
    return converted
