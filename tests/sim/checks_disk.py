"""The invariants about durability. They compare the replicas' claims with the synced bytes on the simulated disks.

- When a replica sends an acknowledgement, the acknowledged entry is durable on that replica.
- When a replica is the first to commit an index, the entry is durable on a majority of the voters.

An entry is durable on a disk if the synced log holds it with the right term, or if a synced snapshot covers it. Only
the decoding of the files is production code. What a replica believes about its own disk is never used.
"""

from __future__ import annotations

from collections.abc import Callable

from controlplane.base.errors import CorruptStateError
from controlplane.pb.quarterdeck.internal.v1.raft_pb2 import RaftMessage
from controlplane.raft.engine import Engine
from controlplane.raft.library import COMMAND
from controlplane.raft.log import (
    SEGMENT_SUFFIX,
    WAL_DIR,
    HardState,
    Record,
    SnapshotRecord,
    TruncateRecord,
    decode_records,
    read_frames,
)
from controlplane.raft.snapshots import SNAPSHOT_DIR, SNAPSHOT_SUFFIX, verify_snapshot
from tests.sim.disk import SimDisk
from tests.sim.violation import ViolationError

__all__ = ["DiskChecks", "SyncedState"]


class SyncedState:
    """The part of a replica's log and snapshots that survives every power loss.

    Args:
        disk: returns the replica's disk, which a test may replace.
    """

    def __init__(self, disk: Callable[[], SimDisk]) -> None:
        self.disk = disk
        #: The segments at the last call of :meth:`holds`, and the number of their bytes that were valid frames.
        self._segments: dict[str, bytes] = {}
        self._valid_bytes: dict[str, int] = {}
        self._entry_terms: dict[int, int] = {}
        #: The replica's term on the disk, at the last call of :meth:`holds`.
        self.term = 0

    def holds(self, index: int, term: int | None) -> bool:
        """Whether the entry with this index and term is durable. None accepts any term."""
        self._read_log()
        found = self._entry_terms.get(index)
        return (found is not None and term in (None, found)) or self._snapshot_covers(index)

    def _read_log(self) -> None:
        """Read the frames that were synced since the last call. After any other change, read the whole log."""
        segments = self.disk().synced_files(WAL_DIR, SEGMENT_SUFFIX)
        if segments == self._segments:
            return
        if not all(segments.get(name, b"").startswith(data) for name, data in self._segments.items()):
            self._valid_bytes, self._entry_terms, self.term = {}, {}, 0
        self._segments = segments
        for name, data in segments.items():
            start = self._valid_bytes.get(name, 0)
            if start < len(data):
                scan = read_frames(data[start:], int(name.removesuffix(SEGMENT_SUFFIX), 16), None)
                self._valid_bytes[name] = start + scan.end
                for _, payload in scan.frames:
                    for record in decode_records(payload):
                        self._replay(record)

    def _replay(self, record: Record) -> None:
        if isinstance(record, tuple):
            self._entry_terms[record[1]] = record[2]
        elif isinstance(record, HardState):
            self.term = record.term
        elif isinstance(record, TruncateRecord):
            self._entry_terms = {index: term for index, term in self._entry_terms.items() if index < record.from_index}
        elif isinstance(record, SnapshotRecord):
            self._entry_terms = {}

    def _snapshot_covers(self, index: int) -> bool:
        # A snapshot holds only committed entries, so the term need not be compared.
        snapshots = self.disk().synced_files(SNAPSHOT_DIR, SNAPSHOT_SUFFIX)
        return any(_last_index(data) >= index for data in reversed(snapshots.values()))


def _last_index(snapshot: bytes) -> int:
    """Return the index of a snapshot's last entry, or 0 if the file is damaged."""
    try:
        return verify_snapshot(lambda at, length: snapshot[at : at + length], len(snapshot), "").header.index
    except CorruptStateError:
        return 0


class DiskChecks:
    """Checks each acknowledgement when it enters the network, and each commit when it happens.

    Args:
        fail: ends the run. An exception would be raised inside the replica, which would treat it as its own failure.
    """

    def __init__(self, fail: Callable[[ViolationError], None]) -> None:
        self._fail = fail
        self._by_name: dict[str, SyncedState] = {}
        self._by_id: dict[int, SyncedState] = {}
        #: (leader's term, index) -> the term of that entry, for the last entry of each AppendEntries message.
        self._sent_terms: dict[tuple[int, int], int] = {}
        #: The highest commit index that was checked. Every log begins with the same entry, which is never sent.
        self._committed = 1

    def add(self, name: str, member_id: int, disk: Callable[[], SimDisk]) -> None:
        """Add the disk of a new member."""
        self._by_name[name] = self._by_id[member_id] = SyncedState(disk)

    def sent(self, name: str, message: RaftMessage) -> None:
        """Check a message that a replica passes to the network."""
        kind = message.WhichOneof("body")
        if kind == "append_entries":
            append = message.append_entries
            last_term = append.entries[-1].term if append.entries else append.prev_term
            self._sent_terms[message.term, append.prev_index + len(append.entries)] = last_term
        elif kind == "next_index" and message.next_index.success:
            index = message.next_index.next_index - 1
            self._acknowledged(name, message.term, index, self._sent_terms.get((message.term, index)))
        elif kind == "snapshot_ack" and message.snapshot_ack.installed:
            self._acknowledged(name, message.term, message.snapshot_ack.index, message.snapshot_ack.snapshot_term)

    def _acknowledged(self, name: str, term: int, index: int, entry_term: int | None) -> None:
        synced = self._by_name[name]
        # One sync may cover an entry and its replacement by a later leader. That is the same as a late message.
        if index > 1 and not synced.holds(index, entry_term) and synced.term <= term:
            self._fail(ViolationError(f"{name} acknowledges index {index}, which is not durable on its disk"))

    def committed(self, name: str, engine: Engine) -> None:
        """Check a replica's commit index, if no replica had reached that index before. The voters are those of the
        newest membership in the replica's log, as Raft demands."""
        index = engine.commit_index
        if index <= self._committed:
            return
        voters = engine.memberships.active.voters
        if len(voters) == 1:
            # A single voter commits its no-op or a membership before the sync, and tells nobody until the sync ends.
            entries = engine.entries(self._committed + 1, index + 1)
            index = max((at for command, at, _ in entries if command[0] == COMMAND), default=0)
            if not index:
                return
        self._committed, term = index, engine.term_at(index)
        disks = [self._by_id[voter] for voter in voters if voter in self._by_id]
        # Bit rot may destroy an entry while its acknowledgement is on the way.
        copies = sum(synced.disk().is_damaged or synced.holds(index, term) for synced in disks)
        if 2 * copies <= len(voters):
            self._fail(
                ViolationError(f"{name} commits index {index}, which is durable on {copies} of {len(voters)} voters")
            )
