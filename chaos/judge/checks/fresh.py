"""The rules for keys that are written only once, and for the single watch over all of them.

The load (part ``kv``) gives every write its own key and value, so the content of a reply or an event can be traced to
one operation. Every reply carries the store's revision. Checks by revision take O(n log n), while a search for a
linearization would take exponential time. They rely on correct revisions, which two kinds of rules verify
independently. ``real_time_order`` compares revisions with real time. ``applied_once`` and ``reads_current`` compare
what reads, events and the final read-back show at each revision.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator

from chaos.history import Event, History, Listing, Op
from chaos.judge.checks.log import Lineage
from chaos.judge.findings import Finding, judge

__all__ = ["check_fresh"]


def check_fresh(history: History, lineage: Lineage) -> list[Finding]:
    """Check all rules, in the order in which they are shown."""
    book = _Book(history, lineage)
    return [
        started_empty(history),
        nothing_lost(book),
        recovery_point(book),
        applied_once(book),
        failures_absent(book),
        real_time_order(book),
        reads_current(book),
        watch_ordered(book),
        watch_complete(book),
        watch_told_to_relist(book),
    ]


class _Book:
    """A history with an index of its writes by key, and all observations of each key."""

    def __init__(self, history: History, lineage: Lineage) -> None:
        self.history = history
        self.lineage = lineage
        mine = [op for op in history.ops if op.part == "kv"]
        self.puts = [op for op in mine if op.kind == "put"]
        self.gets = [op for op in mine if op.kind == "get" and op.outcome == "ok"]
        self.by_key = {op.key: op for op in self.puts}
        self.acked = [op for op in self.puts if op.outcome == "ok"]
        self.listings = [listing for listing in history.listings if listing.reason != "shared"]
        self.final = next((listing for listing in reversed(self.listings) if listing.reason == "final"), None)

    def sightings(self) -> Iterator[tuple[str, str, str | None, int, int]]:
        """Return all observations of all keys: (where, key, value, mod revision, version)."""
        for op in self.gets:
            if op.value is not None:
                yield _named(op), op.key, op.value, op.mod_revision, op.version
        for event in self.history.events:
            yield f"watch event at revision {event.revision}", event.key, event.value, event.revision, event.version
        for listing in self.listings:
            for row in listing.rows:
                yield _called(listing), row.key, row.value, row.mod_revision, row.version


def started_empty(history: History) -> Finding:
    """Check an assumption of the load: the prefix was empty at the start, and no other client writes there."""
    starts = [listing for listing in history.listings if listing.reason == "start"]
    broken = [f"{row.key} was there before the run" for listing in starts for row in listing.rows]
    return judge("the prefix was empty at the start", len(starts), broken)


def nothing_lost(book: _Book) -> Finding:
    """Check that every acknowledged write is in the final read-back, with its value and its acknowledged revision, and
    also in every later listing during the run. Writes that were lost by a restore are only mentioned in the note."""
    broken: list[str] = []
    for listing in book.listings:
        rows = {row.key: row for row in listing.rows}
        for op in book.acked:
            if not book.lineage.holds(listing.revision, op.revision):
                continue
            row = rows.get(op.key)
            if row is None:
                # A listing during the run may be older than the write, but holds() has excluded that here.
                broken.append(f"{_named(op)} is not in the {_called(listing)}")
            elif (row.value, row.mod_revision) != (op.value, op.revision):
                broken.append(
                    f"{_named(op)} reads back as {row.value!r} at revision {row.mod_revision} in the {_called(listing)}"
                )
    if book.final is None:
        return judge("no acknowledged write lost", 0, broken, note="no final read-back")
    kept = sum(1 for op in book.acked if book.lineage.holds(book.final.revision, op.revision))
    given_up = len(book.acked) - kept
    note = f"{given_up} more were acknowledged after a recovery point" if given_up else ""
    early = [op for op in book.acked if op.revision > book.final.revision]
    broken += [f"{_named(op)} is newer than the {_called(book.final)}" for op in early]
    return judge("no acknowledged write lost", kept, broken, note=note)


def recovery_point(book: _Book) -> Finding:
    """Check that a snapshot contains everything that was acknowledged before the snapshot was requested."""
    checked = 0
    broken = []
    for restore in book.lineage.restores:
        for op in book.acked:
            if op.return_ns < restore.snapshot_began_ns:
                checked += 1
                if op.revision > restore.snapshot_revision:
                    broken.append(f"{_named(op)} came before the snapshot of revision {restore.snapshot_revision}")
    wanted = 1 if book.lineage.restores else 0
    return judge("the snapshot holds every write before it", checked, broken, at_least=wanted)


def applied_once(book: _Book) -> Finding:
    """Check that no write was applied twice, and that no value was observed that was never written. Retries carry the
    same request id, so a key that is written once stays at version 1. Between two restores it also stays at one
    revision."""
    checked = 0
    broken: list[str] = []
    lives: dict[tuple[str, int], int] = {}
    for where, key, value, mod_revision, version in book.sightings():
        checked += 1
        op = book.by_key.get(key)
        if op is None and book.final is None:
            continue  # if the run was killed, operations that were outstanding at that time are not recorded
        if op is None:
            broken.append(f"{where} shows {key}, which no client wrote")
            continue
        if value != op.value:
            broken.append(f"{where} shows {key} = {value!r}; {_named(op)} wrote {op.value!r}")
        if version != 1:
            broken.append(f"{where} shows {key} at version {version}: {_named(op)} was applied {version} times")
        life = (key, book.lineage.life(mod_revision))
        if lives.setdefault(life, mod_revision) != mod_revision:
            broken.append(f"{where} shows {key} at revision {mod_revision}, elsewhere it was at {lives[life]}")
        if (
            op.outcome == "ok"
            and mod_revision != op.revision
            and book.lineage.life(op.revision) <= book.lineage.life(mod_revision)
        ):
            broken.append(f"{where} shows {key} at revision {mod_revision}; {_named(op)} was told {op.revision}")
    return judge("every write applied at most once", checked, broken)


def failures_absent(book: _Book) -> Finding:
    """Check that a write that was certainly refused is never observed."""
    failed = {op.key: op for op in book.puts if op.outcome == "fail"}
    broken = [f"{where} shows {_named(failed[key])}" for where, key, *_ in book.sightings() if key in failed]
    return judge("a refused write has no effect", len(failed), broken, at_least=0)


def real_time_order(book: _Book) -> Finding:
    """Check revisions against real time: if operation a returned before b was called, the revision of a must not be
    higher than that of b. If b is a write, it must be lower."""
    placed = [*book.acked, *book.gets]
    seen = {row.key: row.mod_revision for row in book.final.rows} if book.final else {}
    calls = sorted(placed, key=lambda op: op.call_ns)
    returns = sorted(placed, key=lambda op: op.return_ns)
    # A write of unknown outcome that was applied after all must also fit. But its client received no answer, so it does
    # not restrict later operations.
    calls += [op for op in book.puts if op.outcome == "info" and op.key in seen]
    calls.sort(key=lambda op: op.call_ns)
    broken: list[str] = []
    newest: Op | None = None
    returned = 0
    for op in calls:
        while returned < len(returns) and returns[returned].return_ns < op.call_ns:
            candidate = returns[returned]
            if newest is None or candidate.revision > newest.revision:
                newest = candidate
            returned += 1
        if newest is None:
            continue
        revision = op.revision if op.outcome == "ok" else seen[op.key]
        if revision < newest.revision or (revision == newest.revision and op.kind == "put"):
            broken.append(f"{_named(op)} at revision {revision} began after {_named(newest)} had returned")
    return judge("revisions follow real time", len(calls), broken, at_least=2)


def reads_current(book: _Book) -> Finding:
    """Check that a read shows the state at the revision in its header: everything written until then, and nothing
    later."""
    broken: list[str] = []
    known = {op.key: op.revision for op in book.acked}
    for _, key, _, mod_revision, _ in book.sightings():
        known.setdefault(key, mod_revision)
    for op in book.gets:
        if op.value is not None:
            if not book.lineage.holds(op.revision, op.mod_revision):
                broken.append(f"{_named(op)} shows revision {op.mod_revision}, outside the state it claims")
        elif op.key in known and book.lineage.holds(op.revision, known[op.key]):
            broken.append(f"{_named(op)} shows nothing, though it was written at revision {known[op.key]}")
    return judge("reads show the state of their revision", len(book.gets), broken)


def watch_ordered(book: _Book) -> Finding:
    """Check that revisions only increase within a segment, that no event comes twice, and that no event is older than
    the listing of the segment."""
    broken: list[str] = []
    places = {listing.segment: listing.revision for listing in book.listings if listing.reason != "final"}
    last: dict[int, int] = {}
    for event in book.history.events:
        if event.segment not in places:
            broken.append(f"{_told(event)} belongs to no listing")
            continue
        before = last.get(event.segment, places[event.segment])
        # Every write here has its own revision, so a second event at the same revision is a duplicate.
        if event.revision == before:
            broken.append(f"{_told(event)} came twice")
        elif event.revision < before:
            broken.append(f"{_told(event)} came after revision {before}")
        last[event.segment] = max(before, event.revision)
    return judge("watch events in order, each once", len(book.history.events), broken)


def watch_complete(book: _Book) -> Finding:
    """Check that no event is missing. After its listing, a segment must show all changes up to its end. For the last
    segment, this is the final read-back. For earlier segments, it is the last received event, because the next listing
    contains the later changes."""
    events: defaultdict[int, list[Event]] = defaultdict(list)
    for event in book.history.events:
        events[event.segment].append(event)
    listings = [listing for listing in book.listings if listing.reason != "final"]
    written = {op.key: op.revision for op in book.acked}
    for row in book.final.rows if book.final else ():
        written[row.key] = row.mod_revision
    checked = 0
    broken: list[str] = []
    for number, listing in enumerate(listings):
        mine = events[listing.segment]
        shown = {(event.key, event.revision) for event in mine}
        last = mine[-1].revision if mine else listing.revision
        if number == len(listings) - 1 and book.final is not None:
            last = book.final.revision
        for key, revision in written.items():
            if listing.revision < revision <= last:
                checked += 1
                if (key, revision) not in shown:
                    broken.append(f"{key}, written at revision {revision}, never came on segment {listing.segment}")
    return judge("no watch event missing", checked, broken)


def watch_told_to_relist(book: _Book) -> Finding:
    """Check that a watcher of the lost cluster does not simply continue after a restore: it must be told to list again,
    and only then."""
    relists = [listing for listing in book.history.listings if listing.reason == "relist"]
    broken = []
    for restore in book.lineage.restores:
        crossed = [
            event
            for event in book.history.events
            if event.revision >= restore.revision
            and not any(r.segment == event.segment and r.revision >= restore.revision for r in relists)
        ]
        broken += [f"{_told(event)} crossed a restore without a new listing" for event in crossed]
        watched = any(listing.reason == "start" for listing in book.listings)
        if watched and not any(listing.revision >= restore.revision for listing in relists):
            broken.append(f"the watcher was not notified of the restore to revision {restore.revision}")
    compacted = any(op.kind == "compact" and op.outcome != "fail" for op in book.history.ops)
    for listing in relists:
        # A slow watcher may also have to list again because of a compaction. The rules of ``watches`` judge that.
        if not compacted and not any(listing.revision >= restore.revision for restore in book.lineage.restores):
            broken.append(f"told to list again at revision {listing.revision}, without a restore")
    return judge("watchers list again after a restore, only then", len(relists), broken, at_least=0)


def _named(op: Op) -> str:
    return f"{op.kind} #{op.id} of {op.process} ({op.key})"


def _called(listing: Listing) -> str:
    names = {"start": "first listing", "relist": "listing after a re-list"}
    return f"{names.get(listing.reason, 'final read-back')} at revision {listing.revision}"


def _told(event: Event) -> str:
    return f"the event of {event.key} at revision {event.revision}"
