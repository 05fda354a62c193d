"""Archive the log of a running cluster continuously.

Writes that were acknowledged before the last interval survive the loss of every replica.

Every replica runs the archiver, and it works while the replica leads. Every three quarters of the interval it takes the
entries that were committed, applied and synced since the last segment, and publishes them as a new segment. The
archiver has no queue of its own: entries wait in Raft's log, whose memory is bounded by snapshots.

- A new leader lists only the end of the archive, and continues after the newest segment. If two leaders archive the
  same entries, Raft guarantees that the entries are equal, and a reader takes either segment.
- If the archive cannot be reached, the archiver tries again, with a growing delay of up to half a minute. The log may
  no longer reach back to the last archived entry, or may not contain it (in a cluster that was recovered without its
  majority). Then the archiver saves a snapshot and continues after it. It logs and counts the gap, and marks the end of
  the earlier log.
- Small segments are merged into packs after some minutes, from memory. Otherwise the archive would collect millions of
  files. Merges have their own thread, and a new segment never waits for one. ``repository`` explains why that is safe.
- An archiver failure never stops or delays the replica.

Each archived entry carries the revision and state hash of the store after that entry (:class:`RecordingStore`). A
replay of the log compares its own results with them.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import math
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Final

from controlplane.base.clock import Clock, run_until_first
from controlplane.base.errors import QuarterdeckError, StorageError
from controlplane.base.event_loop.cancellation import keep_cancellation
from controlplane.base.event_loop.cooperative import call_cooperatively
from controlplane.base.limits import MIB
from controlplane.base.timing.backoff import Backoff
from controlplane.base.timing.witnessed_time import is_future
from controlplane.pb.quarterdeck.internal.v1.archive_pb2 import ArchivedEntry, SegmentHeader
from controlplane.raft.types import LogTail, RaftLogReader
from controlplane.recovery import metrics
from controlplane.recovery.delay import AttemptDelay
from controlplane.recovery.names import ArchivedLog, SegmentName
from controlplane.recovery.recording import NOTES_MAX, AppliedEntryNote, RecordingStore
from controlplane.recovery.repository import PackedSegment, Repository
from controlplane.recovery.saver import LONG_S, Saver, Worker

__all__ = ["NOTES_MAX", "AppliedEntryNote", "Archiver", "RecordingStore"]

log = logging.getLogger("quarterdeck.archive")
#: Limits of one segment. A single entry may be bigger (BATCH_BYTES_MAX and one request).
_SEGMENT_BYTES: Final = 4 * MIB
_SEGMENT_ENTRIES: Final = 2_000
#: Merge segments when their sizes add up to this many bytes, or when the first one reaches this age.
_PACK_BYTES: Final = 8 * MIB
_PACK_S: Final = 300.0
#: The part of the interval between two segments. The rest of the interval is left for publishing.
_PERIOD: Final = 0.75
#: A segment waits until its oldest entry has this age, so that the Lease renewals of an idle cluster share one file.
_GATHER_S: Final = 0.25
#: A follower looks at this interval whether it has become the leader.
_FOLLOWER_S: Final = 0.1
#: A new leader first looks for the end of the archive among this many of its last entries.
_RECENT_ENTRIES: Final = 10_000
_RETRY_MIN_S: Final = 0.5
_RETRY_MAX_S: Final = 30.0


class Archiver:
    """Archives the log of one replica while that replica leads. Run :meth:`run` for as long as the replica runs.

    Args:
        note: returns the recorded result of an applied log entry.
        interval_s: maximum age of acknowledged writes that are not archived yet, while the archive can be reached.
        is_measured: whether the metric of the position describes this archive. A replica may have two.
        is_shared: whether the other replicas use the same archive. If not, this replica also archives as a follower.
        new_worker: creates the thread for merges, given its name.

    Attributes:
        revision: the newest revision that is known to be in the archive; 0: none is known.
        failure: why the last attempt has failed, or an empty string.
    """

    def __init__(
        self,
        reader: RaftLogReader,
        note: Callable[[int], AppliedEntryNote | None],
        repository: Repository,
        saver: Saver,
        worker: Worker,
        *,
        name: str,
        interval_s: float,
        clock: Clock,
        is_measured: bool = True,
        is_shared: bool = True,
        new_worker: Callable[[str], Worker] = Worker,
    ) -> None:
        self.revision = 0
        self.failure = ""
        self._is_measured = is_measured
        self._is_shared = is_shared
        self._reader = reader
        self._note = note
        self._repository = repository
        self._saver = saver
        self._worker = worker
        self._new_worker = new_worker
        self._name = name
        self._period_s = _PERIOD * interval_s
        self._clock = clock
        self._delay = AttemptDelay(clock)
        self._position: _Position | None = None
        #: Whether the log was found to continue at the position, and the archive to have a snapshot.
        self._has_taken_over = False
        self._backoff = Backoff(base_s=_RETRY_MIN_S, cap_s=_RETRY_MAX_S)
        #: The last entry from before this replica began to archive. None: it does not archive at present.
        self._inherited_index: int | None = None
        #: The archive has all writes that were acknowledged before this time. None: no such time is known.
        self._complete_ms: int | None = None
        #: Segments published since the last pack.
        self._loose: list[tuple[SegmentName, PackedSegment]] = []
        self._loose_since_s = 0.0
        self._to_merge: asyncio.Queue[list[tuple[SegmentName, PackedSegment]]] = asyncio.Queue(maxsize=1)

    def lag_s(self) -> float:
        """Return an upper bound for the age of the oldest write that is not archived, or 0 if there is no such write.

        The bound is infinite until the inherited entries are archived. This replica may have applied them long after
        their acknowledgement, for example at its start.
        """
        if self._inherited_index is None or (self._is_shared and not self._reader.leads):
            return math.inf
        now_ms = self._clock.wall_ms()
        position = self._position
        if self._has_taken_over and position is not None and position.index >= self._inherited_index:
            if (note := self._note(position.index + 1)) is not None:
                self._complete_ms = note.applied_at_ms
            elif position.index >= self._reader.durable_index:
                self._complete_ms = now_ms
        if self._complete_ms is None or is_future(self._complete_ms, now_ms):
            return math.inf
        return max(0.0, (now_ms - self._complete_ms) / 1000)

    async def run(self) -> None:
        """Archive until cancelled."""
        try:
            await run_until_first(self._run(), self._merge())
        finally:
            self._inherited_index = None

    async def retry_now(self) -> None:
        """If the last attempt failed, retry without a delay and wait for the result."""
        if self.failure:
            await self._delay.skip()

    async def _run(self) -> None:
        if self._is_shared and not self._reader.leads:
            await self._connect()
        while True:
            if 0 < (lag_s := self.lag_s()) < min(_GATHER_S, self._period_s):
                await self._clock.sleep(min(_GATHER_S, self._period_s) - lag_s)
            began_s = self._clock.monotonic()
            if self._is_shared and not self._reader.leads:
                # Another replica may lead now and continue the archive. Read the position from the archive again later.
                self._has_taken_over = False
                self._inherited_index = None
                self._loose.clear()
                self.failure = ""
                await self._delay.sleep(min(_FOLLOWER_S, self._period_s))
                continue
            if self._inherited_index is None:
                self._inherited_index = self._reader.durable_index
                self._complete_ms = None
            try:
                with keep_cancellation():
                    if not self._has_taken_over:
                        await self._take_over()
                        self._has_taken_over = True
                    more = await self._step()
                    self._merge_when_due()
            except Exception as error:  # catches defects too: an archive failure must not stop the replica
                metrics.ARCHIVE_FAILURES.inc()
                self.failure, retry_s = str(error), self._backoff.next_s()
                log.error(
                    "event=archive-failed url=%s retry_s=%.1f lag_s=%.1f error=%r",
                    self._repository.url, retry_s, self.lag_s(), str(error),
                    exc_info=None if isinstance(error, QuarterdeckError) else error,
                )  # fmt: skip
                await self._delay.sleep(retry_s)
                continue
            self._backoff.reset()
            self.failure = ""
            await self._delay.sleep(0.0 if more else max(0.0, self._period_s - (self._clock.monotonic() - began_s)))

    async def _connect(self) -> None:
        """Make a first request before this replica leads, because a bucket's client takes long to start."""
        try:
            with keep_cancellation():
                await self._worker.run(self._repository.snapshots)
        except QuarterdeckError as error:
            log.warning("event=archive_unreachable url=%s error=%r", self._repository.url, str(error))

    async def _take_over(self) -> None:
        """Find the position. After a change of leader, the waiting entries are archived after only one request."""
        self._loose.clear()
        first = max(0, self._reader.durable_index - _RECENT_ENTRIES)
        tip = ArchivedLog(await self._worker.run(lambda: self._repository.segments_from(first))).tip()
        if tip is not None and self._tail(position := _Position(tip.last, tip.last_term)) is not None:
            log.info("event=archive-goes-on url=%s behind_index=%d", self._repository.url, position.index)
            self._position = position
            self.revision = tip.revision
            await self._step()
            if snapshots := await self._worker.run(self._repository.snapshots):
                self.revision = max(self.revision, snapshots[0].revision)
                return
        self._position = await self._find_position()
        self._loose.clear()

    async def _step(self) -> bool:
        """Archive one segment. Return whether more entries are waiting."""
        position = self._position
        assert position is not None
        tail = await call_cooperatively(_SEGMENT_BYTES, self._tail, position)  # on etcd, this encodes the entries
        if tail is None:
            self._note_gap(position.index)
            position = self._position = await self._begin_anew()
            self._loose.clear()
            tail = self._tail(position)
        if tail is None or not tail.entries:
            return False
        last_index, last_term, _ = tail.entries[-1]
        # Entries that arrive during the upload wait for the next period. Publishing them at once would create too many
        # small files.
        more = last_index < self._reader.durable_index
        published = await self._publish(position, tail)
        if not self._loose:
            self._loose_since_s = self._clock.monotonic()
        self._loose.append(published)
        self._position = _Position(last_index, last_term)
        self.revision = published[0].revision or self.revision
        if self._is_measured:
            metrics.ARCHIVED_INDEX.set(last_index)
        return more

    def _tail(self, position: _Position) -> LogTail | None:
        """Return the next entries to archive, or None if the log does not continue from this position."""
        tail = self._reader.tail(position.index, entries_max=_SEGMENT_ENTRIES, bytes_max=_SEGMENT_BYTES)
        return tail if tail is not None and tail.previous_term == position.term else None

    async def _find_position(self) -> _Position:
        """Find the entry after which archiving continues.

        This is the end of the newest segment, if the log continues there. Otherwise it is the oldest later snapshot
        from which the log continues, which keeps the gap as small as possible. If there is no such snapshot, a new
        one is saved.
        """
        segments, snapshots = await self._worker.run(
            lambda: (self._repository.segments(), self._repository.snapshots())
        )
        if not snapshots:
            return await self._begin_anew()
        tip = ArchivedLog(segments).tip()
        behind = (tip.last_term, tip.last) if tip is not None else (0, 0)
        positions = [_Position(tip.last, tip.last_term)] if tip is not None else []
        positions += [_Position(s.index, s.term) for s in sorted(snapshots) if (s.term, s.index) > behind]
        found = next((position for position in positions if self._tail(position) is not None), None)
        if tip is not None and found is not positions[0]:
            await self._mark_end(tip)
        if found is None:
            self._note_gap(positions[0].index)
            return await self._begin_anew()
        log.info("event=archive-goes-on url=%s behind_index=%d", self._repository.url, found.index)
        self.revision = max(snapshots[0].revision, tip.revision if tip is not None else 0)
        if tip is not None and found is not positions[0]:
            self._note_gap(tip.last)
        return found

    async def _mark_end(self, tip: SegmentName) -> None:
        """Only an audit needs the mark, so its failure must not keep new writes out of the archive."""
        try:
            await self._worker.run(partial(self._repository.mark_end, tip))
        except StorageError as error:
            log.warning("event=archive_end_not_marked url=%s error=%r", self._repository.url, str(error))

    def _note_gap(self, index: int) -> None:
        log.error("event=archive-gap url=%s behind_index=%d", self._repository.url, index)
        metrics.ARCHIVE_GAPS.inc()

    async def _begin_anew(self) -> _Position:
        name, manifest = await self._saver.save()
        log.info(
            "event=archive-begins url=%s behind_index=%d revision=%d bytes=%d",
            self._repository.url, name.index, name.revision, manifest.file_bytes,
        )  # fmt: skip
        self.revision = name.revision
        return _Position(name.index, name.term)

    async def _publish(self, position: _Position, tail: LogTail) -> tuple[SegmentName, PackedSegment]:
        notes = [self._note(index) for index, _, _ in tail.entries]
        closed_at_ms = self._clock.wall_ms()

        def publish() -> tuple[SegmentName, PackedSegment]:
            entries = [_entry(*entry, note) for entry, note in zip(tail.entries, notes, strict=True)]
            header = SegmentHeader(
                cluster_id=self._repository.cluster_id,
                previous_term=position.term,
                revision=next((note.revision for note in reversed(notes) if note is not None), 0),
                closed_at_ms=closed_at_ms,
                archived_by=self._name,
            )
            return self._repository.save_segment(header, entries)

        published = await self._worker.run(publish)
        metrics.ARCHIVED_ENTRIES.inc(len(tail.entries))
        metrics.ARCHIVED_BYTES.inc(sum(len(batch or b"") for _, _, batch in tail.entries))
        return published

    def _merge_when_due(self) -> None:
        loose = self._loose
        full = sum(len(part.data) for _, part in loose) >= _PACK_BYTES
        if loose and (full or self._clock.monotonic() - self._loose_since_s >= _PACK_S):
            # Drop the segments even if they are not merged: a slow or failing archive must not fill the memory.
            self._loose = []
            if self._to_merge.full():
                log.warning("event=archive_merge_skipped url=%s segments=%d", self._repository.url, len(loose))
            elif len(loose) > 1:
                self._to_merge.put_nowait(loose)

    async def _merge(self) -> None:
        """Merge segments until cancelled. After a failure, they stay in the archive until they expire."""
        with contextlib.closing(self._new_worker("archive-merge")) as worker:
            while True:
                loose = await self._to_merge.get()
                try:
                    with keep_cancellation():
                        await worker.run(partial(self._repository.save_pack, loose), patience_s=LONG_S)
                except Exception as error:  # catches defects too: an archive failure must not stop the replica
                    log.warning(
                        "event=archive_merge_failed url=%s error=%r", self._repository.url, str(error),
                        exc_info=not isinstance(error, QuarterdeckError),
                    )  # fmt: skip


@dataclass(frozen=True, slots=True)
class _Position:
    """The last archived log entry. The next segment begins after it."""

    index: int
    term: int


def _entry(index: int, term: int, batch: bytes | None, note: AppliedEntryNote | None) -> ArchivedEntry:
    entry = ArchivedEntry(index=index, term=term, batch=batch)
    if note is not None:
        entry.applied_at_ms, entry.revision, entry.state_hash = note.applied_at_ms, note.revision, note.state_hash
    return entry
