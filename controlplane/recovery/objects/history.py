"""The earlier states of one cluster in a place that may also have the folders of other clusters.

All functions block, and raise the errors of ``point_in_time``.
"""

from __future__ import annotations

import tempfile
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from functools import cache
from pathlib import Path
from typing import Final

from controlplane.base.errors import NotCoveredError
from controlplane.base.limits import RESTORE_REVISIONS
from controlplane.recovery.lineage import lineage_of
from controlplane.recovery.names import ClusterName, RestoreTarget, SnapshotName
from controlplane.recovery.object_store import BackupStorage
from controlplane.recovery.point_in_time import restore_state
from controlplane.recovery.repository import BackupKeys, Repository, clusters
from controlplane.recovery.resources import Contents, contents_of

#: A search looks at this many snapshots, and then narrows the time down to this span.
_SNAPSHOTS_MAX: Final = 40
_SPAN_MS: Final = 250


@dataclass(frozen=True, slots=True)
class RunningCluster:
    """The cluster that asks. ``recovery.lineage`` explains its lineage."""

    folder: ClusterName | None
    lineage: str
    revision: int
    now_ms: int


@dataclass(frozen=True, slots=True)
class SavedState:
    revision: int
    time_ms: int
    contents: Contents
    notes: Sequence[str]


class ClusterHistory:
    """Reads the cluster's own folder, and for earlier times the folders of the clusters that it was restored from."""

    def __init__(
        self, place: BackupStorage, keys: BackupKeys, cluster: RunningCluster, encryption_config: Path | None
    ) -> None:
        self._url = place.url
        self._cluster = cluster
        self._encryption_config = encryption_config
        self._repositories = {name: Repository(place, name, keys) for name in clusters(place)}
        listed = {name: repository.snapshots() for name, repository in self._repositories.items()}
        self._snapshots = {name: snapshots for name, snapshots in listed.items() if snapshots}
        self._lineage_of = cache(lambda name: lineage_of(self._repositories[name]))

    def lags(self) -> bool:
        """Whether the cluster's own folder lacks writes from before the command began."""
        if (folder := self._cluster.folder) is None or folder not in self._snapshots:
            return False
        return all(one.revision < self._cluster.revision for one in self._repositories[folder].segments())

    def _first(self, name: ClusterName) -> SnapshotName:
        return min(self._snapshots[name])

    def _folders(self) -> Iterator[ClusterName]:
        """Yield the own folder and those of the predecessors, the newest first.

        A predecessor has the same lineage, began earlier, and lacks the step that a restore adds to the revision.
        A copy of this cluster begins later, and a copy of a predecessor has made that step too.
        """
        cluster = self._cluster
        began_ms, revision = cluster.now_ms, cluster.revision
        for name in sorted(self._snapshots, key=lambda one: (one != cluster.folder, -self._first(one).created_at_ms)):
            first = self._first(name)
            is_earlier = first.created_at_ms < began_ms and first.revision + RESTORE_REVISIONS <= revision
            if name == cluster.folder or (is_earlier and self._lineage_of(name) == cluster.lineage):
                yield name
                began_ms, revision = first.created_at_ms, first.revision

    def _read(self, name: ClusterName, time_ms: int | None) -> SavedState:
        with tempfile.TemporaryDirectory(prefix="qd-snapshot-") as scratch:
            found = restore_state(self._repositories[name], RestoreTarget(time_ms=time_ms), Path(scratch))
            contents = contents_of(found.path, self._encryption_config)
        return SavedState(found.revision, found.time_ms, contents, found.notes)

    def at(self, time_ms: int | None) -> SavedState:
        """Return the state at a time, or the newest state."""
        for name in self._folders():
            if time_ms is None or self._first(name).created_at_ms <= time_ms:
                return self._read(name, time_ms)
        raise NotCoveredError(f"{self._url} has no backup of this cluster's objects at that time; see `qd backup list`")

    def earlier(self, start_ms: int, hints: Iterable[int]) -> Iterator[tuple[int, SavedState]]:
        """Yield earlier times with their states: at doubling distances, at each snapshot, and at the hinted times."""
        saved = sorted(one.created_at_ms for name in self._folders() for one in self._snapshots[name])
        distances = (1 << bits for bits in range(10, (start_ms - saved[0]).bit_length()))
        seen_ms = start_ms
        for time_ms in sorted({*hints, *saved[-_SNAPSHOTS_MAX:], *(start_ms - one for one in distances)}, reverse=True):
            if time_ms < seen_ms and (state := self._covered(time_ms)) is not None:
                seen_ms = state.time_ms
                yield time_ms, state

    def last_with(
        self, holds: Callable[[SavedState], bool], found: tuple[int, SavedState], without_ms: int
    ) -> tuple[int, SavedState]:
        """Return the last time and state for which a condition holds, between ``found`` and a time without it."""
        while without_ms - found[0] > _SPAN_MS:
            middle_ms = (found[0] + without_ms) // 2
            if (middle := self._covered(middle_ms)) is not None and holds(middle):
                found = middle_ms, middle
            else:
                without_ms = middle_ms
        return found

    def _covered(self, time_ms: int) -> SavedState | None:
        try:
            return self.at(time_ms)
        except NotCoveredError:  # the log has a gap there
            return None
