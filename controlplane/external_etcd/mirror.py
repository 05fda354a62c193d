"""A copy of the cluster's keys in memory, with their recent history. One stream of etcd's watch service feeds it.

Invariant: at each of its revisions, the mirror has exactly the keys that etcd had at that revision. A large revision
is applied in slices, and readers use the revision before it meanwhile.

If etcd's user may read everything between our two prefixes, the stream has one watch. Otherwise it has one for each
prefix, and a revision is applied when both watches have passed it. A watch does not learn of revisions that change none
of its keys. So if a reader waits for such a revision, the mirror requests etcd's progress. Old versions of etcd answer
this wrongly, and there the mirror writes a key in each watched range instead.
"""

from __future__ import annotations

import asyncio
import heapq
import itertools
import logging
from bisect import bisect_left
from collections import defaultdict
from collections.abc import Sequence
from contextlib import closing, suppress
from typing import Final, NamedTuple

from controlplane.api.stored.objects import put_op
from controlplane.base.clock import Clock, run_until_first
from controlplane.base.errors import Code, StatusError
from controlplane.base.event_loop.cooperative import CooperativeLoop
from controlplane.base.limits import MIB
from controlplane.external_etcd import metrics
from controlplane.external_etcd.connection import EtcdConnection, EtcdStream
from controlplane.external_etcd.keys import OWN_RANGES, RECORD_KEY, TICK_KEYS, is_mirrored, own_pages
from controlplane.external_etcd.kv import RemoteKV
from controlplane.external_etcd.watch import PROGRESS_REQUEST
from controlplane.pb.etcd import rpc_pb2 as e
from controlplane.pb.etcd.kv_pb2 import KeyValue
from controlplane.store.keyspace import LARGE_EVENTS, Keyspace, Version
from controlplane.store.watch import Watchers
from controlplane.store.wire import frame_kv

_log = logging.getLogger("quarterdeck.store")

#: The limits of the history. Older revisions are read from etcd.
_HISTORY_MS: Final = 300_000
_HISTORY_BYTES: Final = 64 * MIB
#: After a longer run of revisions without our keys, the mirror is loaded again, because each revision needs memory.
_GAP_REVISIONS_MAX: Final = 1_000_000
#: How long a reader waits for a revision.
_WAIT_S: Final = 1.0
#: A single watch usually gets a revision by itself within this time.
_EVENT_S: Final = 0.005
_RETRY_S: Final = 0.1
_UPKEEP_S: Final = 0.25
_SWEEP_EVENTS: Final = 256


class _Mark(NamedTuple):
    """The time at which the mirror reached a revision, and the size of all history until then."""

    revision: int
    wall_ms: int
    superseded_bytes: int


class Mirror:
    """Keep :meth:`run` running. ``keyspace`` and ``watches`` may only be read, and a new load replaces them.

    Attributes:
        revision: the newest applied revision, or 0 before the first load.
        last_change: the newest version or tombstone.
        failure: why the mirror does not follow etcd now.
    """

    def __init__(self, connection: EtcdConnection, remote: RemoteKV, clock: Clock) -> None:
        self.keyspace = Keyspace()
        self.watches = Watchers(self.keyspace)
        self.revision = 0
        self.last_change: KeyValue | None = None
        self.failure: StatusError | None = None
        self.loaded = asyncio.Event()
        self._connection = connection
        self._remote = remote
        self._clock = clock
        self._needs_load = True
        self._marks: list[_Mark] = []
        #: A heap of the readers that wait: the revision, a serial number, the deadline and the result.
        self._waiting: list[tuple[int, int, float, asyncio.Future[bool]]] = []
        self._serials = itertools.count()
        self._wanted = 0
        self._is_behind = asyncio.Event()

    async def reach(self, revision: int) -> bool:
        """Wait until the mirror has a revision that etcd has. Return False if that takes more than a second."""
        if self.revision >= revision:
            return True
        result: asyncio.Future[bool] = asyncio.get_running_loop().create_future()
        heapq.heappush(self._waiting, (revision, next(self._serials), self._clock.monotonic() + _WAIT_S, result))
        self._want(revision)
        return await result

    def applied_at_ms(self, revision: int) -> int:
        """Return the time at which a retained revision arrived."""
        return self._marks[bisect_left(self._marks, (revision,))].wall_ms

    def compact(self, revision: int) -> None:
        self.keyspace.compact(max(self.keyspace.compact_revision, min(revision, self.revision)))

    async def run(self) -> None:
        try:
            await run_until_first(self._follow(), self._upkeep())
        finally:
            self._give_up(float("inf"))

    # -- following etcd

    async def _follow(self) -> None:
        while True:
            try:
                ranges = await self._ranges()
                if self._needs_load or self.keyspace.changed:  # the stream may have ended within a large revision
                    await self._load()
                with closing(await self._connection.watch()) as stream:
                    await run_until_first(
                        self._receive(stream, ranges),
                        self._ask_for_progress(stream, len(ranges)),
                        self._until_member_changes(stream),
                    )
            except StatusError as error:
                if self.failure is None:
                    _log.warning("event=waiting_for_etcd revision=%d reason=%r", self.revision, error.message)
                self.failure = error
                await self._clock.sleep(_RETRY_S)
            metrics.WATCH_RESUMES.inc()

    async def _ranges(self) -> Sequence[tuple[bytes, bytes]]:
        (low, gap), (gap_end, high) = OWN_RANGES
        try:
            others = await self._remote.range(e.RangeRequest(key=gap, range_end=gap_end, count_only=True))
        except StatusError as error:
            if error.code is not Code.PERMISSION_DENIED:
                raise
            return OWN_RANGES
        return OWN_RANGES if others.count else [(low, high)]

    async def _load(self) -> None:
        keyspace, revision, newest = Keyspace(), 0, KeyValue()
        async for page in own_pages(self._remote):
            revision = revision or page.header.revision
            for kv in page.kvs:
                if is_mirrored(kv.key):
                    keyspace.load_key(kv.key, _version_of(kv, 0))
                    newest = kv if kv.mod_revision > newest.mod_revision else newest
        keyspace.move_to(revision)
        # The open watches have a gap. They all find that their revision is compacted.
        gone = Keyspace()
        gone.move_to(1 << 62)
        self.watches.restored(gone)
        self.keyspace, self.watches, self._marks = keyspace, Watchers(keyspace), []
        self.last_change, self._needs_load = newest, False
        self._arrive_at(revision)
        self.loaded.set()
        _log.info("event=mirror_loaded revision=%d keys=%d bytes=%d", revision, keyspace.key_count, keyspace.size_bytes)

    async def _receive(self, stream: EtcdStream, ranges: Sequence[tuple[bytes, bytes]]) -> None:
        """Apply the stream's events. Return if the mirror must be loaded again."""
        #: The revision up to which each watch is complete.
        complete = dict.fromkeys(range(1, len(ranges) + 1), self.revision)
        changes: defaultdict[int, list[KeyValue]] = defaultdict(list)
        for number, (low, high) in enumerate(ranges, start=1):
            # The watch starts one revision early: etcd may omit deletions at the compacted revision (etcd issue 18089).
            create = e.WatchCreateRequest(key=low, range_end=high, start_revision=self.revision, watch_id=number)
            stream.send(e.WatchRequest(create_request=create))
        uncreated = len(ranges)
        while not self._needs_load:
            for response in await stream.read():
                if response.compact_revision:
                    self._needs_load = True
                    return
                if response.canceled:
                    raise StatusError(Code.UNAVAILABLE, f"etcd has cancelled the watch: {response.cancel_reason}")
                if response.created:
                    if self.failure is not None:
                        _log.info("event=following_etcd endpoint=%s", stream.endpoint)
                    self.failure, uncreated = None, uncreated - 1
                elif response.events or not uncreated:  # etcd holds back the events of a new watch, but not progress
                    await _collect(response, complete, changes, CooperativeLoop(self._clock))
            await self._apply(changes, min(complete.values()))
            if changes:
                self._want(max(changes))

    async def _apply(self, changes: dict[int, list[KeyValue]], until: int) -> None:
        self._needs_load |= until - self.revision > _GAP_REVISIONS_MAX
        if until <= self.revision or self._needs_load:
            return
        keyspace = self.keyspace
        turns = CooperativeLoop(self._clock)
        for revision in sorted(one for one in changes if one <= until):
            kvs = changes.pop(revision)
            keyspace.skip_to(revision - 1)
            if is_large := len(kvs) > LARGE_EVENTS:
                self._arrive_at(revision - 1)
            changes_record = False
            for sub, kv in enumerate(kvs):
                if is_large:
                    await turns.give()
                keyspace.load_event(kv.key, _version_of(kv, sub))
                changes_record |= kv.key == RECORD_KEY
            self.watches.notice(revision, keyspace.commit())
            self.last_change = kvs[-1]
            if changes_record:
                self._connection.disconnect()  # the new connections check the record
        keyspace.skip_to(until)
        self._arrive_at(until)

    def _arrive_at(self, revision: int) -> None:
        self.revision = revision
        self._marks.append(_Mark(revision, self._clock.wall_ms(), self.keyspace.superseded_bytes))
        while self._waiting and self._waiting[0][0] <= revision:
            if not (result := heapq.heappop(self._waiting)[-1]).done():
                result.set_result(True)
        self.watches.flush()

    def _want(self, revision: int) -> None:
        self._wanted = max(self._wanted, revision)
        self._is_behind.set()

    async def _ask_for_progress(self, stream: EtcdStream, watches: int) -> None:
        is_sound: bool | None = None
        while True:
            while self.revision >= (goal := self._wanted):
                self._is_behind.clear()
                await self._is_behind.wait()
            if watches == 1:
                await self._clock.sleep(_EVENT_S)
            if is_sound is None:
                is_sound = await self._remote.progress_is_sound(stream.endpoint)
            if self.revision >= goal:
                continue
            if is_sound:
                stream.send(PROGRESS_REQUEST)
            elif not await self._tick(watches) and not await self.reach(goal):
                self._needs_load = True
                return
            with suppress(TimeoutError):  # etcd ignores the request while a watch catches up
                async with asyncio.timeout(_RETRY_S):
                    await self.reach(goal)

    async def _tick(self, watches: int) -> bool:
        """Cause an event for each watch. Return False if etcd is too full for that."""
        try:
            await self._remote.txn(e.TxnRequest(success=[put_op(key, b"") for key in TICK_KEYS[:watches]]))
        except StatusError as error:
            _log.debug("event=tick_failed reason=%r", error.message)
            return error.code is not Code.RESOURCE_EXHAUSTED
        return True

    async def _until_member_changes(self, stream: EtcdStream) -> None:
        """Return when the calls go to another member. The stream's member may hang."""
        while stream.endpoint == self._connection.current:
            await self._clock.sleep(_UPKEEP_S)

    # -- upkeep

    async def _upkeep(self) -> None:
        while True:
            await self._clock.sleep(_UPKEEP_S)
            self._give_up(self._clock.monotonic())
            self._limit_history()
            while self.keyspace.sweepable:
                self.keyspace.sweep(_SWEEP_EVENTS)
                await asyncio.sleep(0)
            metrics.MIRROR_BYTES.set(self.keyspace.size_bytes)
            metrics.REVISION.set(self._connection.revision)

    def _give_up(self, now_s: float) -> None:
        for _, _, deadline_s, result in self._waiting:
            if deadline_s <= now_s and not result.done():
                result.set_result(False)
                metrics.MIRROR_MISSES.inc()
        self._waiting = sorted(one for one in self._waiting if not one[-1].done())

    def _limit_history(self) -> None:
        oldest_ms, oldest_bytes = self._clock.wall_ms() - _HISTORY_MS, self.keyspace.superseded_bytes - _HISTORY_BYTES
        expired = bisect_left(
            self._marks, True, key=lambda mark: mark.wall_ms >= oldest_ms and mark.superseded_bytes >= oldest_bytes
        )
        if expired:
            self.compact(self._marks[expired - 1].revision)
            del self._marks[:expired]


async def _collect(
    response: e.WatchResponse,
    complete: dict[int, int],
    changes: defaultdict[int, list[KeyValue]],
    turns: CooperativeLoop,
) -> None:
    """Add a response's new events to ``changes``, and note its progress. etcd never splits a revision of one watch."""
    events = response.events
    number = response.watch_id
    for event in events:
        if len(events) > LARGE_EVENTS:
            await turns.give()
        kv = event.kv
        if kv.mod_revision > complete[number] and is_mirrored(kv.key):
            changes[kv.mod_revision].append(kv)
    for one in [number] if number in complete else complete:  # the answer to a progress request is for all watches
        complete[one] = max(complete[one], events[-1].kv.mod_revision if events else response.header.revision)


def _version_of(kv: KeyValue, sub: int) -> Version:
    return Version(kv.mod_revision, kv.create_revision, kv.version, kv.lease, frame_kv(kv.SerializeToString()), sub)
