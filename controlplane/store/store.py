"""The state machine: applies committed log entries, and serves reads and watches of the applied state.

All replicas apply the same entries, and only this keeps their states equal. Therefore apply must be deterministic: its
result may depend only on the state and the entry. It must not use the clock, randomness, I/O, or the order of a set. A
replica that read its own clock would grant requests that others refuse, and its state would differ from then on. The
proposer makes all decisions that depend on time or randomness, such as a lease's id or its expiry, and writes them into
the command.

* A command that cannot be decoded, or that the state refuses, is answered with a Rejection and changes nothing. Any
  other exception is a defect. It is not caught in apply, and stops the replica before it can answer from a state that
  the others do not have.
* Each proposal that changes keys makes one revision. A proposal without effect makes none.
* A request id takes effect at most once (``applied_log``).

All calls come from one event loop. Only apply may pause, at ``let_others_run``, so that a large entry does not block
the loop. Pauses change nothing in its result. Invariant: during a pause, readers and watchers see only whole proposals.
They read the keyspace at its committed revision, and a proposal changes the other tables only after its last pause
before the commit. The exceptions are snapshots and the keys of a lease: they must wait while ``is_mid_entry`` is set.

This class satisfies ``controlplane.raft.types.StateMachine`` without importing it.
"""

from __future__ import annotations

from collections.abc import Callable, Generator, Iterable, Iterator, Sequence
from typing import Final

from google.protobuf.message import DecodeError

from controlplane.base.errors import CorruptStateError, StatusError, StoppedError
from controlplane.base.event_loop.cooperative import in_steps, let_others_run
from controlplane.base.formats.encoding import BATCH_FORMAT_VERSION, HASHED_WHOLE_FORMAT
from controlplane.base.limits import LEASE_TTL_S_MAX
from controlplane.pb.etcd import rpc_pb2 as e
from controlplane.pb.quarterdeck.internal.v1.command_pb2 import (
    Command,
    Proposal,
    Rejection,
    Reply,
    RestoreBegin,
    RestoreChunk,
    RestoreCommit,
    RestoreProgress,
)
from controlplane.pb.quarterdeck.internal.v1.state_pb2 import StateHeader
from controlplane.pb.quarterdeck.internal.v1.stores_pb2 import EarlierRequests
from controlplane.store import errors, snapshot, txn
from controlplane.store.applied_log import Dedup, StateHash
from controlplane.store.auth import Auth, permit
from controlplane.store.errors import OLD_REVISION_TEXT, USER_EMPTY_TEXT
from controlplane.store.keyspace import Keyspace, KeyspaceHistory
from controlplane.store.leases import LEASE_BYTES, Lease, Leases, in_order
from controlplane.store.restores import Restores, restores_in
from controlplane.store.snapshot import PendingRestore, SnapshotState
from controlplane.store.txn import (
    Scan,
    is_large_range,
    keys_read,
    read_txn,
    run_delete,
    run_plain_put,
    run_put,
    run_range,
    run_txn,
)
from controlplane.store.watch import Watchers
from controlplane.store.wire import delete_reply, plain_put

#: Number of compacted events that are freed with each log entry, which takes about a millisecond.
_SWEEP_EVENTS_PER_ENTRY: Final = 256
#: Number of keys of replaced states that are freed with each log entry.
_DISMANTLE_KEYS_PER_ENTRY: Final = 512
#: Rejections that are not remembered, because they depend on the auth store as it was at that time.
_STALE: Final = (OLD_REVISION_TEXT, USER_EMPTY_TEXT)
_RESTORE_ID_BYTES: Final = 16
#: Highest revision of a snapshot that may be restored. Restoring adds to this number, and the sum must still be a valid
#: revision. Otherwise apply would fail on all replicas.
_RESTORE_REVISION_MAX: Final = 1 << 62


class Store:
    """The applied state of one replica. ``alarms``, ``auth``, ``leases`` and ``watches`` are the live tables: other
    modules may read them but must not change them."""

    def __init__(self, *, cluster_id: int = 0) -> None:
        self.cluster_id = cluster_id
        #: Whether an entry was begun and not finished.
        self.is_mid_entry = False
        self._applied_index = 0
        self._term = 0
        self._keyspace = Keyspace()
        self._dedup = Dedup()
        self._hash = StateHash()
        self.alarms = Alarms()
        self.auth = Auth()
        self.leases = Leases()
        self.watches = Watchers(self._keyspace)
        #: The state of a snapshot that is being restored and will replace this one.
        self._pending: PendingRestore | None = None
        #: Replaced or abandoned states. Their memory is freed in small steps.
        self._replaced: list[Keyspace] = []

    # -- applied state

    @property
    def applied_index(self) -> int:
        return self._applied_index

    @property
    def applied_term(self) -> int:
        """Term of the last applied log entry."""
        return self._term

    @property
    def revision(self) -> int:
        return self._keyspace.revision

    @property
    def hashed_revision(self) -> int:
        """The revision of :meth:`state_hash`. It is lower than ``revision`` only within an entry."""
        return self._hash.revision

    @property
    def compact_revision(self) -> int:
        """Reads and watches before this revision are refused. 0 if the store was never compacted."""
        return self._keyspace.compact_revision

    @property
    def key_count(self) -> int:
        return self._keyspace.key_count

    @property
    def size_bytes(self) -> int:
        """Size for the quota: bytes in memory of leases and of all retained versions, including superseded ones."""
        return self._keyspace.size_bytes + LEASE_BYTES * len(self.leases.by_id)

    @property
    def present_bytes(self) -> int:
        """Size of the newest version of every key that exists."""
        return self._keyspace.present_bytes

    @property
    def superseded_bytes(self) -> int:
        """Size of all versions that have become history since this state was loaded, compacted or not."""
        return self._keyspace.superseded_bytes

    @property
    def snapshot_bytes(self) -> int:
        """Size of the data in a snapshot. This includes remembered requests, and a restore that is under way."""
        staged = self._pending.keyspace.size_bytes if self._pending is not None else 0
        return self.size_bytes + self._dedup.size_bytes + staged

    @property
    def restoring(self) -> PendingRestore | None:
        """The restore that is under way through the log, or None. It may only be read."""
        return self._pending

    @property
    def restored_index(self) -> int:
        """Index of the log entry whose restore replaced the state, or 0 if there was none."""
        return self.leases.epoch

    @property
    def restores(self) -> Restores:
        return restores_in(self._keyspace)

    def remembered_requests(self) -> EarlierRequests:
        """The request ids for the store that replaces this one; see :func:`refusing_retries`."""
        return EarlierRequests(ids=list(self._dedup.entries()), floor=self._dedup.floor)

    def state_hash(self, revision: int = 0) -> str:
        """Hex digest of everything applied up to ``hashed_revision``, or up to a recent one. It is the same on all
        replicas at the same revision. It is empty if this replica does not know the revision's hash, because the
        revision is too old, is from before a restore, or is not reached yet. It is also empty if the revision was not
        the last one of its log entry."""
        digest = self._hash.at(revision) if revision else self._hash.published
        return "" if digest is None else digest.hex()

    def hash_at(self, index: int) -> bytes | None:
        """Hash of the whole state after a recent log entry, which is the same on all replicas. None if it is not known,
        as in :meth:`state_hash`."""
        return self._hash.at_index(index)

    # -- writes

    def apply(
        self, index: int, term: int, proposals: Sequence[Proposal], batch_format: int = BATCH_FORMAT_VERSION
    ) -> list[bytes]:
        """Apply one log entry of the given format. Returns one serialized Reply for each proposal, in order.

        Raises:
            CorruptStateError: the entry does not follow the last one applied.
        """
        if index <= self._applied_index:
            raise CorruptStateError(f"apply: index {index} after {self._applied_index}")
        self._term = max(self._term, term)  # a lease expiry that a leader of an older term proposed is refused
        replies: list[bytes] = []
        self.is_mid_entry = True
        for proposal in in_steps(proposals):
            replies.append(self._apply_once(index, proposal))
            if batch_format < HASHED_WHOLE_FORMAT:
                self._hash.link(self._keyspace.revision, alone=True)
        self._hash.link(self._keyspace.revision, alone=False)
        self.is_mid_entry = False
        self._applied_index = index
        self._hash.mark(index)
        # Memory is freed in small steps with each entry. So no entry takes long, regardless of how much was compacted
        # or replaced.
        if self._keyspace.needs_sweep:
            self._keyspace.sweep(_SWEEP_EVENTS_PER_ENTRY)
        if self._replaced and self._replaced[-1].dismantle(_DISMANTLE_KEYS_PER_ENTRY):
            self._replaced.pop()
        self.watches.flush()  # this comes last, so that watchers find the whole entry applied
        return replies

    def sweep(self, events_max: int = _SWEEP_EVENTS_PER_ENTRY) -> bool:
        """Free memory of compacted revisions, looking at about ``events_max`` events. Returns True if nothing is left
        to free. Each applied entry does this, too. A physical compaction repeats the call until it is done, and yields
        to the event loop in between. This changes nothing that can be read."""
        return self._keyspace.sweep(events_max)

    @property
    def sweepable(self) -> bool:
        """Whether :meth:`sweep` can free something now. History that a backup still reads is freed only after the
        backup."""
        return self._keyspace.sweepable

    def rebuild(self) -> Iterator[None]:
        """Shrink tables that are much larger than their contents. Each step handles one table, or a part of one."""
        return self._keyspace.rebuild()

    def _apply_once(self, index: int, proposal: Proposal) -> bytes:
        request_id = proposal.request_id
        if request_id:
            if (known := self._dedup.reply(request_id)) is not None:
                # The request was sent again because its first answer was lost. Repeat the answer, and do not apply the
                # request twice.
                return known
            if self._dedup.may_be_forgotten(proposal.born_index):
                return _rejection(errors.forgotten())
        # Whether the proposer had an old version of the auth store. In that case, it sends the request again under the
        # same id.
        stale = False
        try:
            reply = self._dispatch(proposal.payload, index)
        except DecodeError:
            reply = _rejection(errors.malformed("does not decode"))
        except StatusError as error:
            reply = _rejection(error)
            stale = error.message in _STALE
        events = self._keyspace.commit()
        if events:
            self.watches.notice(self._keyspace.revision, events)
        # Rejections are hashed, too. A replica that refuses a request that others accept is as wrong as one that writes
        # something else.
        self._hash.add(request_id, reply, [event.version.frame for event in in_steps(events)])
        if request_id and not stale:
            self._dedup.remember(request_id, index, reply)
        return reply

    def _dispatch(self, payload: bytes, index: int) -> bytes:
        """Run the command, and return the serialized Reply."""
        # Most writes are plain puts. An alarm or the auth store may forbid a write, and this check needs the whole
        # command.
        if not (self.alarms or self.auth.enabled) and (plain := plain_put(payload)) is not None:
            return run_plain_put(self._keyspace, self.leases, plain[0], plain[1])
        command = Command.FromString(payload)
        if self.auth.enabled and command.auth_revision:
            permit(self.auth, self.leases, command)
        if self.alarms:
            if self.alarms.corrupt and touches(command):
                raise errors.corrupt()
            if self.alarms.no_space and grows(command):
                raise errors.no_space()
        kind = command.WhichOneof("op")
        if kind == "put":
            return run_put(self._keyspace, self.leases, command.put)
        if kind == "delete_range":
            return delete_reply(run_delete(self._keyspace, self.leases, command.delete_range))
        return self._run(kind, command, index).SerializeToString()

    def _run(self, kind: str | None, command: Command, index: int) -> Reply:
        match kind:
            case "txn":
                reply = Reply()  # a long answer is made in place, because a copy could not pause
                run_txn(self._keyspace, self.leases, command.txn, reply.txn)
                return reply
            case "compact":
                return self._compact(command.compact)
            case "lease_grant":
                return self._lease_grant(command.lease_grant)
            case "lease_revoke":
                return self._lease_revoke(command.lease_revoke.ID)
            case "lease_checkpoint":
                return self._lease_checkpoint(command)
            case "lease_expire":
                return self._lease_expire(command)
            case "alarm":
                return self._alarm(command.alarm)
            case "condemn":
                changed = self.alarms.quarantine(command.condemn.member_id)
                return Reply(condemn=e.AlarmResponse(header=self._header(), alarms=changed))
            case "restore_begin":
                return Reply(restore_begin=self._restore_begin(command.restore_begin))
            case "restore_chunk":
                return Reply(restore_chunk=self._restore_chunk(command.restore_chunk))
            case "restore_commit":
                return Reply(restore_commit=self._restore_commit(command.restore_commit, index))
            case "restore_abort":
                return Reply(restore_abort=self._restore_abort(command.restore_abort.id))
            case str() if kind.startswith("auth_"):
                self.auth.change(command)
                reply = Reply()
                getattr(reply, kind).header.CopyFrom(self._header())
                return reply
        raise errors.malformed("no operation this version knows")

    def _header(self) -> e.ResponseHeader:
        keyspace = self._keyspace
        return e.ResponseHeader(revision=keyspace.revision + 1 if keyspace.changed else keyspace.revision)

    def _compact(self, request: e.CompactionRequest) -> Reply:
        if request.revision <= self._keyspace.compact_revision:
            raise errors.compacted()
        if request.revision > self._keyspace.revision:
            raise errors.future_revision()
        self._keyspace.compact(request.revision)
        return Reply(compact=e.CompactionResponse(header=self._header()))

    def _lease_grant(self, request: e.LeaseGrantRequest) -> Reply:
        if request.ID == 0:
            raise errors.malformed("the proposer picks the lease id")
        if request.TTL > LEASE_TTL_S_MAX:
            raise errors.lease_ttl_too_large()
        if request.ID in self.leases:
            raise errors.lease_exists()
        lease = self.leases.grant(request.ID, max(1, request.TTL))
        return Reply(lease_grant=e.LeaseGrantResponse(header=self._header(), ID=lease.id, TTL=lease.ttl_s))

    def _lease_revoke(self, id: int) -> Reply:
        lease = self.leases.get(id)
        if lease is None:
            raise errors.lease_not_found()
        for key in in_steps(in_order(lease.unsorted_keys)):
            self._keyspace.delete(key)
        let_others_run()  # many leases may expire in one entry
        self.leases.revoke(id)
        return Reply(lease_revoke=e.LeaseRevokeResponse(header=self._header()))

    def _lease_expire(self, command: Command) -> Reply:
        request = command.lease_expire
        if request.term < self._term or command.lease_epoch != self.leases.epoch:
            raise errors.not_leader()
        return self._lease_revoke(request.id)

    def _lease_checkpoint(self, command: Command) -> Reply:
        term, request = command.leader_term, command.lease_checkpoint
        if term and (term < self._term or command.lease_epoch != self.leases.epoch):
            raise errors.not_leader()
        for point in request.checkpoints:
            if point.ID in self.leases:
                self.leases.checkpoint(point.ID, max(0, point.remaining_TTL))
        return Reply(lease_checkpoint=e.LeaseCheckpointResponse(header=self._header()))

    def _alarm(self, request: e.AlarmRequest) -> Reply:
        if request.action == e.AlarmRequest.GET or request.alarm not in (e.NOSPACE, e.CORRUPT):
            raise errors.malformed("an alarm is raised or cleared, and has a type")
        return Reply(alarm=e.AlarmResponse(header=self._header(), alarms=self.alarms.change(request)))

    # -- a restore into the running cluster

    def _restore_begin(self, request: RestoreBegin) -> RestoreProgress:
        pending = self._pending
        if len(request.id) != _RESTORE_ID_BYTES or not 1 <= request.snapshot.revision <= _RESTORE_REVISION_MAX:
            raise errors.malformed("a restore has an id of 16 bytes, and has a snapshot of a revision up to 2^62")
        if pending is not None and pending.begin.id != request.id:
            raise errors.restore_under_way(pending.begin.id, pending.begin.snapshot.revision)
        if pending is None:
            pending = self._pending = PendingRestore(request)
        return self._progress(pending)

    def _restore_chunk(self, request: RestoreChunk) -> RestoreProgress:
        pending = self._pending_of(request.id)
        try:
            pending.take(request.number, request.records)
        except CorruptStateError as error:
            self._drop_pending()
            raise errors.restore_refused(str(error)) from error
        return self._progress(pending)

    def _restore_commit(self, request: RestoreCommit, index: int) -> RestoreProgress:
        """Replace the present state with the snapshot's state, completely and at this entry. On every replica, reads
        before the entry see the old state, and reads after it see the new one. Remembered requests, alarms and the
        chain of hashes stay, because they describe this cluster and not its content."""
        pending = self._pending_of(request.id)
        try:
            auth = pending.finish(request.digest)
        except CorruptStateError as error:
            self._drop_pending()
            raise errors.restore_refused(str(error)) from error
        if auth.enabled != self.auth.enabled and not pending.begin.force:
            self._drop_pending()
            raise errors.restore_refused(
                f"it would turn authentication {'on' if auth.enabled else 'off'}; --force does it all the same"
            )
        for lease in in_steps(list(pending.leases.values())):
            lease.is_rewound = not self._has_same_keys(lease, pending.keyspace)
        # Everything that can fail has been checked. The memory of the replaced state is freed in small steps with the
        # following entries.
        self._pending = None
        self._replaced.append(self._keyspace)
        keyspace = pending.keyspace
        # The new revision is after the end of both histories, and everything before it is compacted. So a client that
        # watches or remembers an old revision must list again, and never sees an older state.
        keyspace.move_to(max(self._keyspace.revision, pending.begin.snapshot.revision) + max(2, request.revision_bump))
        self._keyspace = keyspace
        # Each lease keeps its id and starts again with its full TTL. This index is the leases' epoch. Decisions about a
        # lease from before the restore name an older epoch, and are refused.
        self.leases.replace(pending.leases, index)
        # The auth revision is higher than that of both stores, and the key is new. So all earlier tokens are invalid.
        auth.revision = max(auth.revision, self.auth.revision) + 1
        auth.token_key = request.token_key if auth.enabled else b""
        self.auth.replace(auth)
        self.watches.restored(keyspace)
        return self._progress(pending)

    def _has_same_keys(self, saved: Lease, keyspace: Keyspace) -> bool:
        """Whether a lease of a snapshot is alive now, and none of its keys was created or deleted since."""
        present = self.leases.get(saved.id)
        if present is None or present.is_rewound:
            return False
        return _create_revisions(present, self._keyspace) == _create_revisions(saved, keyspace)

    def _restore_abort(self, id: bytes) -> RestoreProgress:
        pending = self._pending_of(id)
        self._drop_pending()
        return self._progress(pending)

    def _pending_of(self, id: bytes) -> PendingRestore:
        if self._pending is None or self._pending.begin.id != id:
            raise errors.no_such_restore(id)
        return self._pending

    def _drop_pending(self) -> None:
        if self._pending is not None:
            self._replaced.append(self._pending.keyspace)
            self._pending = None

    def _progress(self, pending: PendingRestore) -> RestoreProgress:
        progress = pending.progress
        progress.header.CopyFrom(self._header())
        return progress

    # -- reads

    def range(self, request: e.RangeRequest) -> e.RangeResponse:
        """Read the applied state. Raises StatusError for an empty key, an invalid sort option, or a future or compacted
        revision."""
        txn.check_range(request)
        return run_range(self._keyspace, request)

    def scan(self, request: e.RangeRequest) -> Scan | None:
        """Return a :class:`Scan`, which reads the range in steps, or None if the range is short. Close the scan at the
        end. The request must have passed ``txn.check_range``. Raises StatusError."""
        return Scan(self._keyspace, request) if is_large_range(self._keyspace, request) else None

    def read_txn(self, request: e.TxnRequest) -> Generator[None, None, e.TxnResponse]:
        """Run a transaction that is ``txn.is_read_only``, in steps. The generator returns the response. Raises
        StatusError."""
        txn.check_txn(request)
        if not txn.is_read_only(request):
            raise errors.malformed("a transaction with writes must be proposed")
        return read_txn(self._keyspace, request)

    def keys_read(self, request: e.TxnRequest) -> int:
        """Upper limit of the number of keys that the transaction's ranges read now."""
        return keys_read(self._keyspace, request)

    def history(self) -> KeyspaceHistory:
        """A view of the whole present keyspace, including its history. Close it at the end."""
        return KeyspaceHistory(self._keyspace)

    # -- snapshots

    def snapshot(self) -> Iterator[bytes]:
        """Cut a snapshot now. The chunks are made lazily, while writes and compaction go on (see ``snapshot``).

        Raises:
            StoppedError: the replica has stopped within an entry. A running replica waits for the entry's end.
        """
        if self.is_mid_entry:
            raise StoppedError(f"no snapshot can be cut, because entry {self._applied_index + 1} is not fully applied")
        header = StateHeader(
            cluster_id=self.cluster_id,
            applied_index=self._applied_index,
            term=self._term,
            revision=self._keyspace.revision,
            compact_revision=self._keyspace.compact_revision,
            chain=self._hash.chain,
            state_hash=self._hash.published,
            dedup_floor=self._dedup.floor,
            alarms=self.alarms.declared,
            condemned=self.alarms.quarantined,
            lease_epoch=self.leases.epoch,
        )
        return snapshot.cut(header, self._keyspace, self.auth, self.leases, self._dedup, self._pending)

    def snapshot_of(self, prefixes: Iterable[bytes]) -> Iterator[bytes]:
        """Like :meth:`snapshot`, but only with the present keys that have these prefixes."""
        return snapshot.cut_part(self.cluster_id, self._keyspace, self.auth, self.leases, prefixes)

    def restore(self, chunks: Iterable[bytes]) -> None:
        """Replace the whole state with a snapshot, in one step. See :meth:`begin_restore`.

        Raises:
            CorruptStateError: the snapshot is damaged or belongs to another cluster. Nothing is changed.
        """
        restoring = self.begin_restore()
        for chunk in chunks:
            restoring.feed(chunk)
        restoring.commit()

    def begin_restore(self) -> SnapshotInstall:
        """Replace the whole state with a snapshot, in steps. This store keeps working with its present state until the
        last step."""
        return SnapshotInstall(self)

    def take(self, loaded: SnapshotState) -> None:
        """Replace the whole state. Watchers continue where they are, or are told that their history was compacted. Only
        SnapshotInstall may call this.

        Raises:
            CorruptStateError: the state belongs to another cluster. Nothing is changed.
        """
        theirs = loaded.header.cluster_id
        if self.cluster_id and theirs and theirs != self.cluster_id:
            raise CorruptStateError(f"snapshot: of cluster {theirs:x}, this is {self.cluster_id:x}")
        self.cluster_id = self.cluster_id or theirs
        self.is_mid_entry = False
        self._applied_index = loaded.header.applied_index
        self._term = loaded.header.term
        self._drop_pending()
        self._replaced.append(self._keyspace)
        self._pending = loaded.pending
        self._keyspace, self._dedup, self._hash = loaded.keyspace, loaded.dedup, loaded.hash
        self._hash.mark(self._applied_index)
        self.leases.replace(loaded.leases, loaded.header.lease_epoch)
        self.alarms.replace(loaded.header.alarms, loaded.header.condemned)
        self.auth.replace(loaded.auth)
        self.watches.restored(loaded.keyspace)


class SnapshotInstall:
    """Loads a snapshot that will replace a store's state. Pass all chunks to :meth:`feed`, then call :meth:`commit`."""

    def __init__(self, store: Store) -> None:
        self._store = store
        self._loading = snapshot.SnapshotReader()

    def feed(self, chunk: bytes) -> None:
        """Load the next chunk. The time is proportional to the chunk's size. Raises CorruptStateError if the chunk is
        damaged."""
        self._loading.feed(chunk)

    def commit(self) -> None:
        """Replace the store's state. Raises CorruptStateError and changes nothing if the snapshot is incomplete or
        belongs to another cluster."""
        self._store.take(self._loading.finish())


def refusing_retries(earlier: EarlierRequests, index: int) -> Dedup:
    """Return the first request ids of a store that replaces another one, and whose log begins at ``index``."""
    dedup = Dedup()
    dedup.floor = earlier.floor
    refusal = _rejection(errors.forgotten())
    for request_id in dict.fromkeys(earlier.ids):
        dedup.remember(request_id, index, refusal)
    return dedup


def _create_revisions(lease: Lease, keyspace: Keyspace) -> dict[bytes, int]:
    return {key: version.create_revision for key in in_steps(lease.unsorted_keys) if (version := keyspace.get(key))}


def _rejection(error: StatusError) -> bytes:
    return Reply(rejection=Rejection(code=int(error.code), message=error.message)).SerializeToString()


AlarmListener = Callable[[], None]
#: Commands that etcd refuses while a CORRUPT alarm is raised. A lease that expires meanwhile is revoked after the alarm
#: is cleared.
_TOUCHES: Final = frozenset(("put", "delete_range", "txn", "compact", "lease_grant", "lease_revoke", "lease_expire"))


class Alarms:
    """Alarms that members have raised, and members that are quarantined. Both are sorted.

    A proposer raises an alarm, for example for a full quota or a different hash, and an operator clears it. Both go
    through the log:

    * NOSPACE, for any member: apply refuses every command that makes the state larger, on all replicas in the same way.
      Reads, deletes, compaction and lease expiry still work, so that an operator can free space.
    * CORRUPT, raised by a client for any member: every command that reads or changes the state is refused, on all
      replicas in the same way, until the alarm is cleared. No replica stops, because a client's statement proves
      nothing.
    * Quarantine is set by the replicas themselves (``etcd.integrity``), if one member's state is not the result of the
      log. Apply continues, because the state of the other members is right. The quarantined member must not serve
      requests, and stops. It is listed and cleared as a CORRUPT alarm of this member.

    Source: etcd server/etcdserver/apply (the "capped" and the "corrupt" applier). Listeners are called synchronously in
    apply, after the change, and must not write to the store.
    """

    def __init__(self) -> None:
        self._declared: tuple[tuple[int, e.AlarmType.ValueType], ...] = ()
        self._quarantined: tuple[int, ...] = ()
        self._listeners: list[AlarmListener] = []

    def __bool__(self) -> bool:
        return bool(self._declared or self._quarantined)

    @property
    def raised(self) -> list[e.AlarmMember]:
        """All alarms that are raised, including those of quarantined members."""
        found = ((member_id, e.CORRUPT) for member_id in self._quarantined)
        return _members(_in_order((*found, *self._declared)))

    @property
    def declared(self) -> list[e.AlarmMember]:
        """Alarms that were raised by a command, without those of quarantined members."""
        return _members(self._declared)

    @property
    def quarantined(self) -> tuple[int, ...]:
        """Members that must not serve requests, and stop."""
        return self._quarantined

    @property
    def no_space(self) -> bool:
        """Whether commands that make the state larger are refused."""
        return any(kind == e.NOSPACE for _, kind in self._declared)

    @property
    def corrupt(self) -> bool:
        """Whether a client has declared the cluster corrupt. Then all reads and changes are refused."""
        return any(kind == e.CORRUPT for _, kind in self._declared)

    def has(self, member_id: int, kind: e.AlarmType.ValueType) -> bool:
        """Whether this alarm was raised by a command."""
        return (member_id, kind) in self._declared

    def listen(self, listener: AlarmListener) -> Callable[[], None]:
        """Call ``listener`` on every change from now on. The returned function stops this."""
        self._listeners.append(listener)
        return lambda: self._listeners.remove(listener)

    def change(self, request: e.AlarmRequest) -> list[e.AlarmMember]:
        """Raise or clear one alarm. Returns the changed alarm, or, as in etcd, an alarm that was raised already.
        Clearing an alarm that is not raised does nothing."""
        member_id, kind = alarm = (request.memberID, request.alarm)
        if request.action == e.AlarmRequest.ACTIVATE:
            self._set((*self._declared, alarm), self._quarantined)
        else:
            others = [other for other in self._quarantined if kind != e.CORRUPT or other != member_id]
            if not self._set((other for other in self._declared if other != alarm), others):
                return []
        return [e.AlarmMember(memberID=member_id, alarm=kind)]

    def quarantine(self, member_id: int) -> list[e.AlarmMember]:
        """Quarantine a member whose state is wrong, so that it stops serving requests. Returns the alarm under which
        the member is listed."""
        self._set(self._declared, (*self._quarantined, member_id))
        return [e.AlarmMember(memberID=member_id, alarm=e.CORRUPT)]

    def replace(self, alarms: Iterable[e.AlarmMember], quarantined: Iterable[int]) -> None:
        """Take over the alarms of a restored snapshot. The listeners stay."""
        self._set([(alarm.memberID, alarm.alarm) for alarm in alarms], quarantined)

    def _set(self, declared: Iterable[tuple[int, e.AlarmType.ValueType]], quarantined: Iterable[int]) -> bool:
        """Set both tables. Returns whether they changed, and calls the listeners in that case."""
        before = (self._declared, self._quarantined)
        self._declared, self._quarantined = _in_order(declared), _in_order(quarantined)
        if (self._declared, self._quarantined) == before:
            return False
        for listener in tuple(self._listeners):
            listener()
        return True


def _in_order[T: (int, tuple[int, e.AlarmType.ValueType])](items: Iterable[T]) -> tuple[T, ...]:
    return tuple(sorted(dict.fromkeys(items)))


def _members(alarms: Iterable[tuple[int, e.AlarmType.ValueType]]) -> list[e.AlarmMember]:
    return [e.AlarmMember(memberID=member_id, alarm=kind) for member_id, kind in alarms]


def grows(command: Command) -> bool:
    """Whether a command may make the state larger. Such commands are refused during a NOSPACE alarm."""
    match command.WhichOneof("op"):
        case "put" | "lease_grant":
            return True
        case "txn":
            return _puts(command.txn)
    return False


def touches(command: Command) -> bool:
    """Whether a command reads or changes keys or leases. Such commands are refused during a CORRUPT alarm that a client
    raised."""
    return command.WhichOneof("op") in _TOUCHES


def _puts(request: e.TxnRequest) -> bool:
    return any(
        op.HasField("request_put") or (op.HasField("request_txn") and _puts(op.request_txn))
        for op in (*request.success, *request.failure)
    )
