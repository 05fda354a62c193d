"""The keyspace: the versions of every key, and the events of every retained revision.

The revision starts at 1. Each transaction that changes something increases it by one, and everything that the
transaction writes gets the new revision. This table shows where the versions of one key are stored after the writes
put, put, delete, put (``4t`` is a tombstone)::

    after    _live   _old           _dead   _log, by revision
    put      2       -              -       2: put
    put      3       2              -       2: put, 3: put
    delete   -       2, 3, 4t       a       2: put, 3: put, 4: delete
    put      5       2, 3, 4t       -       2: put, 3: put, 4: delete, 5: put

A read of the present state uses ``_live`` with one look-up, and so do most writes. A read at a revision uses the newest
version that is not later than the revision: version 3 at revision 3, and the tombstone at revision 4, which means that
there is no key. For ranges, ``_order`` holds the keys of ``_live`` sorted, and ``_dead`` holds the sorted keys that
have only old versions.

Compaction at a revision refuses reads before it, and keeps the versions that a read at this revision sees. For the key
above::

    compact(3)   5   3, 4t   removes version 2, which no read at revision 3 or later sees
    compact(4)   5   -       also removes the tombstone, because a missing version means the same
    compact(5)   5   -       leaves only the event of revision 5 in the log

Compaction has two steps. :meth:`Keyspace.compact` refuses older reads at once. :meth:`Keyspace.sweep` frees the memory
in small steps, but keeps everything that a pinned reader still needs. Reads and snapshots do not depend on the freed
versions. So replicas may free memory at different speeds and still be equal. Versions and events are immutable.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Iterator
from itertools import chain, islice, pairwise
from operator import itemgetter
from typing import Any, NamedTuple
from weakref import WeakSet

from sortedcontainers import SortedList

from controlplane.base.event_loop.cooperative import in_steps, let_others_run
from controlplane.store.pin import Pin
from controlplane.store.wire import version_frame


class KeyRange(NamedTuple):
    """Keys from ``low`` (included) to ``high`` (excluded). If ``high`` is None, the range goes to the last key."""

    low: bytes
    high: bytes | None

    def __contains__(self, key: object) -> bool:
        return isinstance(key, bytes) and self.low <= key and (self.high is None or key < self.high)


EVERY_KEY = KeyRange(b"", None)


def key_range(key: bytes, range_end: bytes) -> KeyRange:
    """Convert etcd's range: without range_end, the range is only ``key``. A range_end of one zero byte means every key
    from ``key`` on."""
    if not range_end:
        return KeyRange(key, key + b"\0")
    if range_end == b"\0":
        return KeyRange(key, None)
    return KeyRange(key, range_end)


def prefix_end(prefix: bytes) -> bytes:
    """The ``range_end`` that selects all keys with this prefix. It is b"\\0", which means "to the end", if no larger
    key exists."""
    stem = prefix.rstrip(b"\xff")
    return stem[:-1] + bytes([stem[-1] + 1]) if stem else b"\0"


class Version(NamedTuple):
    """One version of one key. A tombstone has ``version`` 0."""

    mod_revision: int
    create_revision: int
    version: int
    lease: int
    #: The serialized mvccpb.KeyValue, in the form that answers need: see ``wire``.
    frame: bytes
    #: Position among the changes of its revision, as in etcd's own keys (main, sub).
    sub: int = 0


class KeyEvent(NamedTuple):
    """One change of a key: its new version, and its version before the revision (None if the key did not exist)."""

    key: bytes
    version: Version
    previous: Version | None

    @property
    def is_delete(self) -> bool:
        return self.version.version == 0

    @property
    def keys_added(self) -> int:
        """Change of the number of keys: 1, 0 or -1."""
        return 1 if self.version.version == 1 else -1 if self.version.version == 0 else 0


_CHUNK_KEYS = 256
#: A revision with more events is large. Nothing looks at all events of a large revision without a pause.
LARGE_EVENTS = 512
#: Maximum number of paginated lists whose remaining count is remembered, and the maximum size of their ranges.
_NOTED_COUNTS_MAX, _NOTED_RANGE_BYTES_MAX = 256, 4_096
#: Memory that a retained version needs in addition to its frame, for its objects and table entries. Measured: 370 to
#: 410 bytes with CPython 3.11 on 64 bits.
_VERSION_BYTES = 400
#: A dictionary that only grew needs up to a hundred bytes for each key.
_TABLE_BYTES_PER_KEY_MAX = 400


class Keyspace:
    """All keys and their retained history. ``revision`` is the newest committed revision. Changes are written at the
    next revision, in order."""

    def __init__(self) -> None:
        self.revision = 1
        self.compact_revision = 0
        self.size_bytes = 0
        #: The size of all versions that have ever become history in this object. Compaction does not lower it.
        self.superseded_bytes = 0
        self._freed_bytes = 0
        self._live: dict[bytes, Version] = {}
        self._order: Any = SortedList()
        self._old: dict[bytes, list[Version]] = {}
        self._dead: Any = SortedList()
        self._log: list[tuple[KeyEvent, ...]] = []
        self._log_first = 2  # revision of _log[0]
        self._swept = 1  # superseded versions are trimmed up to here, except those of the events in _sweeping
        self._sweeping: list[KeyEvent] = []
        self._pins: WeakSet[Pin] = WeakSet()
        self._open: list[KeyEvent] = []  # events of the revision that is not committed yet
        # A run is a sequence of puts, or of deletes, in key order. These are the starts of all runs but the first.
        self._open_run_starts: list[int] = []
        self._run_starts: dict[int, list[int]] = {}  # for each large revision
        self._dismantled = False
        self._noted_counts: dict[tuple[bytes | None, int], tuple[bytes, int]] = {}  # by end and revision

    # -- writes

    def put(self, key: bytes, value: bytes, lease: int) -> Version:
        """Write a version at revision + 1, which is visible at once. :meth:`commit` closes the revision."""
        revision = self.revision + 1
        before = self._live.get(key)
        if before is None:
            created = _make_version(key, value, revision, revision, 1, lease, len(self._open))
        else:
            create, version = before.create_revision, before.version + 1
            created = _make_version(key, value, revision, create, version, lease, len(self._open))
        self._record(key, created, before)
        return created

    def delete(self, key: bytes) -> Version | None:
        """Write a tombstone at revision + 1. Returns the deleted version, or None if the key did not exist."""
        before = self._live.get(key)
        if before is not None:
            self._record(key, self._tombstone(key), before)
        return before

    def _tombstone(self, key: bytes) -> Version:
        return _make_version(key, b"", self.revision + 1, 0, 0, 0, len(self._open))

    def _record(self, key: bytes, after: Version, before: Version | None) -> None:
        """Change a key, and update the sorted lists of keys."""
        self._note(key, after, before)
        if after.version:
            if before is None:
                self._order.add(key)
                if key in self._old:
                    self._dead.remove(key)
        elif before is not None:
            self._order.remove(key)
            self._dead.add(key)

    def _note(self, key: bytes, after: Version, before: Version | None) -> None:
        """Replace the present version with the new one, and add the event. A tombstone goes directly to the old
        versions, because ``_live`` holds only keys that exist."""
        previous = before
        old = self._old.get(key)
        if self._open:
            newest = before if before is not None or old is None else old[-1]
            if newest is not None and newest.mod_revision == after.mod_revision:
                # The key was deleted and written in one transaction, in either order. "previous" is the version before
                # this revision.
                previous = self.get(key, after.mod_revision - 1)
        self.size_bytes += _VERSION_BYTES + len(after.frame)
        if before is not None:
            if old is None:
                old = self._old[key] = []
            old.append(before)
            self.superseded_bytes += _VERSION_BYTES + len(before.frame)
            if not after.version:
                old.append(after)
                self.superseded_bytes += _VERSION_BYTES + len(after.frame)
        if after.version:
            self._live[key] = after
        elif before is not None:
            del self._live[key]
        self._add_event(key, after, previous)

    def _add_event(self, key: bytes, version: Version, previous: Version | None) -> None:
        if self._open:
            last = self._open[-1]
            if key < last.key or (version.version == 0) != (last.version.version == 0):
                self._open_run_starts.append(len(self._open))
        self._open.append(tuple.__new__(KeyEvent, (key, version, previous)))

    @property
    def changed(self) -> bool:
        """Whether something was written since the last commit."""
        return bool(self._open)

    def commit(self) -> tuple[KeyEvent, ...]:
        """Commit the open revision and return its events. If nothing was written, no revision is made."""
        events = tuple(self._open)
        if events:
            self.revision += 1
            self._log.append(events)
            self._open = []
            if len(events) > LARGE_EVENTS:
                self._run_starts[self.revision] = self._open_run_starts.copy()
            self._open_run_starts.clear()
        return events

    # -- reads

    def get(self, key: bytes, revision: int = 0) -> Version | None:
        """The version of a key at a revision, or None if the key did not exist. Revision 0 means the present state,
        including uncommitted changes."""
        live = self._live.get(key)
        if not revision or (live is not None and live.mod_revision <= revision):
            return live
        old = self._old.get(key)
        if old is None:
            return None
        # Versions are sorted by their first field, the revision that made them. This finds the newest one that is not
        # later than ``revision``.
        at = bisect_right(old, (revision + 1,)) - 1
        return old[at] if at >= 0 and old[at].version else None

    def scan(self, keys: KeyRange, limit: int = 0) -> list[Version]:
        """Present versions in key order, at most ``limit`` if it is not 0."""
        live = self._live
        return [live[key] for key in in_steps(self.keys(keys, limit))]

    def keys(self, keys: KeyRange, limit: int = 0) -> list[bytes]:
        """Keys that exist now, in order, at most ``limit`` if it is not 0."""
        return list(islice(self._order.irange(keys.low, keys.high, (True, False)), limit or None))

    def scan_at(self, keys: KeyRange, revision: int) -> Iterator[Version]:
        """Versions at a past revision, in key order. They are read lazily, and writes may happen between two items."""
        for versions in self.chunks_at(keys, revision):
            yield from versions

    def chunks_at(self, keys: KeyRange, revision: int) -> Iterator[list[Version]]:
        """Versions at a past revision, in key order. Each list holds the versions found in one batch of keys, and may
        be empty."""
        low, inclusive = keys.low, True
        while True:
            bounds = (low, keys.high, (inclusive, False))
            chunk = list(islice(self._order.irange(*bounds), _CHUNK_KEYS))
            chunk += islice(self._dead.irange(*bounds), _CHUNK_KEYS)
            chunk.sort()
            # Each of the two lists was read only up to this number of keys, so there may be gaps after it.
            del chunk[_CHUNK_KEYS:]
            yield [version for key in chunk if (version := self.get(key, revision)) is not None]
            if len(chunk) < _CHUNK_KEYS:
                return
            low, inclusive = chunk[-1], False
            let_others_run()

    def count(self, keys: KeyRange) -> int:
        """Number of keys that exist now, in logarithmic time."""
        return _count(self._order, keys)

    def count_retained(self, keys: KeyRange) -> int:
        """Number of keys that exist now or have readable old versions, in logarithmic time."""
        return _count(self._order, keys) + _count(self._dead, keys)

    def count_at(self, keys: KeyRange, revision: int) -> int:
        """Number of keys that existed at a past revision. This is the present number minus the later changes."""
        has_large = len(self._open) > LARGE_EVENTS or revision < next(reversed(self._run_starts), 0)
        if has_large or self.revision - revision > self.count_retained(keys):  # then the keys are fewer than the events
            return sum(1 for _ in self.scan_at(keys, revision))
        since = chain.from_iterable(self.events(later) for later in range(revision + 1, self.revision + 1))
        return self.count(keys) - sum(event.keys_added for event in chain(since, self._open) if event.key in keys)

    def note_count(self, keys: KeyRange, revision: int, count: int) -> None:
        """Remember the number of keys at a committed revision, which never changes. The oldest note is forgotten."""
        if len(keys.low) + len(keys.high or b"") <= _NOTED_RANGE_BYTES_MAX:
            self._noted_counts[keys.high, revision] = keys.low, count
        if len(self._noted_counts) > _NOTED_COUNTS_MAX:
            del self._noted_counts[next(iter(self._noted_counts))]

    def take_count(self, keys: KeyRange, revision: int) -> tuple[KeyRange, int] | None:
        """Return and forget the note of a range that has the same end as ``keys``, and does not begin later. The result
        is the part of that range before ``keys``, and the noted number. None if there is no such note."""
        noted = self._noted_counts.pop((keys.high, revision), None)
        if noted is None or noted[0] > keys.low:
            return None
        return KeyRange(noted[0], keys.low), noted[1]

    @property
    def key_count(self) -> int:
        return len(self._live)

    @property
    def present_bytes(self) -> int:
        """The part of ``size_bytes`` that is not history."""
        return self.size_bytes - (self.superseded_bytes - self._freed_bytes)

    def events(self, revision: int) -> tuple[KeyEvent, ...]:
        """The events of a retained revision. Empty if the revision has no events or is no longer retained."""
        at = revision - self._log_first
        return self._log[at] if 0 <= at < len(self._log) else ()

    def spans(self, revision: int, keys: KeyRange, *, puts: bool, deletes: bool) -> list[range]:
        """Find the positions of these keys' puts or deletes among the events of a large revision. The delete of a range
        or a lease makes one run of events in key order, so a binary search finds them."""
        events = self.events(revision)
        key_of = itemgetter(0)
        found = []
        for start, end in pairwise([0, *self._run_starts[revision], len(events)]):
            first = bisect_left(events, keys.low, start, end, key=key_of)
            last = end if keys.high is None else bisect_left(events, keys.high, first, end, key=key_of)
            if first < last and (deletes if events[first].is_delete else puts):
                found.append(range(first, last))
        return found

    def changes_of(self, keys: KeyRange, since: int, versions_max: int) -> tuple[list[int], int]:
        """Find the revisions from ``since`` on that changed any of these keys. ``since`` must be after the compacted
        revision.

        The time depends on the number of keys that :meth:`count_retained` counts, not on the length of the history. At
        most ``versions_max`` old versions of each key are looked at.

        Returns:
            The revisions in order, and the revision before which the list is complete.
        """
        found: list[int] = []
        end = self.revision + 1
        bounds = (keys.low, keys.high, (True, False))
        for key in chain(self._order.irange(*bounds), self._dead.irange(*bounds)):
            old = self._old.get(key)
            if old is not None:
                first = bisect_left(old, (since,))
                found += [version.mod_revision for version in old[first : first + versions_max]]
                if first + versions_max < len(old):
                    end = min(end, old[first + versions_max].mod_revision)
            live = self._live.get(key)
            if live is not None and live.mod_revision >= since:
                found.append(live.mod_revision)
        return [revision for revision in sorted(dict.fromkeys(found)) if revision < end], end

    # -- compaction

    def compact(self, revision: int) -> None:
        """Refuse reads before ``revision`` from now on. :meth:`sweep` frees the memory."""
        self.compact_revision = revision

    def pin(self) -> Pin:
        """Keep everything that is readable now readable for the holder of the pin, even after later compactions."""
        pin = Pin(self.compact_revision)
        self._pins.add(pin)
        return pin

    def unpin(self, pin: Pin) -> None:
        self._pins.discard(pin)

    @property
    def needs_sweep(self) -> bool:
        return self._swept < self.compact_revision or bool(self._sweeping)

    @property
    def sweepable(self) -> bool:
        """Whether a sweep can free something now. Versions that a pinned reader needs are not freed yet."""
        return bool(self._sweeping) or self._swept < self._sweep_goal()

    def _sweep_goal(self) -> int:
        return min([self.compact_revision, *(pin.revision for pin in self._pins)])

    def sweep(self, events_max: int) -> bool:
        """Free versions and events that compaction made unreachable, looking at about ``events_max`` events. Returns
        True if nothing is left."""
        goal = self._sweep_goal()
        left = events_max
        while left > 0:
            if self._sweeping:
                left -= max(1, self._trim(self._sweeping.pop().key, goal))
            elif self._swept < goal:
                self._sweep_next(goal)
                left -= 1
            else:
                break
        # Deleting from the front shifts the list, so it is done in bulk.
        gone = min(self._swept, goal) - self._log_first
        if gone > 0 and (gone >= 4096 or self._swept >= goal):
            del self._log[:gone]
            self._log_first += gone
        return not self.needs_sweep

    def _sweep_next(self, goal: int) -> None:
        """Start freeing the next revision. A revision may have a million events, and deleting them at once would take
        long. So its events are taken out of the log and freed one by one. The events of the compact revision itself
        stay until the next compaction, because a watch may start there."""
        at = self._swept - self._log_first
        if 0 <= at < len(self._log):
            self._sweeping += self._log[at]
            self._log[at] = ()
        self._run_starts.pop(self._swept, None)
        self._swept += 1
        events = self.events(self._swept)
        self._sweeping += events
        if events and self._swept < goal:
            self._log[at + 1] = ()

    def rebuild(self) -> Iterator[None]:
        """Rebuild dictionaries that are much larger than their contents, because a dictionary does not shrink when keys
        are deleted. Each step handles one table, and takes about half a microsecond for each remaining key. If a
        restore has replaced this keyspace between two steps, nothing is left to do."""
        if _outgrown(self._old) and not self._dismantled:
            self._old = dict(self._old.items())
        yield
        if _outgrown(self._live) and not self._dismantled:
            self._live = dict(self._live.items())
        yield

    def _trim(self, key: bytes, revision: int) -> int:
        """Drop the versions of a key that no read at ``revision`` or later can see. Returns their number."""
        old = self._old.get(key)
        if old is None:
            return 0
        live = self._live.get(key)
        if live is not None and live.mod_revision <= revision:
            gone = len(old)  # a read at this revision finds the live version
        else:
            # A read at this revision finds the newest version that is not later, so that version stays. A tombstone is
            # dropped, too, because the read finds no key in either case.
            gone = bisect_right(old, (revision + 1,)) - 1
            if gone >= 0 and not old[gone].version:
                gone += 1
        if gone <= 0:
            return 0
        gone = min(gone, _CHUNK_KEYS)  # the key's other events free the other versions
        freed_bytes = sum(_VERSION_BYTES + len(version.frame) for version in islice(old, gone))
        self.size_bytes -= freed_bytes
        self._freed_bytes += freed_bytes
        if gone < len(old):
            del old[:gone]
            return gone
        del self._old[key]
        if live is None:
            self._dead.remove(key)
        return gone

    # -- loading a snapshot, or the changes of another store

    def load_start(self, compact_revision: int) -> None:
        """Start at the compact revision. The keys that existed then must be loaded next, then the events of this
        revision, then the later events."""
        self.compact_revision = compact_revision
        if compact_revision > 0:
            self.revision = compact_revision
            self._swept = compact_revision
            self._log_first = compact_revision
            self._log = [()]

    def move_to(self, revision: int) -> None:
        """Move to a later revision and mark everything before it as compacted. This is for a keyspace that was loaded
        without history."""
        self.revision = self.compact_revision = self._swept = self._log_first = revision
        self._log = [()]

    def skip_to(self, revision: int) -> None:
        """Move to a later revision without a change, and keep the history."""
        while self.revision < revision:
            self.revision += 1
            self._log.append(())

    def dismantle(self, keys_max: int) -> bool:
        """Free a replaced keyspace in steps of ``keys_max`` keys, because freeing a large one at once would block the
        event loop too long. Returns True if nothing large is left, or if a reader still uses the keyspace. In that
        case, the memory is freed when the reader ends."""
        if self._pins:
            return True
        self._dismantled = True
        self._sweeping += self._open
        self._open = []
        left = keys_max
        while left > 0 and (self._log or self._sweeping):
            if self._sweeping:
                dropped = min(left, len(self._sweeping))
                del self._sweeping[-dropped:]
                left -= dropped
            else:
                self._sweeping += self._log.pop()
                left -= 1
        # The sorted list of keys is freed with this object.
        for _ in range(min(keys_max, len(self._live))):
            self._live.popitem()
        for _ in range(min(keys_max, len(self._old))):
            self._old.popitem()
        return not (self._log or self._sweeping or self._live or self._old)

    def load_key(self, key: bytes, version: Version) -> None:
        """Load a key that has no earlier version."""
        self._live[key] = version
        self._order.add(key)
        self.size_bytes += _VERSION_BYTES + len(version.frame)

    def unload_key(self, key: bytes) -> Version:
        """Take back :meth:`load_key`, and return the key's version."""
        version = self._live.pop(key)
        self._order.remove(key)
        self.size_bytes -= _VERSION_BYTES + len(version.frame)
        return version

    def load_event(self, key: bytes, version: Version) -> None:
        """Replay one event. :meth:`commit` ends its revision. An event of the compact revision is only added to
        the log, because the loaded keys already include it."""
        before = self._live.get(key)
        if version.mod_revision == self.compact_revision:
            self.revision = self.compact_revision - 1  # the commit makes this revision again
            self._log = []
            self._add_event(key, version, None)
        elif before is None and version.version == 1 and key not in self._old:
            # Most events create a new key, which replaces no version.
            self.load_key(key, version)
            self._add_event(key, version, None)
        else:
            self._record(key, version, before)


class KeyspaceHistory:
    """A view of everything that was readable when this object was made, from ``compact_revision`` (0 if never
    compacted) to ``revision``. Backups and hashes use it to read the whole history while writes go on. Compaction frees
    nothing of it until this object is closed or dropped."""

    def __init__(self, keyspace: Keyspace) -> None:
        self.revision = keyspace.revision
        self.compact_revision = keyspace.compact_revision
        self._keyspace = keyspace
        self._pin = keyspace.pin()

    def at(self, revision: int) -> Iterator[list[Version]]:
        """Versions of all keys that existed at a revision of the view, in key order, read lazily. Each list holds the
        versions found in one batch of keys, and may be empty."""
        return self._keyspace.chunks_at(EVERY_KEY, revision)

    def events(self, revision: int) -> tuple[KeyEvent, ...]:
        """The changes made by a revision of the view."""
        return self._keyspace.events(revision)

    def close(self) -> None:
        """Release the pin, so that compaction can free this history. Repeated calls are safe."""
        self._keyspace.unpin(self._pin)


def _make_version(key: bytes, value: bytes, mod: int, create: int, version: int, lease: int, sub: int) -> Version:
    frame = version_frame(key, value, mod, create, version, lease)
    return tuple.__new__(Version, (mod, create, version, lease, frame, sub))  # this takes half the time of Version(...)


def _count(order: Any, keys: KeyRange) -> int:
    low: int = order.bisect_left(keys.low)
    high: int = len(order) if keys.high is None else order.bisect_left(keys.high)
    return max(0, high - low)


def _outgrown(table: dict[bytes, Any]) -> bool:
    return dict.__sizeof__(table) > _TABLE_BYTES_PER_KEY_MAX * (len(table) + _CHUNK_KEYS)
