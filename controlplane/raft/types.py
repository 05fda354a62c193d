"""The interface of Raft to the rest of the control plane: protocols and values, without the engine.

``store`` implements :class:`StateMachine` without importing this package (structural typing), and ``app`` connects the
two.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Sequence
from dataclasses import dataclass
from enum import Enum
from typing import NamedTuple, Protocol

from controlplane.pb.quarterdeck.internal.v1.command_pb2 import Proposal


class RaftRole(Enum):
    """A replica's role in its term."""

    FOLLOWER = "follower"
    CANDIDATE = "candidate"
    LEADER = "leader"


class Applied(NamedTuple):
    """The proposal is committed, and applied on this replica. ``reply`` is the state machine's answer, which may be a
    rejection."""

    reply: bytes
    log_index: int


@dataclass(frozen=True, slots=True)
class NeverSent:
    """The write never left this replica, so it is safe to retry as a new write. ``reason`` is text for people."""

    reason: str


@dataclass(frozen=True, slots=True)
class UnknownOutcome:
    """The write may be applied already, may be applied later, or may never be. Retry it only under the same request
    id."""

    reason: str


Outcome = Applied | NeverSent | UnknownOutcome


class SnapshotLoading(Protocol):
    """The state of a snapshot while it is being loaded. The present state stays in use meanwhile."""

    def feed(self, chunk: bytes) -> None:
        """Load the next chunk. This must take only milliseconds, because it blocks the event loop. Raises
        CorruptStateError if the chunk is damaged."""
        ...

    def commit(self) -> None:
        """Replace the present state. Raises CorruptStateError and changes nothing if the loaded state is incomplete."""
        ...


class StateMachine(Protocol):
    """The replicated state. It must be deterministic and total: the same calls give the same state and replies on every
    replica.

    An exception from any method stops the replica.
    """

    def apply(self, index: int, term: int, proposals: Sequence[Proposal], batch_format: int) -> list[bytes]:
        """Apply one committed log entry, a Batch of the given format, and return one reply for each proposal, in order.
        This does no I/O.

        Long work must call ``let_others_run``, where it may pause for other tasks. During a pause, no other entry is
        applied and no snapshot is cut. If a snapshot replaces the state or the replica stops, the call never continues.
        """
        ...

    def snapshot(self) -> Iterable[bytes]:
        """Cut a snapshot of the present state in O(1). The chunks are produced lazily while writes go on."""
        ...

    def restore(self, chunks: Iterable[bytes]) -> None:
        """Replace the whole state with a snapshot. Raises CorruptStateError and changes nothing if the snapshot is
        damaged."""
        ...

    def begin_restore(self) -> SnapshotLoading:
        """Start to replace the state in steps. The present state still serves reads and takes entries until
        :meth:`SnapshotLoading.commit`."""
        ...

    @property
    def applied_index(self) -> int:
        """Index of the last applied entry. It is part of the state and of its snapshot."""
        ...

    @property
    def revision(self) -> int:
        """The state's revision, for people and for the snapshot's header. Raft does not interpret it."""
        ...

    @property
    def snapshot_bytes(self) -> int:
        """Approximate size of a snapshot of the state, as a measure of the work of cutting one."""
        ...


@dataclass(frozen=True, slots=True)
class Member:
    """One replica of the cluster. A member that was added and has not started yet has no name and no endpoints.

    A learner receives the log and answers serializable reads. It does not vote and does not count towards a majority.
    """

    id: int
    name: str
    peer_address: str
    client_endpoint: str
    metrics_endpoint: str = ""
    learner: bool = False


@dataclass(frozen=True, slots=True)
class AddMember:
    """Add a member. The leader makes a new id for it, even if its address belonged to an earlier member. A replica with
    an empty disk has forgotten its vote, and must not come back under its old identity.

    The new member is a learner until it has caught up. Then the leader promotes it to a voter, unless ``learner`` is
    set.
    """

    peer_address: str
    learner: bool = True
    name: str = ""
    client_endpoint: str = ""
    metrics_endpoint: str = ""


@dataclass(frozen=True, slots=True)
class RemoveMember:
    """Remove a member. The member is told of its removal, and stops."""

    member_id: int


@dataclass(frozen=True, slots=True)
class PromoteMember:
    """Make a learner a voter, once it has caught up."""

    member_id: int


@dataclass(frozen=True, slots=True)
class UpdateMember:
    """Change a member's addresses, or set the name and endpoints that it publishes at its first start. None keeps a
    field."""

    member_id: int
    name: str | None = None
    peer_address: str | None = None
    client_endpoint: str | None = None
    metrics_endpoint: str | None = None


MemberChange = AddMember | RemoveMember | PromoteMember | UpdateMember


@dataclass(frozen=True, slots=True)
class RaftStatus:
    """This replica's view of the Raft state at one moment."""

    name: str
    member_id: int
    cluster_id: int
    role: str  # leader | follower | candidate
    leader: str | None  # name
    term: int
    commit_index: int
    applied_index: int
    last_index: int
    snapshot_index: int
    members: tuple[Member, ...]
    ready: bool  # whether the first read barrier has passed
    pending: int  # number of proposals held here
    torn_bytes: int = 0  # bytes cut off the end of the log when this replica started


@dataclass(frozen=True, slots=True)
class LogTail:
    """Consecutive log entries that are committed, and that are applied and durable on this replica.

    Attributes:
        previous_term: term of the entry before the first of these entries.
        entries: (index, term, batch) of each entry. The batch is None if the entry does not concern the state machine.
    """

    previous_term: int
    entries: tuple[tuple[int, int, bytes | None], ...]


#: Called with (term, True) after this replica committed an entry of its own term as leader, and with (term, False)
#: as soon as it stops being leader of that term.
LeadershipListener = Callable[[int, bool], None]
#: Answers a peer's request on a named channel, given the peer's name and the payload. It raises StatusError to refuse.
PeerHandler = Callable[[str, bytes], Awaitable[bytes]]


@dataclass(frozen=True, slots=True)
class SnapshotCut:
    """The result of a requested snapshot. The snapshot holds everything up to the entry ``index`` and up to
    ``revision``. The log that can still be sent to other replicas begins at ``log_first_index``."""

    index: int
    term: int
    revision: int
    size_bytes: int
    log_first_index: int


class RaftHandle(Protocol):
    """One running replica, as the services use it. All methods must be called on its event loop."""

    def propose(
        self, payload: bytes, *, request_id: bytes, timeout_ms: int, first_attempt_index: int = 0, waits: bool = False
    ) -> Awaitable[Outcome]:
        """Replicate one command. Any replica accepts it and forwards it to the leader. The replica that holds the write
        sends it again after a change of leader, under the same request id, until ``timeout_ms`` has passed.

        For a write that was already tried through another replica, ``first_attempt_index`` is a log index from before
        that attempt. 0 means a new write.

        With ``waits``, the leader holds the write until its next entry or heartbeat, but at most for 50 ms.
        """
        ...

    @property
    def applied_s(self) -> float:
        """Monotonic time at which this replica last applied an entry."""
        ...

    async def read_barrier(self, *, timeout_ms: int) -> int:
        """Return once this replica has applied everything that was committed when the call began (ReadIndex, Raft
        dissertation 6.4). One round of messages to a quorum serves all waiting reads.

        Raises:
            StatusError: Unavailable, `etcdserver: no leader` or `etcdserver: request timed out`.
        """
        ...

    async def confirm_commits(self, *, timeout_ms: int) -> None:
        """Like :meth:`read_barrier`, but do not wait for a large entry that is being applied. So the state may lack
        committed entries afterwards: see :meth:`unapplied_writes`."""
        ...

    def unapplied_writes(self, after: int) -> list[tuple[int, bytes]]:
        """The log index and the payload of each write after this index that is committed, but not applied here."""
        ...

    async def change_members(self, change: MemberChange, *, timeout_ms: int) -> tuple[Member, ...]:
        """Change one member, through the log (Raft dissertation 4.1: one server at a time). Any replica accepts the
        change and forwards it to the leader. Returns the members once the change is committed, and applied on this
        replica.

        Raises:
            StatusError: with etcd's code and text: member not found, peer URL already exists, too many learners, the
                learner is not in sync, not enough started members, unhealthy cluster. Unavailable with
                ``unknown_outcome`` if the change may or may not be made.
        """
        ...

    async def transfer_leadership(self, target_id: int | None, *, timeout_ms: int) -> None:
        """Hand leadership over (dissertation 3.10), and return when it has moved. Writes go on meanwhile. With None,
        the leader chooses the follower with the longest log.

        Raises:
            StatusError: FailedPrecondition `etcdserver: not leader` if this replica does not lead, or `etcdserver: bad
                leader transferee` if the target does not vote. Unavailable `etcdserver: request timed out`.
        """
        ...

    def status(self) -> RaftStatus: ...

    @property
    def term(self) -> int:
        """The present term of this replica. Every response carries it, so this is fast, unlike :meth:`status`."""
        ...

    @property
    def is_learner(self) -> bool:
        """Whether this replica is a learner, which does not vote and serves only its status and local reads. This is
        fast, unlike :meth:`status`."""
        ...

    def members_below(self, revision: int) -> list[str]:
        """Names of the members whose version is older than this revision of the peer protocol. Members that this
        replica has not been linked to yet are missing. Entries that a member does not know must not enter the log. This
        is fast."""
        ...

    def on_leadership(self, listener: LeadershipListener) -> None: ...

    def serve(self, channel: str, handler: PeerHandler) -> None:
        """Answer peers' requests on a channel, such as session reports and lease renewals."""
        ...

    async def call(self, peer: str, channel: str, payload: bytes, *, timeout_ms: int) -> bytes:
        """Send a request to a peer by name, which may be this replica itself. Raises StatusError (Unavailable) if the
        peer cannot be reached."""
        ...

    def snapshot_file(self) -> AsyncIterator[bytes]:
        """The bytes of a snapshot file that is cut now. `qd snapshot save` writes this file, and a restore reads it."""
        ...

    async def cut_snapshot(self) -> SnapshotCut:
        """Save a snapshot on this replica of everything that is applied at the time of the call, and drop the log that
        it covers. Returns when the snapshot is durable and the log is dropped.

        Raises:
            StorageError: a disk operation failed. The log is unchanged.
            StoppedError: the replica stopped meanwhile.
        """
        ...


@dataclass(frozen=True, slots=True)
class Failover:
    """The time from the last sign of a working leader until the next leader had applied its first entry."""

    pause_s: float
    ended_ms: int


class RaftLogReader(Protocol):
    """One running replica, as the code that archives its log uses it. All methods must be called on its event loop."""

    @property
    def leads(self) -> bool:
        """Whether this replica has committed an entry of its own term as leader. Another leader may have been elected
        since."""
        ...

    @property
    def durable_index(self) -> int:
        """Index up to which the entries are applied and durable on this replica."""
        ...

    def tail(self, after: int, *, entries_max: int, bytes_max: int) -> LogTail | None:
        """Return the entries after ``after``, up to :attr:`durable_index`, and at least one if there is any. Returns
        None if this replica's log does not hold the entry at ``after``, or no longer does."""
        ...

    def snapshot_file(self) -> AsyncIterator[bytes]:
        """See :class:`RaftHandle`. The file may contain entries that are not durable on this replica yet: see
        :attr:`durable_index`."""
        ...
