"""Names of the objects in a repository, and the choice of the objects that make up a state. All functions are pure.

::

    <cluster id, 16 hex digits>-<founding, 16 hex digits>/
      snapshots/<index>-<term>-<revision>-<created ms>.qdsnap[.age]          the snapshot file, perhaps encrypted
      snapshots/<index>-<term>-<revision>-<created ms>.qdsnap[.age].json     its manifest, written last to publish it
      log/<first>-<last>-<last term>-<revision>-<closed ms>.qdlog[.age]      a segment of the log
      log/<first>-<last>-<last term>-<revision>-<closed ms>.qdpack           a pack of many small segments
      ends/<name of a segment or pack>                                       says that no log continues after it

Two clusters that were founded with the same names and token have the same id, so each founding also has a random
number. A cluster whose backups are older than these numbers keeps using a folder without one. Numbers are hexadecimal.
``index`` and ``first`` have 16 digits, so that names sort in the order of the log. The names contain enough information
to continue an archive, and to choose objects from it, without opening any object.
"""

from __future__ import annotations

import re
from bisect import bisect_right
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import Final

SNAPSHOTS: Final = "snapshots"
LOG: Final = "log"
ENDS: Final = "ends"
MANIFEST_SUFFIX: Final = ".json"
AGE_SUFFIX: Final = ".age"
_SNAPSHOT_SUFFIX: Final = ".qdsnap"
_SEGMENT_SUFFIX: Final = ".qdlog"
_PACK_SUFFIX: Final = ".qdpack"
_CLUSTER: Final = re.compile(r"([0-9a-f]{16})(?:-([0-9a-f]{16}))?")


@dataclass(frozen=True, slots=True, order=True)
class ClusterName:
    """Identifies a cluster by the name of its backup folder. ``founding`` is 0 if the folder's name has no founding
    number."""

    cluster_id: int
    founding: int = 0

    def __str__(self) -> str:
        return f"{self.cluster_id:016x}" + (f"-{self.founding:016x}" if self.founding else "")

    @property
    def shown(self) -> str:
        """The name for people, with the id as `qd status` shows it. It always includes the founding, because the id
        alone stands for every founding of the cluster."""
        return f"{self.cluster_id:x}-{self.founding:x}"

    @classmethod
    def parse(cls, name: str) -> ClusterName | None:
        """Parse a folder's name. Return None if it is not the folder of a cluster."""
        found = _CLUSTER.fullmatch(name)
        return cls(int(found[1], 16), int(found[2] or "0", 16)) if found is not None else None


@dataclass(frozen=True, slots=True, order=True)
class SnapshotName:
    """Describes a snapshot by its name. Names sort in Raft's order, by term and then by index, so the newest snapshot
    is the greatest."""

    term: int
    index: int
    created_at_ms: int
    revision: int
    encrypted: bool = False

    def __str__(self) -> str:
        end = _SNAPSHOT_SUFFIX + (AGE_SUFFIX if self.encrypted else "")
        return f"{self.index:016x}-{self.term:x}-{self.revision:x}-{self.created_at_ms:x}{end}"

    @classmethod
    def parse(cls, name: str) -> SnapshotName | None:
        """Parse an object's name. Return None if it is not a snapshot."""
        numbers = _numbers(name, _SNAPSHOT_SUFFIX, 4)
        if numbers is None:
            return None
        (index, term, revision, created_at_ms), encrypted = numbers
        return cls(term, index, created_at_ms, revision, encrypted)


@dataclass(frozen=True, slots=True, order=True)
class SegmentName:
    """Describes a segment by its name. It contains the entries ``first`` to ``last``, both included.

    Attributes:
        last_term: term of the last entry.
        revision: the store's revision after the last entry.
        closed_at_ms: wall clock of the archiving replica when the segment was closed.
        encrypted: whether the segment is encrypted. In a pack, this is recorded for each segment instead.
        packed: whether this is a pack of consecutive segments.
    """

    first: int
    last: int
    last_term: int
    revision: int
    closed_at_ms: int
    encrypted: bool = False
    packed: bool = False

    def __str__(self) -> str:
        end = _PACK_SUFFIX if self.packed else _SEGMENT_SUFFIX + (AGE_SUFFIX if self.encrypted else "")
        return f"{self.first:016x}-{self.last:016x}-{self.last_term:x}-{self.revision:x}-{self.closed_at_ms:x}{end}"

    @classmethod
    def parse(cls, name: str) -> SegmentName | None:
        """Parse an object's name. Return None if it is not a segment."""
        packed = name.endswith(_PACK_SUFFIX)
        numbers = _numbers(name, _PACK_SUFFIX if packed else _SEGMENT_SUFFIX, 5)
        if numbers is None:
            return None
        (first, last, last_term, revision, closed_at_ms), encrypted = numbers
        return cls(first, last, last_term, revision, closed_at_ms, encrypted, packed) if first <= last else None


def _numbers(name: str, suffix: str, count: int) -> tuple[list[int], bool] | None:
    stem = name.removesuffix(AGE_SUFFIX)
    if not stem.endswith(suffix):
        return None
    parts = stem.removesuffix(suffix).split("-")
    try:
        numbers = [int(part, 16) for part in parts]
    except ValueError:
        return None
    return (numbers, stem != name) if len(numbers) == count else None


# -- choosing the objects that make up a state -----------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class RestoreTarget:
    """The wanted state: the last state of a revision, the last state at a time (wall clock), or the newest state."""

    revision: int | None = None
    time_ms: int | None = None

    @property
    def newest(self) -> bool:
        return self.revision is None and self.time_ms is None

    def bases(self, snapshots: Iterable[SnapshotName]) -> list[SnapshotName]:
        """Return the snapshots from which the state can be built, the newest first."""
        return sorted((s for s in snapshots if self._at_or_after(s.revision, s.created_at_ms)), reverse=True)

    def _at_or_after(self, revision: int, time_ms: int) -> bool:
        if self.revision is not None:
            return revision <= self.revision
        return self.time_ms is None or time_ms <= self.time_ms


class ArchivedLog:
    """The segments of one cluster. They may overlap: two leaders may have archived the same entries, or segments were
    merged."""

    def __init__(self, segments: Iterable[SegmentName]) -> None:
        self._segments = sorted(segments)
        self._firsts = [segment.first for segment in self._segments]
        #: For each position, the greatest last index of this segment and all earlier ones. It bounds a backwards
        #: search.
        self._reach: list[int] = []
        for segment in self._segments:
            self._reach.append(max(segment.last, self._reach[-1] if self._reach else 0))

    @property
    def segments(self) -> Sequence[SegmentName]:
        return self._segments

    @property
    def last(self) -> int:
        """Index of the last archived entry, or 0 if there is none."""
        return self._reach[-1] if self._reach else 0

    def tip(self) -> SegmentName | None:
        """Return the last segment in Raft's order (term, then index)."""
        return max(self._segments, key=lambda s: (s.last_term, s.last), default=None)

    def holding(self, index: int) -> list[SegmentName]:
        """Return the segments that contain the entry, in descending order of last term and last index."""
        found = []
        position = bisect_right(self._firsts, index) - 1
        while position >= 0 and self._reach[position] >= index:
            if self._segments[position].last >= index:
                found.append(self._segments[position])
            position -= 1
        return sorted(found, key=lambda s: (s.last_term, s.last), reverse=True)

    def next_after(self, index: int) -> SegmentName | None:
        """Return the first segment that begins after an entry. The entries between them are missing."""
        position = bisect_right(self._firsts, index)
        return self._segments[position] if position < len(self._segments) else None

    def end_of_run(self, index: int) -> SegmentName | None:
        """Return the last segment of the log that follows this entry without a gap. Return None if the next entry is
        missing."""
        end = None
        while (holding := self.holding((end.last if end else index) + 1)) != []:
            end = max(holding, key=lambda s: s.last)
        return end


@dataclass(frozen=True, slots=True)
class CoveredRange:
    """A range of revisions and times without a gap. Each of them can be restored."""

    first_revision: int
    last_revision: int
    first_ms: int
    last_ms: int


def covered(snapshots: Iterable[SnapshotName], log: ArchivedLog) -> list[CoveredRange]:
    """Return the ranges that can be restored, computed from the names alone. Adjacent ranges are merged."""
    ends = _ends_of_runs(log)
    stretches: list[CoveredRange] = []
    for snapshot in sorted(snapshots, key=lambda s: (s.index, s.created_at_ms)):
        end = next((e for first, e in ends if first <= snapshot.index + 1 <= e.last), None)
        last_revision = max(snapshot.revision, end.revision if end else 0)
        last_ms = max(snapshot.created_at_ms, end.closed_at_ms if end else 0)
        before = stretches[-1] if stretches else None
        if before is not None and snapshot.revision <= before.last_revision:
            stretches[-1] = CoveredRange(
                min(before.first_revision, snapshot.revision),
                max(before.last_revision, last_revision),
                min(before.first_ms, snapshot.created_at_ms),
                max(before.last_ms, last_ms),
            )
        else:
            stretches.append(CoveredRange(snapshot.revision, last_revision, snapshot.created_at_ms, last_ms))
    return stretches


def _ends_of_runs(log: ArchivedLog) -> list[tuple[int, SegmentName]]:
    """Return the first index and the last segment of each part of the log that has no gap."""
    runs: list[tuple[int, SegmentName]] = []
    for segment in log.segments:
        if runs and segment.first <= runs[-1][1].last + 1:
            first, end = runs[-1]
            runs[-1] = (first, max(end, segment, key=lambda s: (s.last, s.last_term)))
        else:
            runs.append((segment.first, segment))
    return runs
