"""Watchers: positions in the shared history of events.

A watcher stores no events, so a slow watcher needs no more memory than a fast one. If compaction removes events that a
watcher has not read, the watcher gets a CompactedError.

``Watcher._from`` is the first revision that may have unread events. None means that there are none. A write does not
look at every watcher. Watchers of single keys are found in a dictionary, and watchers of prefixes in
:class:`_PrefixIndex`. Only watchers of other ranges are checked one by one. A large revision wakes all
watchers instead, and each searches it for its own keys.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right, insort
from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import chain, islice

from controlplane.pb.etcd import kv_pb2
from controlplane.pb.etcd import rpc_pb2 as e
from controlplane.store import wire
from controlplane.store.errors import CompactedError
from controlplane.store.keyspace import LARGE_EVENTS, KeyEvent, KeyRange, Keyspace, key_range, prefix_end
from controlplane.store.restores import restores_in

_NOPUT = e.WatchCreateRequest.FilterType.NOPUT
_NODELETE = e.WatchCreateRequest.FilterType.NODELETE
#: Most revisions that one poll looks at, so that a poll takes at most a few milliseconds.
_SCAN_REVISIONS_MAX = 2_000
#: Up to this number of revisions, a poll looks at each of them without an index.
_SCAN_REVISIONS_MIN = 64
#: Number of remembered sections of the history. Each covers at most _SCAN_REVISIONS_MAX revisions.
_STRETCHES_MAX = 256
#: Number of event messages that are kept for other watchers of the same event, and the size of the largest one.
_SHARED_EVENTS_MAX = 256
_SHARED_BYTES_MAX = 16 * 1024
#: A revision with more bytes for one watcher is delivered as a :class:`LargeRevision`, in pieces of about this size.
_LARGE_BYTES = 4 << 20
_PIECE_BYTES = 16 * 1024

#: (revision, position among its changes)
_Place = tuple[int, int]


class LargeRevision:
    """One watcher's share of a revision that is too large to be encoded without a pause."""

    def __init__(self, events: Iterable[KeyEvent], *, with_previous: bool) -> None:
        self._events = events
        self._with_previous = with_previous
        #: Number of events in the pieces that were made.
        self.count = 0

    def pieces(self) -> Iterator[bytes]:
        """Encode the ``events`` of one WatchResponse in short steps."""
        encoded: list[bytes] = []
        size_bytes = 0
        for event in self._events:
            encoded.append(_encoded(event, self._with_previous))
            self.count += 1
            size_bytes += len(encoded[-1])
            if size_bytes >= _PIECE_BYTES:
                yield wire.watch_events(encoded)
                encoded = []
                size_bytes = 0
        yield wire.watch_events(encoded)


def _encoded(event: KeyEvent, with_previous: bool) -> bytes:
    previous = event.previous.frame if with_previous and event.previous is not None else b""
    return wire.event(event.version.frame, previous, is_delete=event.is_delete)


class Watcher:
    """One watch, created by :meth:`Watchers.create`."""

    __slots__ = ("_from", "_hub", "_prev_kv", "_start", "_wake", "_woken", "cancelled", "keys", "no_delete", "no_put")

    def __init__(
        self,
        hub: Watchers,
        keys: KeyRange,
        start_revision: int,
        filters: Iterable[int],
        prev_kv: bool,
        wake: Callable[[], None],
    ) -> None:
        chosen = tuple(filters)
        self.keys = keys
        self.no_put = _NOPUT in chosen
        self.no_delete = _NODELETE in chosen
        self.cancelled = False
        self._hub = hub
        self._prev_kv = prev_kv
        self._wake = wake
        self._woken = False
        current = hub.keyspace.revision
        self._start = start_revision or current + 1
        self._from: int | None = self._start if self._start <= current else None

    @property
    def synced(self) -> bool:
        """Whether no unread event is known. If True, poll again only after a wake. If False, poll again now, and yield
        to the event loop in between."""
        return self._from is None

    @property
    def progress(self) -> int:
        """All events of this watch up to this revision have been polled."""
        return self._hub.keyspace.revision if self._from is None else self._from - 1

    def poll(self, max_events: int, max_bytes: int = 1 << 62) -> list[tuple[int, list[kv_pb2.Event]]] | LargeRevision:
        """Return the next events in order, grouped by revision. A revision is never split, so the result may exceed the
        limits if one transaction made more events. The result may be empty although the watcher is not synced, because
        each poll looks at a limited part of the history. Watchers share the message of an event, so the messages must
        not be changed. A revision with very many events or bytes comes alone, as a :class:`LargeRevision`.

        Raises:
            CompactedError: a compaction or a restore removed events that this watcher had not read.
        """
        self._woken = False
        batch: list[tuple[int, list[kv_pb2.Event]]] = []
        if self._from is None or self.cancelled:
            return batch
        keyspace = self._hub.keyspace
        if self._from < keyspace.compact_revision:
            raise CompactedError(keyspace.compact_revision, restores_in(keyspace).reason_after(self._from))
        current = keyspace.revision
        revisions, after = self._hub.stretch(self.keys, self._from, max_events)
        found = size_bytes = 0
        for revision in revisions:
            events = keyspace.events(revision)
            wanted = self._wanted(revision, events)
            if not wanted:
                continue
            size_bytes += sum([len(event.version.frame) for event in wanted])
            if self._prev_kv:
                size_bytes += sum([len(event.previous.frame) for event in wanted if event.previous is not None])
            is_large = len(wanted) > LARGE_EVENTS or size_bytes > _LARGE_BYTES
            if batch and (is_large or found >= max_events or size_bytes > max_bytes):
                after = revision
                break
            if is_large:
                self._from = revision + 1 if revision < current else None
                with_previous = self._prev_kv and revision > keyspace.compact_revision
                return LargeRevision(self._all_wanted(revision, events), with_previous=with_previous)
            batch.append((revision, [self._message(event, revision) for event in wanted]))
            found += len(wanted)
        self._from = after if after <= current else None
        return batch

    def _wanted(self, revision: int, events: tuple[KeyEvent, ...]) -> list[KeyEvent]:
        """This watcher's events of a revision. Of very many, it returns only enough to show that."""
        if len(events) <= LARGE_EVENTS:
            return [event for event in events if self.wants(event)]
        return list(islice(self._all_wanted(revision, events), LARGE_EVENTS + 1))

    def _all_wanted(self, revision: int, events: tuple[KeyEvent, ...]) -> Iterator[KeyEvent]:
        if len(events) <= LARGE_EVENTS:
            return filter(self.wants, events)
        spans = self._hub.keyspace.spans(revision, self.keys, puts=not self.no_put, deletes=not self.no_delete)
        return chain.from_iterable([map(events.__getitem__, span) for span in spans])

    def cancel(self) -> None:
        """Stop the watch. It gets no more events and is not woken any more."""
        if not self.cancelled:
            self.cancelled = True
            self._hub.remove(self)

    def wants(self, event: KeyEvent) -> bool:
        if event.is_delete:
            return not self.no_delete and event.key in self.keys
        return not self.no_put and event.key in self.keys

    def _message(self, event: KeyEvent, revision: int) -> kv_pb2.Event:
        # As in etcd, the previous version is the one at the revision before. It is missing if that revision was
        # compacted.
        return self._hub.message(event, self._prev_kv and revision > self._hub.keyspace.compact_revision)

    def notice(self, revision: int) -> bool:
        """Record a new event of this watch. Returns whether the watcher must be woken. It is woken at most once between
        two polls."""
        if revision < self._start:
            return False
        if self._from is None:
            self._from = revision
        if self._woken:
            return False
        self._woken = True
        return True

    def rewind(self, revision: int) -> None:
        """Continue after ``revision``, because a restore replaced the later history. Later events may be unread."""
        if self._from is None:
            self._from = max(revision + 1, self._start)
            if self._from > self._hub.keyspace.revision >= revision:
                self._from = None

    def wake(self) -> None:
        self._woken = True
        self._wake()


class _PrefixIndex:
    """The watchers of prefixes, by prefix."""

    def __init__(self) -> None:
        self._groups: dict[bytes, dict[Watcher, None]] = {}
        self._sorted: list[bytes] = []
        #: The number of prefixes of each length, the shortest first.
        self._lengths: dict[int, int] = {}

    def add(self, prefix: bytes, watcher: Watcher) -> None:
        if prefix not in self._groups:
            self._groups[prefix] = {}
            insort(self._sorted, prefix)
            if len(prefix) not in self._lengths:
                self._lengths = dict(sorted([*self._lengths.items(), (len(prefix), 0)]))
            self._lengths[len(prefix)] += 1
        self._groups[prefix][watcher] = None

    def remove(self, prefix: bytes, watcher: Watcher) -> None:
        del self._groups[prefix][watcher]
        if self._groups[prefix]:
            return
        del self._groups[prefix]
        del self._sorted[bisect_left(self._sorted, prefix)]
        self._lengths[len(prefix)] -= 1
        if not self._lengths[len(prefix)]:
            del self._lengths[len(prefix)]

    def groups_of(self, key: bytes) -> list[dict[Watcher, None]]:
        """Return the watchers of each prefix of the key, the shortest prefix first."""
        found: list[dict[Watcher, None]] = []
        at = bisect_right(self._sorted, key)
        # The last entry up to the key lies between the key and each of its prefixes, so it has these prefixes too.
        nearest = self._sorted[at - 1] if at else b""
        for length in self._lengths:
            prefix = nearest[:length]
            if len(prefix) < length or not key.startswith(prefix):
                break
            if (group := self._groups.get(prefix)) is not None:
                found.append(group)
        return found


class Watchers:
    """All watchers of one store."""

    def __init__(self, keyspace: Keyspace) -> None:
        self.keyspace = keyspace
        # Dictionaries are used as ordered sets, so that the order of iteration never depends on memory addresses.
        self._by_key: dict[bytes, dict[Watcher, None]] = {}
        self._by_prefix = _PrefixIndex()
        self._by_range: dict[Watcher, None] = {}
        self._all: dict[Watcher, None] = {}
        self._to_wake: list[Watcher] = []
        #: Sections of the history that were searched for a range of keys, by range and first revision. Each has the
        #: revisions that changed a key, and the end of the section.
        self._stretches: dict[tuple[KeyRange, int], tuple[list[int], int]] = {}
        # Messages of recently read events, by revision and position. The first dictionary has messages without the
        # previous version, the second with it.
        self._messages: tuple[dict[_Place, kv_pb2.Event], dict[_Place, kv_pb2.Event]] = ({}, {})

    def __len__(self) -> int:
        return len(self._all)

    @property
    def unsynced(self) -> int:
        """Number of watchers with events that they have not polled."""
        return sum(1 for watcher in self._all if not watcher.synced)

    def create(
        self,
        key: bytes,
        range_end: bytes,
        start_revision: int,
        *,
        filters: Iterable[int] = (),
        prev_kv: bool = False,
        wake: Callable[[], None],
    ) -> Watcher:
        """Watch keys from a revision on. Revision 0 means from now on. Events after a past revision are read from
        history. A future revision is awaited.

        Apply calls ``wake`` when there is something to poll, at most once until the next poll. It does not do so for
        events that exist already, so poll once after creating the watcher. An empty ``key`` means the first possible
        key.
        """
        watcher = Watcher(self, key_range(key or b"\0", range_end), start_revision, filters, prev_kv, wake)
        self._all[watcher] = None
        keys = watcher.keys
        if not range_end:
            self._by_key.setdefault(keys.low, {})[watcher] = None
        elif self._is_prefix(keys):
            self._by_prefix.add(keys.low, watcher)
        else:
            self._by_range[watcher] = None
        return watcher

    @staticmethod
    def _is_prefix(keys: KeyRange) -> bool:
        return keys.high is not None and prefix_end(keys.low) == keys.high

    def remove(self, watcher: Watcher) -> None:
        """Remove a watcher. Only Watcher.cancel calls this."""
        del self._all[watcher]
        keys = watcher.keys
        if watcher in self._by_range:
            del self._by_range[watcher]
            return
        exact = self._by_key.get(keys.low)
        if exact is not None and watcher in exact:
            del exact[watcher]
            if not exact:
                del self._by_key[keys.low]
            return
        self._by_prefix.remove(keys.low, watcher)

    def notice(self, revision: int, events: Sequence[KeyEvent]) -> None:
        """Mark the watchers that the events concern. :meth:`flush` wakes them after the whole log entry."""
        if not self._all:
            return
        if len(events) > LARGE_EVENTS:  # each watcher searches the revision for its own keys, in its turn
            self._to_wake += [watcher for watcher in self._all if watcher.notice(revision)]
            return
        for event in events:
            key = event.key
            if key in self._by_key:
                self._mark(self._by_key[key], event, revision)
            for group in self._by_prefix.groups_of(key):
                self._mark(group, event, revision)
            if self._by_range:
                self._mark(self._by_range, event, revision)

    def _mark(self, watchers: Iterable[Watcher], event: KeyEvent, revision: int) -> None:
        for watcher in watchers:
            if watcher.wants(event) and watcher.notice(revision):
                self._to_wake.append(watcher)

    def stretch(self, keys: KeyRange, since: int, max_events: int) -> tuple[Sequence[int], int]:
        """Find the next revisions that may have events of these keys. Returns the revisions, and the revision at which
        to continue after them.

        Thousands of watchers may reconnect at once, and each may be far behind. So if the range has few keys, this
        finds the revisions in the versions of these keys. Otherwise it searches the history, and remembers the result
        for the next watcher of the same range.
        """
        keyspace = self.keyspace
        end = keyspace.revision + 1
        if end - since <= _SCAN_REVISIONS_MIN:
            return range(since, end), end
        if since > keyspace.compact_revision and keyspace.count_retained(keys) <= min(end - since, _SCAN_REVISIONS_MAX):
            # This number of old versions of any key is enough to fill a poll.
            return keyspace.changes_of(keys, since, min(max(max_events, _SCAN_REVISIONS_MIN), _SCAN_REVISIONS_MAX))
        first = since - since % _SCAN_REVISIONS_MAX
        end = min(end, first + _SCAN_REVISIONS_MAX)
        found, looked = self._stretches.pop((keys, first), ([], first))
        for revision in range(looked, end):
            events = keyspace.events(revision)
            if len(events) > LARGE_EVENTS or any(event.key in keys for event in events):
                found.append(revision)
        if len(self._stretches) >= _STRETCHES_MAX:
            self._stretches.clear()
        self._stretches[keys, first] = found, end
        return found[bisect_left(found, since) :], end

    def message(self, event: KeyEvent, with_previous: bool) -> kv_pb2.Event:
        """The message for an event. It is made once for all watchers that read the event at about the same time."""
        known = self._messages[with_previous]
        place = event.version.mod_revision, event.version.sub
        message = known.get(place)
        if message is not None:
            return message
        data = _encoded(event, with_previous)
        message = kv_pb2.Event.FromString(data)
        if len(data) <= _SHARED_BYTES_MAX:
            if len(known) >= _SHARED_EVENTS_MAX:
                known.clear()
            known[place] = message
        return message

    def flush(self) -> None:
        """Wake the watchers that the applied entry concerns."""
        if self._to_wake:
            to_wake, self._to_wake = self._to_wake, []
            for watcher in to_wake:
                if not watcher.cancelled:
                    watcher.wake()

    def restored(self, keyspace: Keyspace) -> None:
        """Continue with a new keyspace after a restore. Every watcher is woken, and finds either the events that it
        missed or a compaction."""
        before = self.keyspace.revision
        self.keyspace = keyspace
        self._stretches.clear()
        for known in self._messages:
            known.clear()
        for watcher in tuple(self._all):
            watcher.rewind(before)
            watcher.wake()
