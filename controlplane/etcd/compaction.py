"""Automatic compaction of old history.

Compaction is a log entry, so it happens on all replicas at the same point. The memory is freed in steps, some of them
with each later entry.

* :class:`AutoCompactor` is for this project's own replicas, and implements etcd's ``--auto-compaction-mode`` and
  ``--auto-compaction-retention``. It runs on every replica, but compacts only on the leader. Every replica records its
  revisions over time, so a new leader knows how old they are. A restarted replica copies those records from its peers.
* :class:`PeriodicCompactor` is for an external etcd, and does the same as kube-apiserver.

Source: etcd server/etcdserver/api/v3compactor.
"""

from __future__ import annotations

import logging
import struct
from collections import deque
from collections.abc import Callable
from itertools import islice
from typing import Final

from controlplane.base.clock import Clock
from controlplane.base.errors import Code, StatusError
from controlplane.base.processes.options import Retention
from controlplane.pb.etcd import rpc_pb2
from controlplane.raft.types import RaftHandle
from controlplane.store.kv import KVStore
from controlplane.store.snapshot import LAYOUT_KEY

log = logging.getLogger("quarterdeck.compactor")

#: The default that kube-apiserver uses for etcd. The mode ``revision`` also checks at this interval.
INTERVAL_S: Final = 300.0
#: The mode ``periodic`` compacts at least this often, regardless of the retention.
_PERIOD_S_MAX: Final = 3_600.0
#: Number of recorded revisions for each period.
_NOTES: Final = 10
#: Peers send at most this many of their oldest records, each as an age in seconds and a revision.
_SENT_MAX: Final = 1_000
_WIRE: Final = struct.Struct("<dq")
_CHANNEL: Final = "revision-ages"
_CALL_MS: Final = 1_000
#: An etcd with a retention of one hour keeps a revision for up to two.
_OVERDUE_S: Final = 2.5 * 3_600


class AutoCompactor:
    """Compacts the history of one replica's store. ``leads`` returns whether this replica may compact.

    Invariant: the cluster had the revision of a record at the record's time or earlier. The delay of a peer's answer
    only makes its records younger, so no history within the retention is compacted.
    """

    def __init__(
        self, kv: KVStore, clock: Clock, leads: Callable[[], bool], retention: Retention, raft: RaftHandle | None = None
    ) -> None:
        self._kv = kv
        self._clock = clock
        self._leads = leads
        self._retention = retention
        self._raft = raft
        #: (time, revision at that time), oldest first. The records cover slightly more than the retention.
        self._notes: deque[tuple[float, int]] = deque()
        if raft is not None:
            raft.serve(_CHANNEL, self._answer)

    async def run(self) -> None:
        """Run until cancelled. Returns at once if automatic compaction is disabled."""
        if self._retention.seconds is not None:
            await self._periodic(self._retention.seconds)
        elif self._retention.revisions is not None:
            await self._by_revision(self._retention.revisions)

    async def _periodic(self, retention_s: float) -> None:
        period_s = min(retention_s, _PERIOD_S_MAX)
        notes, due_s = self._notes, self._clock.monotonic()
        while True:
            now_s = self._clock.monotonic()
            notes.append((now_s, self._kv.revision))
            while len(notes) > 1 and notes[1][0] <= now_s - retention_s:
                notes.popleft()
            due = now_s >= due_s and notes[0][0] <= now_s - retention_s and self._leads()
            if due and await compact(self._kv, notes[0][1]):
                due_s = now_s + period_s
            await self._clock.sleep(period_s / _NOTES)
            if self._raft is not None and notes[0][0] > self._clock.monotonic() - retention_s:
                await self._copy_older_notes(self._raft)

    async def _copy_older_notes(self, raft: RaftHandle) -> None:
        status = raft.status()
        for peer in [one.name for one in status.members if one.name and one.id != status.member_id]:
            try:
                answer = await raft.call(peer, _CHANNEL, b"", timeout_ms=_CALL_MS)
            except StatusError:  # the member is down, or its release is too old
                continue
            now_s = self._clock.monotonic()
            theirs = [(now_s - age_s, revision) for age_s, revision in _WIRE.iter_unpack(answer)]
            self._notes.extendleft([note for note in reversed(theirs) if note[0] < self._notes[0][0]])

    async def _answer(self, _peer: str, _payload: bytes) -> bytes:
        now_s = self._clock.monotonic()
        return b"".join(_WIRE.pack(now_s - at_s, revision) for at_s, revision in islice(self._notes, _SENT_MAX))

    async def _by_revision(self, revisions: int) -> None:
        done = 0
        while True:
            await self._clock.sleep(INTERVAL_S)
            until = self._kv.revision - revisions
            if until > done and self._leads() and await compact(self._kv, until):
                done = until


class PeriodicCompactor:
    """Compacts at every interval to the revision of one interval ago. An interval continues between the terms of its
    replica, so frequent changes of the leader do not prevent compaction."""

    def __init__(self, kv: KVStore, clock: Clock, *, interval_s: float = INTERVAL_S) -> None:
        self._kv = kv
        self._clock = clock
        self._interval_s = interval_s
        #: The revision and the time at which the interval began.
        self._began: tuple[int, float] | None = None
        #: The revision and the time at which the history was last known to shrink.
        self._oldest = (0, 0.0)
        #: Whether etcd refuses the compaction, and has kept history for too long.
        self.is_overdue = False

    async def run(self) -> None:
        """Run until cancelled."""
        if self._began is None:
            self._began = self._oldest = self._kv.revision, self._clock.monotonic()
        while True:
            revision, began_s = self._began
            await self._clock.sleep(max(0.0, began_s + self._interval_s - self._clock.monotonic()))
            # Current versions of etcd let only root compact. Then etcd must compact by itself.
            has_shrunk = await compact(self._kv, revision) or not await self._retains(self._oldest[0])
            self._began = self._kv.revision, self._clock.monotonic()
            if has_shrunk:
                self._oldest = self._began
            self.is_overdue = self._clock.monotonic() - self._oldest[1] > _OVERDUE_S

    async def _retains(self, revision: int) -> bool:
        try:
            found = await self._kv.range(rpc_pb2.RangeRequest(key=LAYOUT_KEY, revision=revision))
        except StatusError:
            return False
        return found.header.revision > revision


async def compact(kv: KVStore, revision: int) -> bool:
    """Compact the store. Returns whether it is compacted. After a failure, the caller tries again later."""
    try:
        await kv.compact(rpc_pb2.CompactionRequest(revision=revision))
    except StatusError as error:
        if error.code is Code.OUT_OF_RANGE:  # the store is already compacted up to this revision
            return True
        log.warning("event=compaction-failed revision=%d reason=%s", revision, error.message)
        return False
    log.info("event=compacted revision=%d", revision)
    return True
