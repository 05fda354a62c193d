"""Records the revision and the state hash of the store after each log entry, for the archive."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable, Sequence
from typing import Final, NamedTuple, Protocol

from controlplane.base.clock import Clock
from controlplane.pb.quarterdeck.internal.v1.command_pb2 import Proposal
from controlplane.store.store import SnapshotInstall, Store

#: Must exceed the number of entries that a replica's log keeps in memory: 10,000, or eight times as many for a large
#: state, plus 2,000.
NOTES_MAX: Final = 100_000


class AppliedEntryNote(NamedTuple):
    """The store's state after one log entry. ``state_hash`` covers the whole state, and is empty if it is no longer
    known."""

    applied_at_ms: int
    revision: int
    state_hash: bytes


class Recording(Protocol):
    """The results of applied entries, as the archive reads them. See :class:`RecordingStore`."""

    @property
    def revision(self) -> int: ...
    def start(self) -> None: ...
    def state_hash(self, revision: int) -> str: ...
    def note(self, index: int) -> AppliedEntryNote | None: ...


class RecordingStore:
    """The store as Raft's state machine, which also records the result of each entry. Satisfies
    ``raft.types.StateMachine``. Without ``records``, it records nothing until :meth:`start`."""

    def __init__(self, store: Store, clock: Clock, *, records: bool = True) -> None:
        self._records = records
        self._store = store
        self._clock = clock
        self._notes: deque[tuple[int, int, int]] = deque(maxlen=NOTES_MAX)

    def start(self) -> None:
        self._records = True

    def state_hash(self, revision: int) -> str:
        """See ``Store.state_hash``."""
        return self._store.state_hash(revision)

    def note(self, index: int) -> AppliedEntryNote | None:
        """Return the recorded result of an entry. Return None if the entry was applied too long ago or came in a
        snapshot."""
        notes = self._notes
        if not notes or not notes[0][0] <= index <= notes[-1][0]:
            return None
        found, applied_at_ms, revision = notes[index - notes[0][0]]
        assert found == index
        return AppliedEntryNote(applied_at_ms, revision, self._store.hash_at(index) or b"")

    # -- the state machine

    def apply(self, index: int, term: int, proposals: Sequence[Proposal], batch_format: int) -> list[bytes]:
        replies = self._store.apply(index, term, proposals, batch_format)
        if not self._records:
            return replies
        notes = self._notes
        if notes and notes[-1][0] != index - 1:
            notes.clear()
        notes.append((index, self._clock.wall_ms(), self._store.revision))
        return replies

    def snapshot(self) -> Iterable[bytes]:
        return self._store.snapshot()

    def restore(self, chunks: Iterable[bytes]) -> None:
        self._store.restore(chunks)

    def begin_restore(self) -> SnapshotInstall:
        return self._store.begin_restore()

    @property
    def applied_index(self) -> int:
        return self._store.applied_index

    @property
    def revision(self) -> int:
        return self._store.revision

    @property
    def snapshot_bytes(self) -> int:
        return self._store.snapshot_bytes
