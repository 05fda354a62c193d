"""Restore a state from backups to a plain snapshot file: the newest state, or the state at a revision or a time.

The newest snapshot before the wanted state is fetched. Then the archived log after it is replayed: the real store
applies the original entries in order. Where the archive has recorded the revision and state hash of the cluster's own
store, the replay must produce the same values. If an object is damaged, another object with the same entries is used.
The result is exactly a state that the cluster had, or the restore fails. The backups are not changed.

The state of a revision is the last state that the cluster had at that revision, just before the write that created the
next revision.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field
from datetime import UTC, datetime
from pathlib import Path
from typing import Final

from google.protobuf.message import DecodeError

from controlplane.base.errors import ConfigError, CorruptStateError, NotCoveredError, StorageError
from controlplane.pb.quarterdeck.internal.v1.archive_pb2 import ArchivedEntry
from controlplane.pb.quarterdeck.internal.v1.command_pb2 import Batch, Proposal
from controlplane.pb.quarterdeck.internal.v1.snapshot_pb2 import SnapshotHeader
from controlplane.raft.snapshots import read_snapshot_file
from controlplane.recovery.encryption import MAGIC, is_encrypted, read_identities
from controlplane.recovery.lineage import backup_periods, unambiguous_cluster
from controlplane.recovery.names import (
    ArchivedLog,
    ClusterName,
    CoveredRange,
    RestoreTarget,
    SegmentName,
    SnapshotName,
    covered,
)
from controlplane.recovery.object_store import BackupStorage, check_room, is_url, open_objects
from controlplane.recovery.place import is_place
from controlplane.recovery.repository import BackupKeys, Repository, clusters, open_file
from controlplane.recovery.snapshot_file import describe_file, write_snapshot
from controlplane.store.store import Store


def materialize(
    source_url: str,
    *,
    to_revision: int | None = None,
    to_time_ms: int | None = None,
    key_file: Path | None = None,
    scratch: Path,
    cluster: str | None = None,
    is_strict: bool = False,
    say: Callable[[str], None] = lambda text: None,
) -> RestoredState:
    """Restore a state from backups to a snapshot file in ``scratch``. Blocks.

    Args:
        source_url: a repository (directory or URL), or one snapshot file (path or URL), encrypted or not.
        to_revision: restore the last state of that revision: everything before the write that created the next one.
        to_time_ms: restore everything that the archiving replica had applied by that time (its wall clock).
        key_file: secret keys for encrypted backups.
        cluster: the cluster to restore, as `qd snapshot list` shows it, if several have backups there. The default is
            the cluster with the newest backup.
        is_strict: refuse to choose between clusters that are unrelated or ran at the same time. This always applies to
            a place of `qd backup enable`.
        say: called with progress messages.

    Raises:
        NotCoveredError: the state is not in the backups, or cannot be built without a gap. The message lists what can
            be restored.
        ConfigError: the file or folder does not exist, the key is missing or wrong, the format is newer, or both a
            revision and a time were given.
        CorruptStateError: a needed object is damaged, and no other object has the same data.
        StorageError: the store cannot be read, or the scratch folder has no room.
    """
    if to_revision is not None and to_time_ms is not None:
        raise ConfigError("a revision and a time were given; give only one of them")
    if not is_url(source_url) and not Path(source_url).exists():
        raise ConfigError(f"{source_url}: no such file or folder")
    goal = RestoreTarget(to_revision, to_time_ms)
    keys = BackupKeys(identities=read_identities(key_file) if key_file is not None else ())
    _make_scratch(scratch)
    if _is_file(source_url):
        return _from_file(source_url, goal, keys, scratch)
    objects = open_objects(source_url, scratch=scratch)
    chosen, note = choose_cluster(objects, cluster)
    if note and (is_strict or is_place(objects)):
        periods = [one for one in backup_periods(objects) if cluster is None or _meant(cluster, [one.cluster])]
        if len(periods) > 1:
            chosen = unambiguous_cluster(objects, keys, periods, to_time_ms, _newest_file)
            note = (
                f"{objects.url} contains backups of several clusters that followed each other; {chosen.shown} is used"
            )
    search = _Search(Repository(objects, chosen, keys), goal, scratch, say)
    if note:
        search.note(note)
    return search.run()


def restore_state(repository: Repository, goal: RestoreTarget, scratch: Path) -> RestoredState:
    """Do the work of :func:`materialize` for an open repository."""
    _make_scratch(scratch)
    return _Search(repository, goal, scratch, lambda _: None).run()


def _newest_file(repository: Repository, scratch: Path) -> Path:
    return restore_state(repository, RestoreTarget(), scratch).path


@dataclass(frozen=True, slots=True)
class RestoredState:
    """The restored state, and the plain snapshot file that contains it.

    Attributes:
        time_ms: wall clock of the last write in the state, in milliseconds since 1970. If no entry was replayed, the
            time of the snapshot.
        state_hash: hex digest of the state at that revision, as `qd status` showed it then. If the revision was created
            in the middle of a log entry, no replica ever showed this hash.
        snapshot: location of the snapshot from which the state was built.
        entries_replayed: number of log entries applied on top of the snapshot.
        notes: information for the user, such as damaged objects that were replaced, or the end of the archive.
    """

    path: Path
    cluster_id: int
    revision: int
    index: int
    term: int
    time_ms: int
    keys: int
    state_hash: str
    snapshot: str
    entries_replayed: int
    notes: tuple[str, ...] = ()


def choose_cluster(objects: BackupStorage, wanted: str | None) -> tuple[ClusterName, str]:
    """Return the requested cluster, or the one with the newest backups, and a note for the user about the choice.

    Args:
        wanted: the cluster's id, which may match several foundings (see ``names``), or the id and the founding (0: the
            folder without one). None: any cluster.

    Raises:
        NotCoveredError: there is no backup, or none of that cluster.
        ConfigError: ``wanted`` is not a valid cluster id.
    """
    there = clusters(objects)
    found = there if wanted is None else _meant(wanted, there)
    if not found:
        if wanted is None:
            raise NotCoveredError(f"{objects.url} contains no backups")
        shown = ", ".join(one.shown for one in there) or "no cluster at all"
        raise NotCoveredError(f"{objects.url} has no backup of cluster {wanted}; it has {shown}")
    if len(found) == 1:
        return found[0], ""
    newest = {one: _newest_ms(Repository(objects, one)) for one in found}
    chosen = max(found, key=lambda one: newest[one])
    others = ", ".join(f"{one.shown} (until {format_time(newest[one])})" for one in found if one != chosen)
    return chosen, (
        f"{objects.url} contains backups of several clusters; the newest is used, {chosen.shown}. The others: {others}"
    )


def _meant(wanted: str, there: Sequence[ClusterName]) -> list[ClusterName]:
    first, dash, second = wanted.partition("-")
    try:
        cluster_id, founding = int(first, 16), int(second or "0", 16)
    except ValueError as error:
        raise ConfigError(f"cluster {wanted!r}: want its hexadecimal id, as shown by `qd snapshot list`") from error
    return [one for one in there if one.cluster_id == cluster_id and (not dash or one.founding == founding)]


def _newest_ms(repository: Repository) -> int:
    snapshots = (name.created_at_ms for name in repository.snapshots())
    segments = (name.closed_at_ms for name in repository.segments())
    return max((*snapshots, *segments), default=0)


def format_time(time_ms: int) -> str:
    """Format a time for people: ISO 8601, UTC, milliseconds."""
    return datetime.fromtimestamp(time_ms / 1000, UTC).isoformat(timespec="milliseconds").replace("+00:00", "Z")


def _make_scratch(scratch: Path) -> None:
    try:
        scratch.mkdir(mode=0o700, parents=True, exist_ok=True)
    except OSError as error:
        raise ConfigError(f"cannot make {scratch}: {error.strerror}") from error


# -- search in a cluster's backups -----------------------------------------------------------------------------------


@dataclass(slots=True)
class _Search:
    repository: Repository
    goal: RestoreTarget
    scratch: Path
    say: Callable[[str], None]
    notes: list[str] = field(default_factory=list)
    log: ArchivedLog = field(init=False)
    #: Whether the search found segments of another history. In that case, an older snapshot may reach the goal even if
    #: a newer snapshot does not.
    forked: bool = False

    def run(self) -> RestoredState:
        snapshots = self.repository.snapshots()
        self.log = ArchivedLog(self.repository.segments())
        bases = self.goal.bases(snapshots)
        if not bases:
            raise NotCoveredError(f"{self._wanted()} is not covered. {_shown(covered(snapshots, self.log))}")
        refusal: CorruptStateError | NotCoveredError | None = None
        for base in bases:
            try:
                return self._from(base)
            except NotCoveredError as error:
                refusal = refusal or error
                if not self.forked:
                    break  # a replay from an older snapshot would end at the same entry
            except CorruptStateError as error:
                refusal = error
                self.note(f"{error}; taking the snapshot before it")
        if isinstance(refusal, NotCoveredError):
            raise NotCoveredError(f"{refusal} {_shown(covered(snapshots, self.log))}")
        raise CorruptStateError(f"{refusal}; there is no earlier snapshot")

    def _from(self, base: SnapshotName) -> RestoredState:
        self.say(f"reading the snapshot of revision {base.revision}, {format_time(base.created_at_ms)}")
        fetched = self.scratch / "base.qdsnap"
        try:
            info = self.repository.fetch(base, fetched)
            limit: int | None = None
            while True:
                _, chunks = read_snapshot_file(fetched)
                store = Store()
                store.restore(chunks)
                replay = Replay(store, self.goal, base.index, base.term, base.created_at_ms, limit_index=limit)
                try:
                    self._follow(replay)
                except DivergedError as error:
                    if limit is not None:
                        raise
                    limit = error.index
                    self.note(f"{error}; the replay stops at entry {limit - 1}")
                    continue
                return self._finish(base, info.header, replay)
        finally:
            fetched.unlink(missing_ok=True)

    def _follow(self, replay: Replay) -> None:
        """Replay to the goal, or to the end of the readable log. Raises NotCoveredError if the replay ends before the
        goal."""
        goal = self.goal
        broken = ""
        while not replay.reached:
            if replay.limit_index == replay.index + 1:
                broken = f"entry {replay.limit_index} cannot be replayed"
                break
            entries, broken = self._entries_after(replay)
            if not entries:
                break
            replay.apply(entries)
        at = f"revision {replay.store.revision}, {format_time(replay.time_ms)}"
        if goal.revision is not None and replay.store.revision != goal.revision:
            reason = "the next revision is beyond it" if replay.reached else broken or "the log ends there"
            raise NotCoveredError(f"{self._wanted()} is not covered: the archive ends at {at}; {reason}.")
        if goal.time_ms is not None and broken:
            raise NotCoveredError(f"{self._wanted()} is not covered: after {at}, {broken}.")
        if goal.time_ms is not None and not replay.reached:
            self.note(f"nothing is archived after {at}; this is the last known state before the requested time")
        if goal.newest and broken:
            self.note(f"after {at}, {broken}; the state does not include later writes")

    def _entries_after(self, replay: Replay) -> tuple[list[ArchivedEntry], str]:
        """Return the next entries, from the first segment that contains them undamaged.

        If there is no such segment, return no entries and the reason. The reason is empty if the log simply ends here.
        """
        wanted, damaged = replay.index + 1, False
        for name in self.log.holding(wanted):
            try:
                header, entries = self.repository.read_segment(name, wanted)
            except CorruptStateError as error:
                self.note(str(error))
                damaged = True
                continue
            except StorageError:
                if not self._is_gone(name):
                    raise
                return self._entries_after(replay)
            before = replay.index - header.first_index
            previous_term = entries[before].term if before >= 0 else header.previous_term
            if previous_term == replay.term:
                return entries[before + 1 :], ""
            self.forked = True
            self.note(
                f"{self.repository.locate(name)} belongs to another history: entry {replay.index} has term "
                f"{previous_term} there and term {replay.term} here"
            )
        if damaged:
            return [], f"entry {wanted} is damaged"
        behind = self.log.next_after(wanted)
        return [], f"the log has a gap (entries {wanted} to {behind.first - 1})" if behind is not None else ""

    def _is_gone(self, name: SegmentName) -> bool:
        """Whether a segment was removed since the log was listed. A running cluster merges its segments."""
        self.log = ArchivedLog(self.repository.segments())
        return name not in self.log.segments

    def _finish(self, base: SnapshotName, header: SnapshotHeader, replay: Replay) -> RestoredState:
        store = replay.store
        made = SnapshotHeader()
        made.CopyFrom(header)
        made.index, made.term, made.revision = replay.index, replay.term, store.revision
        made.created_at_ms = replay.time_ms
        path = self.scratch / f"materialized-{store.revision}.qdsnap"
        check_room(self.scratch, store.size_bytes, what="the snapshot of the restored state")
        write_snapshot(path, made, store)
        if replay.entries:
            self.say(f"replayed {replay.entries} entries of the log, to revision {store.revision}")
        return RestoredState(
            path=path,
            cluster_id=header.cluster_id,
            revision=store.revision,
            index=replay.index,
            term=replay.term,
            time_ms=replay.time_ms,
            keys=store.key_count,
            state_hash=store.state_hash(),
            snapshot=self.repository.locate(base),
            entries_replayed=replay.entries,
            notes=tuple(self.notes),
        )

    def _wanted(self) -> str:
        if self.goal.revision is not None:
            return f"revision {self.goal.revision}"
        return f"the state at {format_time(self.goal.time_ms)}" if self.goal.time_ms is not None else "a state"

    def note(self, text: str) -> None:
        if text not in self.notes:
            self.notes.append(text)
            self.say(text)


def _shown(stretches: list[CoveredRange]) -> str:
    if not stretches:
        return "There is no snapshot."
    parts = (
        f"revision {s.first_revision} to {s.last_revision} ({format_time(s.first_ms)} to {format_time(s.last_ms)})"
        for s in stretches
    )
    return f"Covered: {', '.join(parts)}"


# -- replay of the log -----------------------------------------------------------------------------------------------


@dataclass(slots=True)
class Replay:
    """A store to which archived entries are applied. ``index`` and ``term`` are those of the last applied entry, and
    ``time_ms`` is the time when the cluster applied it."""

    store: Store
    goal: RestoreTarget
    index: int
    term: int
    time_ms: int
    entries: int = 0
    #: The wanted state is reached. No more entries may be applied.
    reached: bool = False
    #: Entries from this index on are not applied, because an earlier attempt showed that they do not reproduce the
    #: cluster's state.
    limit_index: int | None = None

    def apply(self, entries: Iterable[ArchivedEntry]) -> None:
        """Apply the next entries, until the goal is reached.

        Raises:
            DivergedError: the result differs from the cluster's recorded state. Discard this replay.
        """
        for entry in entries:
            if self.reached or entry.index == self.limit_index:
                return
            self._apply(entry)

    def _apply(self, entry: ArchivedEntry) -> None:
        goal, store = self.goal, self.store
        if goal.time_ms is not None and entry.applied_at_ms > goal.time_ms:
            self.reached = True
            return
        batch = _batch(entry)
        proposals = batch.proposals
        fitting = len(proposals)
        if goal.revision is not None and self._may_pass(entry, len(proposals), goal.revision):
            fitting = self._fitting(entry, proposals, goal.revision)
            if fitting < len(proposals):
                self.reached = True
                if fitting == 0:
                    return
        store.apply(entry.index, entry.term, proposals[:fitting], batch.format_version)
        self.index, self.term = entry.index, entry.term
        self.time_ms = entry.applied_at_ms or self.time_ms
        self.entries += 1
        if fitting == len(proposals):
            self._compare(entry)

    def _may_pass(self, entry: ArchivedEntry, proposals: int, revision: int) -> bool:
        """Whether applying the entry may exceed a revision. A proposal creates at most one revision."""
        return entry.revision > revision or (not entry.revision and self.store.revision + proposals > revision)

    def _fitting(self, entry: ArchivedEntry, proposals: Sequence[Proposal], revision: int) -> int:
        """Return how many of the entry's proposals can be applied without exceeding a revision. Tests this on a copy of
        the store."""
        copy = Store()
        copy.restore(self.store.snapshot())
        for count, proposal in enumerate(proposals):
            copy.apply(entry.index + count, entry.term, [proposal])
            if copy.revision > revision:
                return count
        return len(proposals)

    def _compare(self, entry: ArchivedEntry) -> None:
        store = self.store
        right = not entry.revision or store.revision == entry.revision
        if right and (not entry.state_hash or store.hash_at(entry.index) == entry.state_hash):
            return
        raise DivergedError(
            entry.index,
            f"replaying entry {entry.index} gave revision {store.revision} and another state than the cluster had at "
            f"revision {entry.revision}: the entry may belong to a restore, or another version wrote it",
        )


class DivergedError(CorruptStateError):
    """Replaying an entry gave another state than the cluster had. ``index`` is the index of that entry."""

    def __init__(self, index: int, message: str) -> None:
        super().__init__(message)
        self.index = index


def _batch(entry: ArchivedEntry) -> Batch:
    if not entry.HasField("batch"):
        return Batch()
    try:
        return Batch.FromString(entry.batch)
    except DecodeError as error:
        raise CorruptStateError(f"archived entry {entry.index} does not decode: {error}") from error


# -- restore from a single file --------------------------------------------------------------------------------------


_FILE_SUFFIXES: Final = (".qdsnap", ".qdsnap.age", ".age")


def _is_file(source: str) -> bool:
    return source.partition("?")[0].endswith(_FILE_SUFFIXES) if is_url(source) else Path(source).is_file()


def _from_file(source: str, goal: RestoreTarget, keys: BackupKeys, scratch: Path) -> RestoredState:
    path = Path(source)
    if is_url(source):
        parent, _, name = source.partition("?")[0].rpartition("/")
        query = source.partition("?")[2]
        path = scratch / name
        open_objects(parent + (f"?{query}" if query else ""), scratch=scratch).fetch(name, path)
    try:
        with path.open("rb") as file:
            encrypted = is_encrypted(file.read(len(MAGIC)))
        size = path.stat().st_size
    except OSError as error:
        raise ConfigError(f"cannot read {source}: {error.strerror}") from error
    if encrypted:
        check_room(scratch, size, what=f"the decrypted {source}")
        plain = scratch / "opened.qdsnap"
        open_file(path, plain, keys.identities, source)
        path = plain
    info, state_hash = describe_file(path)
    header = info.header
    if goal.revision not in (None, header.revision) or (goal.time_ms or header.created_at_ms) < header.created_at_ms:
        raise NotCoveredError(
            f"{source} is a single snapshot, of revision {header.revision}, {format_time(header.created_at_ms)}; for "
            "another state, give the repository that also contains the log"
        )
    _, chunks = read_snapshot_file(path)
    store = Store()
    store.restore(chunks)
    return RestoredState(
        path=path,
        cluster_id=header.cluster_id,
        revision=header.revision,
        index=header.index,
        term=header.term,
        time_ms=header.created_at_ms,
        keys=store.key_count,
        state_hash=state_hash,
        snapshot=source,
        entries_replayed=0,
    )
