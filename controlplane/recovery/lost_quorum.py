"""Rebuild a cluster from a survivor after its majority is lost for good. `qd recover` does this while no replica runs.

Raft cannot do this, because it decides nothing without a majority. So a person must decide, and must know what may be
lost. First call :func:`inspect` for each survivor's directory. Then :func:`plan` chooses the survivor to continue from
and lists what may be lost. Then call :func:`recover`. The first two functions change nothing, and the last one keeps a
copy of everything that it replaces.

The survivor with the highest (term, index) has every committed entry that any of the other survivors has (Raft's
election rule, section 5.4.1). Its whole log becomes the cluster's log, including entries at the end that were not
acknowledged, and it becomes the only member. All other members are recorded as removed. A removed member that returns
with its old data is told of its removal and stops, so the old members cannot form a quorum.

If acknowledged writes may be lost, the recovery is a restore of the survivor's state: it is counted, revisions jump
forward, and every watch ends. Otherwise the lost revisions would be used again, and clients' caches would be wrong.

The new state replaces the old one in the data directory in an order that can be undone after a stop at any moment:

    recovery.tmp/             the new state, complete and synced before the first move
    CORRUPT                   exists while the directory may contain both old and new files (`quarantine`)
    before-recovery-STAMP/    the old state
"""

from __future__ import annotations

import contextlib
import json
import logging
import os
import shutil
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from datetime import UTC, datetime
from pathlib import Path
from typing import Final

from controlplane.base import failpoints
from controlplane.base.clock import Clock
from controlplane.base.errors import ConfigError, CorruptStateError, StorageError
from controlplane.base.files.presence import exists
from controlplane.base.host.system import sync_to_disk
from controlplane.base.limits import RESTORE_REVISIONS
from controlplane.pb.quarterdeck.internal.v1.command_pb2 import Batch
from controlplane.pb.quarterdeck.internal.v1.snapshot_pb2 import SnapshotHeader
from controlplane.raft.disk import RealDisk
from controlplane.raft.log import Entry, LogOwner, identity_on_disk, read_log
from controlplane.raft.membership import (
    Founding,
    Membership,
    Removed,
    membership_of,
    read_founding,
    to_wire,
    write_founding,
)
from controlplane.raft.proposals import decode_batch
from controlplane.raft.snapshots import SnapshotRef, SnapshotStore, seed_data_dir
from controlplane.raft.storage import newest_valid, supersede, superseded
from controlplane.raft.types import Member
from controlplane.recovery import quarantine
from controlplane.recovery.installation import count_restore
from controlplane.recovery.snapshot_file import write_snapshot
from controlplane.store.snapshot import load, restored_state
from controlplane.store.store import Store

_log = logging.getLogger("quarterdeck.recover")
WORKSPACE: Final = "recovery.tmp"
#: Added to the survivor's term. The lost members may have reached terms that the survivor never heard of, and this
#: number exceeds any such difference. Entries are identified by index and term, both by a replica that returns and in
#: an archive of the lost cluster's log.
TERM_BUMP = 1_000_000
RECORD_NAME = "recovery.json"
#: Format version of the record. No program reads the record back.
RECORD_VERSION = 1
#: Files and folders of a data directory that a recovery replaces.
_REPLACED = ("wal", "snapshots", "founding", RECORD_NAME)
_COMMAND, _CONFIG = b"\x00", b"\x02"


@dataclass(frozen=True, slots=True)
class Survivor:
    """The contents of one stopped replica's data directory. ``commit_index`` is a lower bound: more entries may be
    committed. ``superseded`` is the reason why this replica can never start again, if an earlier recovery chose another
    survivor."""

    data_dir: Path
    identity: LogOwner
    membership: Membership
    term: int  # of the log's last entry
    index: int  # of the log's last entry
    commit_index: int
    current_term: int
    snapshot: SnapshotRef | None
    entries: Sequence[Entry]
    superseded: str | None

    @property
    def name(self) -> str:
        me = self.membership.get(self.identity.member_id)
        return me.name if me is not None and me.name else f"{self.identity.member_id:x}"


@dataclass(frozen=True, slots=True)
class RecoveryPlan:
    """The planned recovery. ``lost``: members whose directory was not given."""

    chosen: Survivor
    others: tuple[Survivor, ...]
    lost: tuple[Member, ...]

    @property
    def nothing_acknowledged_is_lost(self) -> bool:
        """Whether every possible majority includes at least one survivor."""
        voters = self.chosen.membership.voters
        present = {s.identity.member_id for s in (self.chosen, *self.others)} & voters
        return len(voters) - len(present) < len(voters) // 2 + 1

    @property
    def had_quorum(self) -> bool:
        """Whether the survivors are a majority. Then they need no recovery."""
        voters = self.chosen.membership.voters
        present = {s.identity.member_id for s in (self.chosen, *self.others)} & voters
        return len(present) > len(voters) // 2

    def warnings(self) -> list[str]:
        """Describe the possible losses, for the person who decides."""
        chosen = self.chosen
        said = []
        if self.nothing_acknowledged_is_lost:
            said.append("no acknowledged write is lost, because every majority of the members includes a survivor")
        else:
            said.append(
                f"LOST: all writes that were acknowledged after entry {chosen.index} and stored only by "
                f"{', '.join(m.name or f'{m.id:x}' for m in self.lost)}. Their number is unknown"
            )
            said.append("clients see this as a restore: revisions jump, watches end, and leases are not renewed")
        if chosen.index > chosen.commit_index:
            said.append(
                f"KEPT: entries {chosen.commit_index + 1} to {chosen.index} of {chosen.name} may never have been "
                "acknowledged (their clients received an error or no answer); they become part of the state"
            )
        if self.had_quorum:
            said.append("the survivors are a majority: start them, and the cluster works again without this recovery")
        said.append(
            "never start the other members with their old data again: move it aside, and add them as new members"
        )
        return said


def inspect(data_dir: Path) -> Survivor:
    """Read a stopped replica's directory without changing its log and snapshots. If an earlier recovery was
    interrupted, its moves are undone first.

    Raises:
        ConfigError: the directory is in use, or is no data directory.
        CorruptStateError: the directory is damaged, or its state differed from the other replicas' state. It cannot be
            used as a survivor.
        StorageError: the disk reported an error.
    """
    with _opened(data_dir) as disk:
        if undo_moves(data_dir, _REPLACED):
            _log.warning("an interrupted recovery is undone data_dir=%s", data_dir)
        return _inspect(disk, data_dir)


@contextlib.contextmanager
def _opened(data_dir: Path) -> Iterator[RealDisk]:
    disk = RealDisk(data_dir)
    try:
        yield disk
    finally:
        disk.close()


def _inspect(disk: RealDisk, data_dir: Path) -> Survivor:
    identity = identity_on_disk(disk)
    if identity is None:
        raise ConfigError(f"{data_dir} contains no log")
    recovered = read_log(disk, identity).recovered
    founding = read_founding(disk)
    info, damaged = newest_valid(SnapshotStore(disk), identity)
    entries = recovered.entries
    at = info.header.index if info is not None else 0
    if recovered.first_index > at + 1:
        reason = f" ({'; '.join(map(str, damaged.values()))})" if damaged else ""
        raise CorruptStateError(
            f"{data_dir}: the log begins at entry {recovered.first_index} and no usable snapshot contains the entries "
            f"before it{reason}; this replica cannot be used for the recovery"
        )
    behind = [entry for entry in entries if entry[1] > at]
    membership = membership_of(info.header) if info is not None else founding.membership if founding else None
    for command, _, _ in behind:
        if command[:1] == _CONFIG:
            membership = Membership.decode(command[1:])
    if membership is None or not membership.members:
        raise ConfigError(
            f"{data_dir} does not record the members of the cluster, because an old version wrote it; restore a "
            "snapshot instead"
        )
    last_index, last_term = (behind[-1][1], behind[-1][2]) if behind else (at, info.header.term if info else 0)
    commit_index = min(max(at, recovered.hard_state.commit_index), last_index)
    ref = SnapshotRef(info.header.index, info.header.term) if info is not None else None
    term = recovered.hard_state.term
    return Survivor(
        data_dir, identity, membership, last_term, last_index, commit_index, term, ref, behind, superseded(disk)
    )


def plan(survivors: Sequence[Survivor]) -> RecoveryPlan:
    """Choose the survivor to continue from. Among equal survivors, prefer one that may start. An interrupted recovery
    may have superseded the others already, so a second attempt chooses the same survivor.

    Raises:
        ConfigError: the directories are not of different members of one cluster, they are empty, or the survivor with
            the most entries is superseded.
    """
    ids = {s.identity.member_id for s in survivors}
    clusters = {s.identity.cluster_id for s in survivors}
    if len(clusters) != 1 or len(ids) != len(survivors):
        raise ConfigError("the data directories do not belong to different members of the same cluster")
    chosen, *others = sorted(
        survivors, key=lambda s: (s.term, s.index, s.commit_index, s.superseded is None), reverse=True
    )
    if chosen.index < 1:
        raise ConfigError("no survivor has any data; start a new cluster")
    if chosen.superseded is not None:
        raise ConfigError(
            f"{chosen.data_dir} is superseded: {chosen.superseded}. It lacks all later acknowledged writes. Run the "
            "recovery on the newer data directory, or restore a snapshot; only if both are lost, remove the file "
            f"named superseded from {chosen.data_dir}"
        )
    lost = tuple(m for m in chosen.membership.members if m.id not in ids)
    return RecoveryPlan(chosen, tuple(others), lost)


def recover(decided: RecoveryPlan, *, clock: Clock) -> Path:
    """Carry out the plan: the chosen survivor becomes the only member, and the replicas of the other directories refuse
    to start from now on.

    Returns:
        the folder that keeps the old state of the chosen directory.

    Raises:
        ConfigError: a directory is in use, or has changed since it was inspected.
        CorruptStateError, StorageError: see :func:`inspect`. After an interrupted recovery, the chosen directory is
            unchanged or refuses to start. In both cases the recovery can be repeated.
    """
    chosen = decided.chosen
    data_dir = chosen.data_dir
    with contextlib.ExitStack() as held:
        disk = held.enter_context(_opened(data_dir))
        others = [held.enter_context(_opened(other.data_dir)) for other in decided.others]
        now = _inspect(disk, data_dir)
        if (now.term, now.index, now.identity) != (chosen.term, chosen.index, chosen.identity):
            raise ConfigError(f"{data_dir} has changed since it was inspected; run the command again")
        backup = _rewrite(disk, now, decided, clock)
        for other in others:
            supersede(other, f"the cluster continued from {chosen.name} at entry {chosen.index}, after a lost quorum")
            failpoints.hit("recover.supersede.after")
        # Finish only after the others are superseded: a stop before this point never leaves two directories that can
        # both start.
        finish_moves(data_dir)
    _log.warning(
        "lost quorum recovered member=%s index=%d term=%d commit=%d backup=%s",
        chosen.name, chosen.index, chosen.term, chosen.commit_index, backup,
    )  # fmt: skip
    return backup


def save_state(survivor: Survivor, path: Path, *, time_ms: int) -> None:
    """Write a survivor's state to a snapshot file. Raises the errors of :func:`inspect`."""
    with _opened(survivor.data_dir) as disk:
        store = _state(disk, survivor)
    write_snapshot(path, _header(survivor, survivor.membership, store, time_ms), store)


def _header(chosen: Survivor, membership: Membership, store: Store, time_ms: int) -> SnapshotHeader:
    return SnapshotHeader(
        cluster_id=chosen.identity.cluster_id,
        members=to_wire(membership.members),
        membership=membership.encode(),
        index=chosen.index,
        term=chosen.term,
        revision=store.revision,
        created_at_ms=time_ms,
    )


def _rewrite(disk: RealDisk, chosen: Survivor, decided: RecoveryPlan, clock: Clock) -> Path:
    membership = _alone(chosen)
    store = _state(disk, chosen)
    header = _header(chosen, membership, store, clock.wall_ms())
    term = chosen.current_term + TERM_BUMP
    state: Iterable[bytes] = store.snapshot()
    if not decided.nothing_acknowledged_is_lost:
        # Skip one log index, so that the archive cannot continue across the jump of the revision.
        header.index += 1
        header.term = term
        header.revision += RESTORE_REVISIONS
        loaded = load(state)
        count_restore(loaded, is_recovery=True)
        state = restored_state(loaded, revision_bump=RESTORE_REVISIONS, applied_index=header.index)
    workspace = chosen.data_dir / WORKSPACE
    stamp = datetime.fromtimestamp(clock.wall_ms() / 1000, UTC).strftime("%Y%m%dT%H%M%S.%fZ")
    backup = backup_of(chosen.data_dir, stamp)
    record = {
        "version": RECORD_VERSION,
        "at": stamp,
        "member": chosen.name,
        "term": chosen.term,
        "index": chosen.index,
        "committed_for_certain": chosen.commit_index,
        "state_hash": store.state_hash(),
        "removed": [r.name or f"{r.id:x}" for r in membership.removed],
        "said": decided.warnings(),
        "backup": str(backup),
    }
    try:
        shutil.rmtree(workspace, ignore_errors=True)
        with contextlib.closing(RealDisk(workspace, create=True)) as made:
            seed_data_dir(made, chosen.identity, header, state, term=term)
            write_founding(made, Founding(chosen.identity.cluster_id, chosen.identity.member_id, membership))
        _write(workspace / RECORD_NAME, json.dumps(record, indent=2) + "\n")
    except OSError as error:
        raise StorageError(f"cannot prepare {workspace}: {error}", errno=error.errno or 0) from error
    failpoints.hit("recover.prepare.after")
    begin_moves(chosen.data_dir, _REPLACED, backup)
    return backup


def _alone(chosen: Survivor) -> Membership:
    """Return the membership with the chosen survivor as the only member. All other members are recorded as removed."""
    old = chosen.membership
    me = old.get(chosen.identity.member_id)
    if me is None:
        raise ConfigError(
            f"{chosen.data_dir}: this replica was already removed from the cluster; choose another survivor"
        )
    gone = tuple(Removed(m.id, m.name, chosen.index) for m in old.members if m.id != me.id)
    return replace(old, members=(replace(me, learner=False),), removed=(*old.removed, *gone))


def _state(disk: RealDisk, chosen: Survivor) -> Store:
    """Load the newest snapshot and apply every later log entry."""
    store = Store(cluster_id=chosen.identity.cluster_id)
    if chosen.snapshot is not None:
        store.restore(SnapshotStore(disk).chunks(chosen.snapshot))
    for command, index, term in chosen.entries:
        batch = decode_batch(command[1:]) if command[:1] == _COMMAND else Batch()
        store.apply(index, term, batch.proposals, batch.format_version)
    return store


def _write(path: Path, text: str) -> None:
    with path.open("w") as file:
        file.write(text)
        file.flush()
        sync_to_disk(file.fileno())


# -- replace the old state with the new one; the caller holds the directory's lock -----------------------------------


#: The reason in the quarantine mark. The name of the backup folder follows it. Never change the text, because marks of
#: older versions contain it.
_REASON: Final = "a recovery was cut short here; run qd recover again, which first puts back what there was, from "


def backup_of(data_dir: Path, stamp: str) -> Path:
    """Return the path of the folder that keeps the old state."""
    return data_dir / f"before-recovery-{stamp}"


def begin_moves(data_dir: Path, names: tuple[str, ...], backup: Path) -> None:
    """Move the files ``names`` from the directory to ``backup``, and their new versions from the workspace to the
    directory. No replica starts on the directory until :func:`finish_moves`.

    Raises:
        StorageError: the disk reported an error. :func:`undo_moves` moves the files back.
    """
    try:
        # Sync the workspace first: ``undo_moves`` assumes that a file missing from it was moved to the data directory.
        _sync(data_dir / WORKSPACE)
        backup.mkdir(mode=0o700)
        _sync(data_dir)
        quarantine.impose(data_dir, _REASON + backup.name)
        for name in names:
            if exists(data_dir / name):
                os.rename(data_dir / name, backup / name)
                failpoints.hit("recover.old.after")
            _sync(backup)
            _sync(data_dir)
            os.rename(data_dir / WORKSPACE / name, data_dir / name)
            failpoints.hit("recover.new.after")
            _sync(data_dir / WORKSPACE)
            _sync(data_dir)
    except OSError as error:
        raise StorageError(f"cannot rewrite {data_dir}: {error}", errno=error.errno or 0) from error


def finish_moves(data_dir: Path) -> None:
    """Allow the replica to start from the new state. The change is durable when this returns. Raises StorageError."""
    try:
        quarantine.lift(data_dir)
        failpoints.hit("recover.lift.after")
        shutil.rmtree(data_dir / WORKSPACE)
        _sync(data_dir)
    except OSError as error:
        raise StorageError(f"cannot finish the recovery of {data_dir}: {error}", errno=error.errno or 0) from error


def refuse_interrupted(data_dir: Path) -> None:
    """Raise ConfigError if :func:`inspect` would move files, which a dry run must not do."""
    if (quarantine.reason(data_dir) or "").startswith(_REASON):
        raise ConfigError(
            f"a recovery of {data_dir} was interrupted: run this without --dry-run, which first puts the old files back"
        )


def undo_moves(data_dir: Path, names: tuple[str, ...]) -> bool:
    """Undo the moves of an interrupted recovery. Return whether there were any. If the undo itself is interrupted, the
    next call continues it.

    Raises:
        CorruptStateError: the directory is quarantined for another reason, and its state is not trusted.
        StorageError: the disk reported an error.
    """
    why = quarantine.reason(data_dir) or ""
    if not why.startswith(_REASON):
        quarantine.check(data_dir)
        return False
    backup = data_dir / why.removeprefix(_REASON)
    try:
        for name in names:
            prepared = data_dir / WORKSPACE / name
            if not exists(prepared):  # it was moved to the data directory
                os.rename(data_dir / name, prepared)
            if exists(backup / name):
                os.rename(backup / name, data_dir / name)
            failpoints.hit("recover.undo.after")
        _sync(data_dir / WORKSPACE)
        _sync(backup)
        _sync(data_dir)
        quarantine.lift(data_dir)
        backup.rmdir()
    except OSError as error:
        raise StorageError(f"cannot restore the old state of {data_dir}: {error}", errno=error.errno or 0) from error
    return True


def _sync(directory: Path) -> None:
    descriptor = os.open(directory, os.O_RDONLY | os.O_DIRECTORY)
    try:
        sync_to_disk(descriptor)
    finally:
        os.close(descriptor)
