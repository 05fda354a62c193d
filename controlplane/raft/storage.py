"""A replica's durable state: the newest valid snapshot, and the log after it in the form that the engine uses.

:class:`RaftJournal` replaces pysyncobj's own log, and restores one rule of Raft: the log is truncated only on a
conflict. For every AppendEntries message, matching or not, the library deletes all entries after ``prevLogIdx``, and
then adds the message's entries. Between the two steps, entries that this replica has acknowledged would be missing. If
the message repeats only a prefix, they would be lost. This class works differently (Ongaro's dissertation, figure 3.1,
AppendEntries step 3):

- :meth:`RaftJournal.deleteEntriesFrom` hides the tail of the log and deletes nothing.
- If an added entry has the same index and term as a hidden one, the hidden entry is restored without a write.
- If an added entry has a different term, the rest of the hidden tail is dropped permanently. This is the conflict, and
  the only case in which a truncation is recorded.
- :meth:`RaftJournal.handler_ended` restores the rest of the hidden tail.

The tail must stay hidden until the message is handled. The engine commits up to the last index that it sees, and would
otherwise commit an unverified tail. For the same reason, the engine lowers its commit index to the end of the shortened
log. The journal keeps the highest commit index ever set, so that the engine can restore it.

Positions (``item``, ``entryFrom``, ``entryTo``) are list positions, and indexes are Raft's. The engine sends the
entries after position 0, never the entry at position 0. After a snapshot at index N was installed, position 0 holds a
placeholder for N.
"""

from __future__ import annotations

import logging
from collections.abc import Sequence
from dataclasses import dataclass
from typing import overload

from controlplane.base.clock import Clock
from controlplane.base.errors import ConfigError, CorruptStateError
from controlplane.raft.disk import Disk, read_all
from controlplane.raft.log import SEGMENT_BYTES, Entry, Flush, HardState, LogOwner, Recovered, RecoveryReport, Wal
from controlplane.raft.metrics import LOG_BYTES, WAL_TRUNCATED_ENTRIES
from controlplane.raft.reserve import LogReserve
from controlplane.raft.snapshots import SNAPSHOT_DIR, SnapshotInfo, SnapshotRef, SnapshotStore

_journal_log = logging.getLogger("quarterdeck.journal")

#: The engine's commit index when only the first entry is committed.
_FIRST_COMMIT_INDEX = 1
#: The commit index is saved with the next entry. It gets a separate sync only after this many seconds without an entry.
#: An idle cluster renews Leases every 10 s, so it needs no such sync.
_COMMIT_HINT_S = 12
#: The engine's no-op command.
_NO_OP = b"\x01"


@dataclass(frozen=True, slots=True)
class LogBase:
    """The last entry of a snapshot, after which the log begins."""

    index: int
    term: int

    def placeholder(self) -> Entry:
        """An entry for position 0 that stands for the entry at ``index``. Only its index and term are ever read."""
        return _NO_OP, self.index, self.term


class RaftJournal:
    """The engine's journal on top of a :class:`Wal`, with the methods that pysyncobj calls.

    Args:
        wal: the open log.
        recovered: the content of the log when it was opened. None for a log that was just created empty.
        base: the end of the snapshot from which the state machine was restored, if there is one.

    Raises:
        CorruptStateError: entries between snapshot and log are missing, the two contradict each other, or the log ends
            before an entry that was committed.
    """

    def __init__(self, wal: Wal, recovered: Recovered | None = None, base: LogBase | None = None) -> None:
        self._wal = wal
        #: The entries that the engine sees. Only this class changes the list, and only in place: the engine replaces it
        #: with its own list object, which it reads without a method call.
        self.entries: list[Entry] = list(recovered.entries) if recovered else []
        #: Index of the last visible entry, or 0 if there is none.
        self.last_index = self.entries[-1][1] if self.entries else 0
        #: The hidden tail, last entry first, so that the next entry to restore can be popped.
        self._hidden: list[Entry] = []
        self._commit_index = wal.hard_state.commit_index
        self._idle_s = 0
        first = recovered.first_index if recovered else 1
        if base is not None:
            self._begin_at(base, first)
        elif first != 1:
            raise CorruptStateError(
                f"the log begins at entry {first}, and no usable snapshot contains the earlier entries. Replace this "
                "member"
            )
        self._commit_index = max(_FIRST_COMMIT_INDEX, self._commit_index)
        if self._commit_index > max(_FIRST_COMMIT_INDEX, self.last_index):
            # The commit index is written with or after the entries that it covers, so no crash can leave it without
            # them.
            raise CorruptStateError(
                f"the log ends at entry {self.last_index}, but entry {self._commit_index} was committed: this data "
                "directory has lost acknowledged entries and cannot be used. Replace this member"
            )
        self._bytes = 0
        self._account(_bytes_of(self.entries))

    def _begin_at(self, base: LogBase, first: int) -> None:
        """Make the log continue from the snapshot. The log keeps entries that the snapshot also covers, for followers
        that are behind."""
        end = first + len(self.entries)
        if first > base.index + 1:
            raise CorruptStateError(
                f"the log begins at entry {first}, and the newest usable snapshot ends at {base.index}: the entries "
                "between them are missing. Replace this member"
            )
        if first == base.index + 1:
            self.entries.insert(0, base.placeholder())
            self.last_index = self.entries[-1][1]
        elif end <= base.index:
            # This replica stopped before its log reached the snapshot: the leader sent it, or the disk was slow.
            self._restart_at(base)
        elif self.entries[base.index - first][2] != base.term:
            if self._commit_index >= base.index:
                raise CorruptStateError(
                    f"committed entry {base.index} has term {self.entries[base.index - first][2]} in the log and "
                    f"{base.term} in the snapshot. Replace this member"
                )
            # As above, the leader sent the snapshot. This replica's own entry was never committed, because a snapshot
            # holds only committed entries.
            self._restart_at(base)
        self._commit_index = max(self._commit_index, base.index)

    def _restart_at(self, base: LogBase) -> None:
        self.entries[:] = [base.placeholder()]
        self.last_index = base.index
        self._wal.restart_after(base.index, base.term)

    # -- pysyncobj's interface, with its names ----------------------------------------------------------------------

    def add(self, command: bytes, idx: int, term: int) -> None:
        """Append an entry, or restore it from the hidden tail if the same entry was there.

        Raises:
            CorruptStateError: the engine breaks Raft's rules: the entry leaves a gap, or would replace a committed
                entry.
        """
        if self._hidden and self._take_back(idx, term):
            return
        if self.entries and idx != self.last_index + 1:
            raise CorruptStateError(f"the engine added entry {idx} after entry {self.last_index}")
        self._wal.append_entry(command, idx, term)
        self.entries.append((command, idx, term))
        self.last_index = idx
        self._account(len(command))

    def _take_back(self, idx: int, term: int) -> bool:
        """Restore this entry from the hidden tail. Returns False if the tail has another entry at this index. That is a
        conflict, and the tail is dropped."""
        _, hidden_index, hidden_term = self._hidden[-1]
        if idx != hidden_index:
            raise CorruptStateError(f"the engine added entry {idx} where entry {hidden_index} was")
        if term == hidden_term:
            self.entries.append(self._hidden.pop())
            self.last_index = idx
            return True
        if idx <= self._commit_index:
            raise CorruptStateError(
                f"committed entry {idx} of term {hidden_term} would be replaced by one of term {term}"
            )
        _journal_log.info(
            "conflicting end of the log removed from=%d entries=%d new_term=%d", idx, len(self._hidden), term
        )
        WAL_TRUNCATED_ENTRIES.inc(len(self._hidden))
        self._wal.truncate_from(idx)
        self._account(-_bytes_of(self._hidden))
        self._hidden.clear()
        return False

    def clear(self) -> None:
        """Refuse to clear the log. The library does so only to load a dump of its own, which never happens here: see
        :meth:`install`."""
        raise CorruptStateError("the engine wants to clear the log")

    def deleteEntriesFrom(self, entryFrom: int) -> None:  # noqa: N802, N803 - the engine's names
        """Hide the entries from this position on, until :meth:`handler_ended`."""
        self._hidden.extend(reversed(self.entries[entryFrom:]))
        del self.entries[entryFrom:]
        self.last_index = self.entries[-1][1] if self.entries else 0

    def deleteEntriesTo(self, entryTo: int) -> None:  # noqa: N802, N803
        """Drop the entries before this position from memory. They are in a durable snapshot.

        On disk, :meth:`Wal.compact_to` drops whole segments, so a crash cannot leave a partial one.
        """
        self._account(-_bytes_of(self.entries[:entryTo]))
        del self.entries[:entryTo]

    @overload
    def __getitem__(self, item: int) -> Entry: ...
    @overload
    def __getitem__(self, item: slice) -> list[Entry]: ...
    def __getitem__(self, item: int | slice) -> Entry | list[Entry]:
        return self.entries[item]

    def __len__(self) -> int:
        return len(self.entries)

    def setRaftCommitIndex(self, raftCommitIndex: int) -> None:  # noqa: N802, N803
        """Keep the highest commit index. The engine sets a lower one only when it sees a shortened log."""
        self._commit_index = max(self._commit_index, raftCommitIndex)

    def getRaftCommitIndex(self) -> int:  # noqa: N802
        return self._commit_index

    def setCurrentTerm(self, term: int, votedForNodeId: str | None) -> None:  # noqa: N802, N803
        """Record term and vote.

        Raises:
            CorruptStateError: the term is lower than before, or there is a second vote in one term.
        """
        known = self._wal.hard_state
        if (term, votedForNodeId) == (known.term, known.voted_for):
            return
        if term == known.term and known.voted_for is not None:
            raise CorruptStateError(f"second vote in term {term}: {known.voted_for}, then {votedForNodeId}")
        self._wal.record_hard_state(HardState(term, votedForNodeId, self._commit_index))

    def getCurrentTerm(self) -> int:  # noqa: N802
        return self._wal.hard_state.term

    def getVotedForNodeId(self) -> str | None:  # noqa: N802
        return self._wal.hard_state.voted_for

    def onOneSecondTimer(self) -> None:  # noqa: N802
        self._idle_s += 1

    def _destroy(self) -> None:
        """Leave the log open. The replica closes it, after the last flush."""

    # -- interface for the engine and the replica -------------------------------------------------------------------

    def handler_ended(self) -> None:
        """Restore the rest of the hidden tail. Call this after every message handler of the engine."""
        if self._hidden:
            if self._hidden[-1][1] != self.last_index + 1:
                raise CorruptStateError(
                    f"there is a gap between entry {self.last_index} and the hidden entry {self._hidden[-1][1]}"
                )
            self.entries.extend(reversed(self._hidden))
            self.last_index = self.entries[-1][1]
            self._hidden.clear()

    def install(self, index: int, term: int) -> None:
        """Replace the log with a snapshot from the leader, which must be durable already. The log continues after
        ``index``.

        If the log holds the snapshot's last entry, the entries after it are kept, because they may be acknowledged.

        Raises:
            CorruptStateError: the snapshot is older than the entries that are committed here.
        """
        if index < self._commit_index:
            raise CorruptStateError(
                f"a snapshot that ends at {index} would replace a log committed up to {self._commit_index}"
            )
        if self.term_at(index) == term:
            self.deleteEntriesTo(index - self.first_index)
        else:
            self._restart_at(LogBase(index, term))
            self._bytes = 0
            self._account(_bytes_of(self.entries))
        self._commit_index = index

    def take_dirty(self, *, is_last: bool = False) -> Flush | None:
        """Return the data that must be durable before any message or answer of this step is sent, or None if there is
        none. The commit index is included before a stop (``is_last``) and on an idle replica, so that after a restart
        the replica applies entries up to there at once.

        Pass the result to :meth:`Wal.save`, or to :meth:`Wal.write_and_sync` outside the event loop.
        """
        if self._hidden:
            raise CorruptStateError("handler_ended() was not called: part of the log is still hidden")
        known = self._wal.hard_state
        if is_last or self._wal.pending or self._idle_s >= _COMMIT_HINT_S:
            self._idle_s = 0
            if known.commit_index < self._commit_index:
                self._wal.record_hard_state(HardState(known.term, known.voted_for, self._commit_index))
        return self._wal.take_dirty()

    @property
    def wal(self) -> Wal:
        return self._wal

    @property
    def first_index(self) -> int:
        """Index of the entry at position 0, or 1 in an empty log. The engine can send the entries after it."""
        return self.entries[0][1] if self.entries else 1

    @property
    def commit_index(self) -> int:
        """The highest commit index ever set. On disk, it is only a hint."""
        return self._commit_index

    @property
    def bytes_in_log(self) -> int:
        """Size of the commands held in memory, including hidden ones."""
        return self._bytes

    def term_at(self, index: int) -> int | None:
        """Term of a visible entry, or None if the log does not hold the entry."""
        entries = self.entries
        position = index - entries[0][1] if entries else -1
        return entries[position][2] if 0 <= position < len(entries) else None

    def _account(self, delta_bytes: int) -> None:
        self._bytes += delta_bytes
        LOG_BYTES.set(self._bytes)


def _bytes_of(entries: Sequence[Entry]) -> int:
    return sum(len(command) for command, _, _ in entries)


_log = logging.getLogger("quarterdeck.storage")

#: This file marks the data of a replica whose cluster went on without it (`qd recover`), and holds the reason.
_SUPERSEDED = "superseded"


@dataclass(frozen=True, slots=True)
class Storage:
    """The recovered state from which a replica starts. Restore the verified ``snapshot`` first; the log continues after
    it."""

    disk: Disk
    wal: Wal
    journal: RaftJournal
    snapshots: SnapshotStore
    snapshot: SnapshotInfo | None
    report: RecoveryReport | None  # None for a new member

    @property
    def snapshot_ref(self) -> SnapshotRef | None:
        header = self.snapshot.header if self.snapshot else None
        return SnapshotRef(header.index, header.term) if header else None


def has_run_before(disk: Disk) -> bool:
    """Whether a member has used this directory. If the same member started with an empty directory, it would have
    forgotten its vote."""
    return Wal.exists(disk)


def supersede(disk: Disk, why: str) -> None:
    """Mark a directory so that no replica starts from it again, because its cluster has gone on without it. Raises
    StorageError."""
    file = disk.open_append(_SUPERSEDED)
    try:
        file.append(f"{why}\n".encode())
        file.sync()
    finally:
        file.close()
    disk.fsync_dir("")


def superseded(disk: Disk) -> str | None:
    """Return the reason why no replica may start from this directory, or None if one may. Raises StorageError."""
    if not disk.exists(_SUPERSEDED):
        return None
    return read_all(disk, _SUPERSEDED).decode(errors="replace").strip()


def create_storage(
    disk: Disk,
    identity: LogOwner,
    *,
    clock: Clock | None = None,
    segment_bytes: int = SEGMENT_BYTES,
    reserve: LogReserve | None = None,
) -> Storage:
    """Create the state of a new member, with an empty log.

    Raises:
        ConfigError: the directory holds data.
        StorageError: a disk operation failed.
    """
    if disk.list(SNAPSHOT_DIR):
        raise ConfigError(
            f"{disk.locate(SNAPSHOT_DIR)} holds snapshots but there is no log: an unfinished restore, or a lost log. "
            "Move the directory aside and restore again, or replace this member"
        )
    wal = Wal.create(disk, identity, clock=clock, segment_bytes=segment_bytes, reserve=reserve)
    return Storage(disk, wal, RaftJournal(wal), SnapshotStore(disk), None, None)


def open_storage(
    disk: Disk,
    identity: LogOwner,
    *,
    clock: Clock | None = None,
    segment_bytes: int = SEGMENT_BYTES,
    reserve: LogReserve | None = None,
) -> Storage:
    """Recover the state of a member that has run before. Repeated calls give the same result.

    A damaged snapshot is set aside, and an older one is used if the log reaches back to it.

    Raises:
        CorruptStateError: the remaining data are not a complete state, so nothing may be served from this directory.
        ConfigError: there is no log, or it belongs to another member or cluster, or a newer version wrote it.
        StorageError: a disk operation failed.
    """
    if (why := superseded(disk)) is not None:
        raise ConfigError(
            f"{disk.locate('')} is superseded: {why}. Move it aside, and add this replica again as a new member"
        )
    wal, recovered = Wal.open(disk, identity, clock=clock, segment_bytes=segment_bytes, reserve=reserve)
    snapshots = SnapshotStore(disk)
    snapshot, damaged = newest_valid(snapshots, identity)
    base = LogBase(snapshot.header.index, snapshot.header.term) if snapshot else None
    try:
        journal = RaftJournal(wal, recovered, base)
    except CorruptStateError as error:
        wal.close()
        if damaged:
            raise CorruptStateError(f"{error} (damaged: {'; '.join(map(str, damaged.values()))})") from error
        raise
    for ref in damaged:
        snapshots.set_aside(ref)
    wal.flush()
    report = recovered.report
    _log.info(
        "log recovered segments=%d entries=%d last_index=%d term=%d snapshot_index=%d cut_bytes=%d",
        report.segments,
        report.entries,
        journal.last_index,
        journal.getCurrentTerm(),
        base.index if base else 0,
        report.cut_bytes,
    )
    return Storage(disk, wal, journal, snapshots, snapshot, report)


def newest_valid(
    snapshots: SnapshotStore, identity: LogOwner
) -> tuple[SnapshotInfo | None, dict[SnapshotRef, CorruptStateError]]:
    """Return the newest valid snapshot, and the errors of the newer, damaged ones. Raises ConfigError if the snapshot
    belongs to another cluster."""
    damaged: dict[SnapshotRef, CorruptStateError] = {}
    for ref in snapshots.list():
        try:
            info = snapshots.verify(ref)
        except CorruptStateError as error:
            _log.error("snapshot refused index=%d term=%d error=%r", ref.index, ref.term, str(error))
            damaged[ref] = error
            continue
        if info.header.cluster_id != identity.cluster_id:
            raise ConfigError(
                f"snapshot {ref.name} is of cluster {info.header.cluster_id:x}, this replica belongs to "
                f"{identity.cluster_id:x}; check the data directory"
            )
        return info, damaged
    return None, damaged
