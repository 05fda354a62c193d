"""Check whether all backups of a cluster can be restored. The check changes nothing."""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from itertools import pairwise
from pathlib import Path

from controlplane.base.errors import ConfigError, CorruptStateError
from controlplane.base.limits import RESTORE_REVISIONS
from controlplane.raft.snapshots import read_snapshot_file
from controlplane.recovery.lost_quorum import TERM_BUMP
from controlplane.recovery.names import ArchivedLog, SegmentName, SnapshotName
from controlplane.recovery.repository import Repository
from controlplane.store.store import Store


def audit(repository: Repository, scratch: Path, *, say: Callable[[str], None] = lambda _: None) -> Audit:
    """Check every snapshot and every segment. Blocks until all of them are read.

    Raises:
        ConfigError: the key is the wrong one, or a newer version wrote one of the files.
        StorageError: the store cannot be read.
    """
    found = Audit(repository.snapshots(), repository.segments())
    for name in found.snapshots:
        say(f"checking {repository.locate(name)}")
        try:
            _check_snapshot(repository, name, scratch, found)
        except CorruptStateError as error:
            found.problems.append(str(error))
    histories = _histories(found, repository.ends())
    for history in histories:
        terms: dict[int, set[int]] = {}
        for segment in history.segments:
            try:
                _check_segment(repository, segment, terms, found)
            except CorruptStateError as error:
                found.problems.append(str(error))
        found.problems += _gaps(history, has_ended=history is not histories[-1])
    return found


@dataclass(slots=True)
class Audit:
    """The result of an audit. ``unread`` counts encrypted objects that were not checked because no key was given."""

    snapshots: Sequence[SnapshotName]
    segments: Sequence[SegmentName]
    problems: list[str] = field(default_factory=list)
    unread: int = 0


@dataclass(slots=True)
class _History:
    """The backups between two recoveries that may have lost writes. No log continues across such a recovery."""

    snapshots: list[SnapshotName] = field(default_factory=list)
    segments: list[SegmentName] = field(default_factory=list)
    #: The log is known to have reached this index.
    reached: int = 0


def _histories(found: Audit, marked_ends: Sequence[SegmentName]) -> list[_History]:
    """Split the backups at each jump of both the term and the revision, which such a recovery causes."""
    states = [(name.term, name.revision) for name in found.snapshots]
    states += [(name.last_term, name.revision) for name in found.segments if name.revision]
    # A pack that continues the log may hold two other events: a recovery without a loss, and a live restore.
    ends = {name.last for name in found.segments}
    continued = {(name.last_term, name.revision) for name in found.segments if name.packed and name.first - 1 in ends}
    first_terms = [
        term - term % TERM_BUMP
        for (term_before, revision_before), (term, revision) in pairwise(sorted(states))
        if term // TERM_BUMP > term_before // TERM_BUMP
        and revision - revision_before > RESTORE_REVISIONS // 2  # the lost writes make the jump smaller
        and (term, revision) not in continued
    ]
    histories = [_History() for _ in range(len(first_terms) + 1)]
    for snapshot in found.snapshots:
        histories[bisect_right(first_terms, snapshot.term)].snapshots.append(snapshot)
    for segment in found.segments:
        histories[bisect_right(first_terms, segment.last_term)].segments.append(segment)
    for end in marked_ends:
        history = histories[bisect_right(first_terms, end.last_term)]
        history.reached = max(history.reached, end.last)
    return histories


def _check_snapshot(repository: Repository, name: SnapshotName, scratch: Path, found: Audit) -> None:
    where = repository.locate(name)
    manifest = repository.manifest(name)
    path = scratch / "audited.qdsnap"
    try:
        if repository.stored_digest(name, path) != manifest.sha256:
            raise CorruptStateError(f"{where} is damaged: its checksum differs from the checksum in its manifest")
        if name.encrypted and not repository.can_decrypt:
            found.unread += 1
            return
        repository.fetch(name, path)
        _, chunks = read_snapshot_file(path)
        store = Store()
        store.restore(chunks)
        if store.state_hash() != manifest.state_hash:
            raise CorruptStateError(f"{where} is damaged: the hash of its state differs from the hash in its manifest")
    finally:
        path.unlink(missing_ok=True)


def _check_segment(repository: Repository, name: SegmentName, terms: dict[int, set[int]], found: Audit) -> None:
    """Check all entries of a segment.

    Args:
        terms: maps the index of each segment's last entry to the terms found there.
    """
    index = name.first
    while index <= name.last:
        try:
            header, entries = repository.read_segment(name, index)
        except ConfigError:
            if repository.can_decrypt or not (name.encrypted or name.packed):
                raise
            found.unread += 1
            return
        before = header.first_index - 1
        ends = terms.get(before)
        if ends and header.previous_term not in ends | {s.term for s in found.snapshots if s.index == before}:
            raise CorruptStateError(
                f"{repository.locate(name)} does not continue the archived log: entry {before} has term "
                f"{', '.join(map(str, sorted(ends)))} in the segment before it and term {header.previous_term} here"
            )
        terms.setdefault(header.last_index, set()).add(entries[-1].term)
        index = header.last_index + 1


def _gaps(history: _History, *, has_ended: bool) -> list[str]:
    """Describe the entries that are missing between the oldest snapshot and the end of the archived log."""
    if not history.segments and not (history.reached and history.snapshots):
        return []
    if not history.snapshots:  # those of a history that has ended may have expired
        return [] if has_ended else ["the archive has log segments, but no snapshot that they could be applied to"]
    log = ArchivedLog(history.segments)
    index = min(name.index for name in history.snapshots)
    gaps = []
    while index < log.last:
        end = log.end_of_run(index)
        following = log.next_after(index + 1)
        if end is not None:
            index = end.last
        elif following is not None:
            gaps.append(f"the log has a gap: entries {index + 1} to {following.first - 1} are missing")
            index = following.first - 1
        else:
            break
    if has_ended and index < (newest := max(history.reached, *(name.index for name in history.snapshots))):
        gaps.append(f"the log has a gap: entries {index + 1} to {newest} are missing")
    return gaps
