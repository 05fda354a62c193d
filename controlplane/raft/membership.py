"""The members of the cluster, and how they change: one member at a time, through the log.

This follows chapter 4 of Ongaro's dissertation. Learners and error texts are those of etcd. Rules that may surprise:

* A CONFIG entry holds the whole membership. It is in force as soon as it is in a log, committed or not. If the log is
  truncated before it, the previous membership is in force again. Two consecutive memberships differ in at most one
  voter, so any two majorities of them share a member.
* The ids of removed members stay in the membership, because these members may never come back.
* A member that is added as a voter starts as a learner. It may never be started, and a quorum must not depend on it
  before it has the log. The membership records that the promotion is pending, and the leader promotes the member when
  it can.
* The start-up settings define the members only at the first start. After that, the file ``founding`` beside the log
  defines them, until the log or a snapshot contains a membership::

      file = magic 8 | format version u32 | CRC u32 | cluster id u64 | member id u64 | Membership (raft.proto)

  The CRC covers the bytes after it. Before format 2, the file began with the CRC and had neither magic nor version.
"""

from __future__ import annotations

import hashlib
import struct
import zlib
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Final

from google.protobuf.message import DecodeError

from controlplane.base import failpoints
from controlplane.base.errors import Code, ConfigError, CorruptStateError, StatusError, StorageError
from controlplane.pb.quarterdeck.internal.v1 import raft_pb2
from controlplane.pb.quarterdeck.internal.v1.snapshot_pb2 import SnapshotHeader, SnapshotMember
from controlplane.raft.disk import Disk, read_all
from controlplane.raft.types import AddMember, Member, MemberChange, PromoteMember, RemoveMember, UpdateMember

#: Most learners in a cluster. The leader sends every learner the whole log. etcd's default is one, but here learners
#: also serve the API, as non-voting replicas.
LEARNERS_MAX: Final = 4
#: Number of changes that are remembered, so that a retry is recognized.
_ATTEMPTS_KEPT: Final = 64
#: Prefix of the attempt id of a pending promotion. The member's id follows.
_OWED: Final = b"promote "


@dataclass(frozen=True, slots=True)
class Removed:
    """A removed member. ``index`` is the index of the CONFIG entry that removed it."""

    id: int
    name: str
    index: int


@dataclass(frozen=True, slots=True)
class Membership:
    """The members, sorted by id, and the removed members and recent changes that must be remembered."""

    members: tuple[Member, ...]
    removed: tuple[Removed, ...] = ()
    attempts: tuple[bytes, ...] = ()

    @property
    def voters(self) -> frozenset[int]:
        return frozenset(m.id for m in self.members if not m.learner)

    @property
    def learners(self) -> frozenset[int]:
        return frozenset(m.id for m in self.members if m.learner)

    @property
    def joining(self) -> frozenset[int]:
        """The learners that were added as voters, and will be promoted."""
        return frozenset(member_id for member_id in self.learners if _owed(member_id) in self.attempts)

    def get(self, member_id: int) -> Member | None:
        return next((m for m in self.members if m.id == member_id), None)

    def removal_of(self, member_id: int) -> Removed | None:
        return next((r for r in self.removed if r.id == member_id), None)

    def changed(self, change: MemberChange, *, attempt_id: bytes, index: int) -> Membership:
        """Return the membership after ``change``, which will be the log entry at ``index``.

        Raises:
            StatusError: the change does not fit the members. Codes and texts are etcd's.
        """
        owed = {_owed(member_id) for member_id in self.joining}
        if isinstance(change, AddMember):
            after = self._added(change, attempt_id)
            if not change.learner:
                owed.add(_owed(_new_id(change.peer_address, attempt_id)))
        elif isinstance(change, RemoveMember):
            after = self._removed(self._need(change.member_id), index)
        elif isinstance(change, PromoteMember):
            member = self._need(change.member_id)
            if not member.learner:
                raise _failed("can only promote a learner member")
            after = self._with(replace(member, learner=False))
        else:
            after = self._updated(self._need(change.member_id), change)
        # Pending promotions are stored as the newest attempts, so that they are never dropped.
        done = [attempt for attempt in self.attempts if attempt not in owed]
        return replace(after, attempts=(*done, attempt_id, *sorted(owed))[-_ATTEMPTS_KEPT:])

    def _need(self, member_id: int) -> Member:
        member = self.get(member_id)
        if member is None:
            raise StatusError(Code.NOT_FOUND, "etcdserver: member not found")
        return member

    def _with(self, member: Member) -> Membership:
        others = [m for m in self.members if m.id != member.id]
        return replace(self, members=tuple(sorted([*others, member], key=lambda m: m.id)))

    def _check_unique(self, member_id: int, name: str, peer_address: str) -> None:
        for other in self.members:
            if other.id == member_id:
                continue
            if other.peer_address == peer_address:
                raise _failed("Peer URLs already exists")
            if name and other.name == name:
                raise StatusError(Code.FAILED_PRECONDITION, f"quarterdeck: a member named {name!r} already exists")

    def _added(self, change: AddMember, attempt_id: bytes) -> Membership:
        member_id = _new_id(change.peer_address, attempt_id)
        self._check_unique(member_id, change.name, change.peer_address)
        if self.get(member_id) is not None or self.removal_of(member_id) is not None:
            raise _failed("member ID already exist")
        if change.learner and len(self.learners - self.joining) >= LEARNERS_MAX:
            raise _failed("too many learner members in cluster")
        return self._with(
            Member(
                member_id,
                change.name,
                change.peer_address,
                change.client_endpoint,
                change.metrics_endpoint,
                learner=True,
            )
        )

    def _removed(self, member: Member, index: int) -> Membership:
        if self.voters == {member.id}:
            raise _failed("re-configuration failed due to not enough started members")
        return replace(
            self,
            members=tuple(m for m in self.members if m.id != member.id),
            removed=(*self.removed, Removed(member.id, member.name, index)),
        )

    def _updated(self, member: Member, change: UpdateMember) -> Membership:
        after = replace(
            member,
            name=member.name if change.name is None else change.name,
            peer_address=member.peer_address if change.peer_address is None else change.peer_address,
            client_endpoint=member.client_endpoint if change.client_endpoint is None else change.client_endpoint,
            metrics_endpoint=member.metrics_endpoint if change.metrics_endpoint is None else change.metrics_endpoint,
        )
        self._check_unique(after.id, after.name, after.peer_address)
        return self._with(after)

    # -- bytes -------------------------------------------------------------------------------------------------

    def encode(self) -> bytes:
        """Encode the data of a CONFIG entry. The bytes are the same on every replica."""
        return raft_pb2.Membership(
            members=to_wire(self.members),
            removed=[raft_pb2.RemovedMember(id=r.id, name=r.name, index=r.index) for r in self.removed],
            attempts=[raft_pb2.MembershipAttempt(id=a) for a in self.attempts],
        ).SerializeToString(deterministic=True)

    @classmethod
    def decode(cls, data: bytes) -> Membership:
        """Decode the data of a CONFIG entry. Raises CorruptStateError if the bytes are not a membership."""
        try:
            wire = raft_pb2.Membership.FromString(data)
        except DecodeError as error:
            raise CorruptStateError(f"a membership entry of the log cannot be read: {error}") from error
        if not wire.members:
            raise CorruptStateError("a membership entry of the log has no members")
        return cls(
            _from_wire(wire.members),
            tuple(Removed(r.id, r.name, r.index) for r in wire.removed),
            tuple(a.id for a in wire.attempts),
        )


def to_wire(members: Iterable[Member]) -> list[SnapshotMember]:
    """Convert members to the form used in a snapshot's header."""
    return [
        SnapshotMember(
            id=m.id,
            name=m.name,
            peer_address=m.peer_address,
            client_endpoint=m.client_endpoint,
            metrics_endpoint=m.metrics_endpoint,
            learner=m.learner,
        )
        for m in members
    ]


def _from_wire(members: Iterable[SnapshotMember]) -> tuple[Member, ...]:
    made = [Member(m.id, m.name, m.peer_address, m.client_endpoint, m.metrics_endpoint, m.learner) for m in members]
    return tuple(sorted(made, key=lambda m: m.id))


def membership_of(header: SnapshotHeader) -> Membership:
    """The membership at a snapshot's index."""
    return Membership.decode(header.membership) if header.membership else Membership(_from_wire(header.members))


def _failed(text: str) -> StatusError:
    return StatusError(Code.FAILED_PRECONDITION, f"etcdserver: {text}")


def _owed(member_id: int) -> bytes:
    return _OWED + member_id.to_bytes(8, "big")


def _new_id(peer_address: str, attempt_id: bytes) -> int:
    digest = hashlib.sha256(b"\0".join([b"added member", peer_address.encode(), attempt_id])).digest()
    # The id has 63 bits because some etcd clients print ids as signed numbers. It is never 0, which means "none" in
    # Raft.
    return (int.from_bytes(digest[:8], "big") >> 1) or 1


class Memberships:
    """The memberships of one log: the one at its start, and those of its CONFIG entries.

    Args:
        base: the membership of the founding, or of the snapshot before the log.
        index: index of the last entry that ``base`` includes.
    """

    def __init__(self, base: Membership, index: int) -> None:
        self._known: list[tuple[int, int, Membership]] = [(index, 0, base)]
        #: The membership in force: the newest one, committed or not.
        self.active = base
        #: Index of the entry that holds the active membership, or of the log's start if no entry does.
        self.active_index = index

    def at(self, index: int) -> Membership:
        """Return the membership that was in force when ``index`` was the end of the log. Memberships before the newest
        committed one are forgotten; for them, the oldest known one is returned."""
        return next((membership for known, _, membership in reversed(self._known) if known <= index), self._known[0][2])

    @property
    def all(self) -> Sequence[Membership]:
        """The memberships that are in force or may come back into force, oldest first."""
        return [membership for _, _, membership in self._known]

    def add(self, index: int, term: int, membership: Membership) -> None:
        """Add the membership of a CONFIG entry that is now in the log."""
        if index > self.active_index:
            self._known.append((index, term, membership))
            self._activate()

    def revert(self, term_at: Callable[[int], int | None]) -> bool:
        """Forget memberships whose entries are no longer in the log. Returns whether there were any."""
        before = len(self._known)
        while len(self._known) > 1 and term_at(self._known[-1][0]) != self._known[-1][1]:
            self._known.pop()
        self._activate()
        return len(self._known) < before

    def committed(self, index: int) -> None:
        """Forget memberships that can no longer come back into force, now that the log is committed up to ``index``."""
        while len(self._known) > 1 and self._known[1][0] <= index:
            self._known.pop(0)
        # From now on, the log may be compacted past the entry of the oldest membership left. :meth:`revert` does not
        # look up that entry.

    def restart(self, membership: Membership, index: int) -> None:
        """Continue from a snapshot of ``index``. Memberships of later entries are kept, because the log may keep these
        entries."""
        later = [known for known in self._known if known[0] > index]
        self._known = [(index, 0, membership), *later]
        self._activate()

    def _activate(self) -> None:
        self.active_index, _, self.active = self._known[-1]


FORMAT_VERSION = 2

FOUNDING_FILE = "founding"
_TEMP = "founding.tmp"
_MAGIC = b"QDFOUND\n"
_VERSION = struct.Struct("<I")
#: The founding file of a replica whose state is in etcd. No release starts a new, empty cluster in such a directory.
FOUNDING_ON_ETCD = _MAGIC + _VERSION.pack(0xE7CD)
_CRC = struct.Struct("<I")
_IDS = struct.Struct("<QQ")


@dataclass(frozen=True, slots=True)
class Founding:
    """A replica's cluster, id and members at its first start."""

    cluster_id: int
    member_id: int
    membership: Membership


def write_founding(disk: Disk, founding: Founding) -> None:
    """Write the founding file. It is durable when this returns. Call this before the log is created. Raises
    StorageError."""
    data = _IDS.pack(founding.cluster_id, founding.member_id) + founding.membership.encode()
    if disk.exists(_TEMP):
        disk.remove(_TEMP)
    file = disk.open_append(_TEMP)
    try:
        file.append(_MAGIC + _VERSION.pack(FORMAT_VERSION) + _CRC.pack(zlib.crc32(data)) + data)
        failpoints.hit("founding.write.after")
        file.sync()
    finally:
        file.close()
    failpoints.hit("founding.sync.after")
    disk.rename(_TEMP, FOUNDING_FILE)
    failpoints.hit("founding.rename.after")
    disk.fsync_dir("")
    failpoints.hit("founding.dirsync.after")


def read_founding(disk: Disk) -> Founding | None:
    """Read the founding file. Returns None if the directory was made by version 0.1 or seeded from a snapshot.

    Raises:
        CorruptStateError: the file is damaged.
        ConfigError: a newer version wrote the file.
    """
    if not disk.exists(FOUNDING_FILE):
        return None
    return _decode(read_all(disk, FOUNDING_FILE), disk.locate(FOUNDING_FILE))


def peek_founding(data_dir: Path) -> Founding | None:
    """Read the founding file of a directory that is not opened as a :class:`Disk`, and may not exist. Raises the errors
    of :func:`read_founding`, and StorageError."""
    path = data_dir / FOUNDING_FILE
    try:
        whole = path.read_bytes()
    except FileNotFoundError:
        return None
    except OSError as error:
        raise StorageError(f"{path} cannot be read: {error.strerror}", errno=error.errno or 0) from error
    return _decode(whole, str(path))


def _decode(whole: bytes, where: str) -> Founding:
    if whole == FOUNDING_ON_ETCD:
        raise ConfigError(f"{where} says that the state is in etcd, so this replica needs its store.json, or --store")
    at = 0
    if whole.startswith(_MAGIC) and len(whole) >= len(_MAGIC) + _VERSION.size:
        at = len(_MAGIC) + _VERSION.size
        (version,) = _VERSION.unpack(whole[len(_MAGIC) : at])
        if version > FORMAT_VERSION:
            raise ConfigError(
                f"{where} has format {version}, this version reads up to {FORMAT_VERSION}; start the newer version "
                f"that wrote it"
            )
    data = whole[at + _CRC.size :]
    if len(data) <= _IDS.size or _CRC.unpack(whole[at : at + _CRC.size])[0] != zlib.crc32(data):
        raise CorruptStateError(f"{where} is damaged. Replace this member")
    cluster_id, member_id = _IDS.unpack(data[: _IDS.size])
    return Founding(cluster_id, member_id, Membership.decode(data[_IDS.size :]))
