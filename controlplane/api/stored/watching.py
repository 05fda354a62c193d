"""Watches: the changes of a kind's objects after a revision, as encoded ``WatchEvent`` messages.

An object that starts to match the selector is reported as added, and one that no longer matches as deleted. Objects are
passed on as they are stored, without encoding them again.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable
from contextlib import AbstractAsyncContextManager, aclosing, asynccontextmanager
from functools import partial
from typing import Final

from controlplane.api.registry import Kind
from controlplane.api.stored import storage
from controlplane.api.stored.conversion import Converter
from controlplane.api.stored.listing import Page, list_page
from controlplane.api.stored.objects import kv_errors, read_listed
from controlplane.api.stored.places import ObjectKeys, moved_at
from controlplane.api.stored.selectors import Predicate
from controlplane.base.byte_limited_cache import ByteLimitedCache
from controlplane.base.clock import Clock, SystemClock
from controlplane.base.cooperative import CooperativeLoop, call_cooperatively
from controlplane.base.errors import Code
from controlplane.kube.errors import ApiError, ExpiredError, UnavailableError, UnreadableError, bad_request
from controlplane.pb.etcd import kv_pb2
from controlplane.pb.etcd import rpc_pb2 as etcd
from controlplane.pb.quarterdeck.v1.api_pb2 import WatchEvent
from controlplane.store.kv import KVStore

__all__ = ["open_watch", "parse_resource_version"]

#: Cache of encoded watch events, by kind and store event. Each entry also holds the kind and the event, so that Python
#: cannot reuse their ids for other objects.
_SEEN: Final = ByteLimitedCache[tuple[Kind, kv_pb2.Event, bytes | None]](4 << 20)
#: A watch that covers old and new keys also gets the events of keys between them. After this many events it is opened
#: again, because the objects may have moved by then, and the new keys are enough.
_WIDE_EVENTS: Final = 1_000


#: Opens a watch of these keys after a revision, as ``SharedWatches.watch`` does.
_Source = Callable[[ObjectKeys, int], AbstractAsyncContextManager[AsyncIterator[etcd.WatchResponse]]]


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


@asynccontextmanager
async def open_watch(
    kv: KVStore,
    kind: Kind,
    namespace: str,
    *,
    matches: Predicate | None,
    resource_version: str,
    bookmarks: bool,
    clock: Clock | None = None,
    converter: Converter | None = None,
    source: _Source | None = None,
    first_page: Callable[[], Awaitable[Page]] | None = None,
) -> AsyncIterator[AsyncIterator[bytes]]:
    """Watch the changes after ``resource_version``. If it is empty or "0", the watch starts with the existing objects
    as ADDED events and a bookmark. Custom kinds need a ``converter``. ``source`` replaces the store's watch, and may
    leave out events of objects that do not match. ``first_page`` replaces the list of the existing objects.

    The iterator raises ExpiredError if the revision is compacted, and UnavailableError if the store ends the watch.
    """
    since = parse_resource_version(resource_version)
    clock = clock or SystemClock()
    await CooperativeLoop(clock).give()  # after a restart, thousands of clients open their watches at the same time
    first_page = first_page or partial(list_page, kv, kind, namespace, matches=matches, converter=converter)
    events = _events(kv, source, first_page, kind, namespace, matches, since, bookmarks, clock, converter)
    async with aclosing(events):
        yield events


async def _events(
    kv: KVStore,
    source: _Source | None,
    first_page: Callable[[], Awaitable[Page]],
    kind: Kind,
    namespace: str,
    matches: Predicate | None,
    since: int,
    bookmarks: bool,
    clock: Clock,
    converter: Converter | None,
) -> AsyncGenerator[bytes, None]:
    turns = CooperativeLoop(clock)
    if not since:
        page = await first_page()
        for raw, revision in page.items:
            await turns.give()
            yield storage.watch_event_bytes(WatchEvent.ADDED, storage.object_bytes(kind, raw, revision), revision)
        since = page.revision
        del page  # or every watch would keep all its first objects
        yield storage.watch_event_bytes(WatchEvent.BOOKMARK, None, since)
    while True:
        places, events = await _places_from(kv, kind, namespace, since), 0
        low, high = places.span
        request = etcd.WatchCreateRequest(
            key=low, range_end=high, start_revision=since + 1, prev_kv=True, progress_notify=bookmarks
        )
        is_plain = not places.both and kind.conversion is None
        with kv_errors():
            async with source(places, since) if source is not None and is_plain else kv.watch(request) as responses:
                async for response in responses:
                    if response.canceled:
                        raise _ended(since, response)
                    # Only a response with a single event is shared with other watches. So only such an event is worth
                    # caching.
                    is_one = len(response.events) == 1
                    for event in places.changes(response.events):
                        if not is_one:
                            await turns.give()
                        if kind.conversion is None or converter is None:
                            seen = await _seen(kind, event, matches, is_shared=is_one and matches is None)
                        else:
                            seen = await _seen_converted(kind, event, matches, converter)
                        if seen is not None:
                            yield seen
                    if response.events:
                        since = response.events[-1].kv.mod_revision
                        events += len(response.events)
                    elif bookmarks and not response.created:
                        yield storage.watch_event_bytes(WatchEvent.BOOKMARK, None, response.header.revision)
                    if places.both and events >= _WIDE_EVENTS:
                        break
                else:
                    raise UnavailableError(
                        Code.UNAVAILABLE,
                        "the watch ended: start a new watch at the last resourceVersion",
                        reason="ServiceUnavailable",
                    )
        if bookmarks:  # report the position, because most of the recent events may have been for other kinds
            yield storage.watch_event_bytes(WatchEvent.BOOKMARK, None, since)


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
        return ExpiredError(
            Code.OUT_OF_RANGE,
            f"too old resource version: {since} ({response.compact_revision} is the oldest kept): list again",
            reason="Expired",
        )
    why = response.cancel_reason or "no reason given"
    return UnavailableError(Code.UNAVAILABLE, f"the watch was cancelled: {why}", reason="ServiceUnavailable")


async def _seen(kind: Kind, event: kv_pb2.Event, matches: Predicate | None, *, is_shared: bool) -> bytes | None:
    """Encode an event as :func:`_seen_by_one` does. ``is_shared`` means that all watches without a selector get the
    same event, so its encoded form is cached for them."""
    place = id(kind), id(event)
    known = _SEEN.get(place) if is_shared else None
    if known is None:
        seen = await call_cooperatively(len(event.kv.value), _seen_by_one, kind, event, matches)
        if not is_shared:
            return seen
        known = _SEEN.keep(place, (kind, event, seen), 2 * event.ByteSize())
    return known[2]


async def _seen_converted(
    kind: Kind, event: kv_pb2.Event, matches: Predicate | None, converter: Converter
) -> bytes | None:
    """Encode an event of a kind with a conversion webhook. The previous state is converted only if the watch sends it,
    or if a selector examines it."""
    converted = kv_pb2.Event()
    converted.CopyFrom(event)
    is_deletion = event.type == kv_pb2.Event.DELETE
    if not is_deletion:
        converted.kv.CopyFrom(await converter.for_watching(kind, event.kv))
    if event.HasField("prev_kv") and (is_deletion or matches is not None):
        converted.prev_kv.CopyFrom(await converter.for_watching(kind, event.prev_kv))
    return await _seen(kind, converted, matches, is_shared=False)


def _seen_by_one(kind: Kind, event: kv_pb2.Event, matches: Predicate | None) -> bytes | None:
    """Encode a store event as this watch reports it; None if the watch does not report it.

    Objects that do not match the selector, and values that are no objects, do not exist for the watch. It reports an
    object as added when it starts to match, and as deleted when it no longer matches.
    """
    kv, revision = event.kv, event.kv.mod_revision
    try:
        now = None if event.type == kv_pb2.Event.DELETE else read_listed(kind, kv)
    # The client lists again; the new list does not need this value if the object has changed since.
    except UnavailableError as error:
        raise ExpiredError(Code.OUT_OF_RANGE, f"{error.message}: list again", reason="Expired") from error
    if now is not None and matches is not None and not matches(storage.decode(kind, now, revision)):
        now = None
    before = None if kv.create_revision == revision else _last_state(kind, event, matches)
    if now is not None:
        return _bytes(WatchEvent.ADDED if before is None else WatchEvent.MODIFIED, kind, now, revision)
    return None if before is None else _bytes(WatchEvent.DELETED, kind, before, revision)


def _last_state(kind: Kind, event: kv_pb2.Event, matches: Predicate | None) -> bytes | None:
    """The previous state of the object; None if the watch did not include it.

    If the previous state is compacted, only the object's name is known. The watch then reports a change or a deletion
    in any case: a superfluous event does no harm, but a missing one would.
    """
    if event.HasField("prev_kv"):
        try:
            raw = storage.read(kind, event.prev_kv)
        except UnreadableError:  # the error was counted when the value was written
            return None
        seen = matches is None or matches(storage.decode(kind, raw, event.prev_kv.mod_revision))
        return raw if seen else None
    named: bytes = kind.new_object(*storage.name_in_key(kind, event.kv.key)).SerializeToString()
    return named


def _bytes(type: int, kind: Kind, raw: bytes, revision: int) -> bytes:
    return storage.watch_event_bytes(type, storage.object_bytes(kind, raw, revision), revision)
