"""Check whether all backups of a cluster can be restored. The check changes nothing."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from pathlib import Path

from controlplane.base.errors import ConfigError, CorruptStateError
from controlplane.raft.snapshots import read_snapshot_file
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
    terms: dict[int, set[int]] = {}
    for segment in found.segments:
        try:
            _check_segment(repository, segment, terms, found)
        except CorruptStateError as error:
            found.problems.append(str(error))
    found.problems += _gaps(found)
    return found


@dataclass(slots=True)
class Audit:
    """The result of an audit. ``unread`` counts encrypted objects that were not checked because no key was given."""

    snapshots: Sequence[SnapshotName]
    segments: Sequence[SegmentName]
    problems: list[str] = field(default_factory=list)
    unread: int = 0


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
        terms: maps the index of each segment's last entry to the terms found there. An index has several terms if the
            archive contains two histories, as after a recovery without a majority.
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


def _gaps(found: Audit) -> list[str]:
    """Describe the entries that are missing between the oldest snapshot and the end of the archived log."""
    if not found.snapshots:
        return ["the archive has log segments, but no snapshot that they could be applied to"] if found.segments else []
    log = ArchivedLog(found.segments)
    index = min(name.index for name in found.snapshots)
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
    return gaps
