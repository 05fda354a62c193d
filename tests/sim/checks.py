"""The invariants that must hold at every moment of a run.

This module has the global view of a run: the leaders, the committed entries and the answers to clients. It checks the
invariants while the run goes on, so that a violation stops the run where it happens:

- there is at most one leader in each term; terms, commit and match indexes never decrease while a replica lives;
- every replica applies the same entry at the same index (committed prefixes agree), with the answer of the model;
- state hashes agree at the same index;
- an acknowledged write is at its acknowledged revision exactly once, however often it was sent;
- linearizability, by revisions: an operation sees at least as much as any operation that ended before it began, a
  write's revision is greater than all of those, and a read returns exactly the state at its revision;
- a transaction succeeds if and only if its compare was true at that point;
- a write that is refused for lack of permission has no effect, and replicas agree on the permissions.

``checks_watch`` and ``checks_lease`` check watches and leases. ``checks_disk`` checks that acknowledged and committed
entries are durable.
"""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field

from google.protobuf.message import DecodeError

from controlplane.pb.etcd.kv_pb2 import KeyValue
from controlplane.pb.etcd.rpc_pb2 import PutRequest, RangeRequest
from controlplane.pb.quarterdeck.internal.v1.command_pb2 import Command, Proposal, Reply
from controlplane.raft.engine import Engine
from controlplane.store.auth import Auth
from controlplane.store.errors import OLD_REVISION_TEXT, USER_EMPTY_TEXT
from controlplane.store.store import SnapshotInstall, Store
from tests.sim.checks_lease import LeaseChecks
from tests.sim.checks_watch import WatchChecks
from tests.sim.model import Change, Model, header_revision
from tests.sim.violation import ViolationError

__all__ = ["CheckedStore", "Checks", "Operation", "ViolationError"]

_STALE = (OLD_REVISION_TEXT, USER_EMPTY_TEXT)


@dataclass(slots=True)
class Operation:
    """One request of a client, including all its retries."""

    client: int
    id: bytes
    key: bytes
    value: bytes | None  # None means a read or a delete
    called_at: float
    floor: int
    #: For a compare-and-swap: the required mod revision of the key (0: the key must not exist). None: unconditional.
    expected: int | None = None
    #: The value that the client expects at that revision.
    believed: bytes | None = None
    deletes: bool = False
    #: True for a delete that found nothing, and therefore has no revision of its own.
    idle: bool = False
    tries: int = 0
    revision: int = 0
    returned_at: float = 0.0
    #: The value that a read returned.
    seen: bytes | None = None
    #: Whether a compare-and-swap took effect.
    succeeded: bool = True

    @property
    def writes(self) -> bool:
        return self.value is not None or self.deletes


@dataclass(slots=True)
class _Progress:
    """The progress of a replica since its last start."""

    boot: int = 0
    term: int = 0
    commit: int = 0
    led: int = 0
    match: dict[int, int] = field(default_factory=dict)


class Checks:
    """The global view of a run. The first replica that applies an entry extends it."""

    def __init__(self) -> None:
        self.model = Model()
        self.watches = WatchChecks(self.model)
        self.leases = LeaseChecks()
        self._leaders: dict[int, str] = {}
        self._entries: dict[int, tuple[int, str]] = {}
        self._states: dict[int, tuple[int, str, int, bool]] = {}
        self._answers: dict[bytes, bytes] = {}
        #: Replies that clients do not get, because the replica had old auth data and proposes the write again.
        self._stale: dict[tuple[int, bytes], bytes] = {}
        #: IDs of user writes that were refused for lack of permission.
        self._denied: set[bytes] = set()
        self._progress: dict[str, _Progress] = {}
        self._newest_index = 0
        self._newest_term = 0
        self._floor = 0
        self.compacted = 0
        self.swaps_refused = 0
        self.acked: dict[bytes, Operation] = {}
        #: All operations, including those that have not ended.
        self.asked: list[Operation] = []
        self.reads = 0
        self.ranges = 0
        self.installs = 0
        #: Called after each acknowledgement, which is the worst moment for a failure.
        self.on_ack: Callable[[], None] = lambda: None

    # -- replicas ----------------------------------------------------------------------------------------------

    def stepped(self, name: str, boot: int, engine: Engine) -> None:
        """Check a replica after each of its steps."""
        if engine.is_leader:
            self.leads(name, engine.term)
        progress = self._progress.setdefault(name, _Progress())
        if progress.boot != boot:
            self._progress[name] = progress = _Progress(boot)
        if engine.term < progress.term:
            raise ViolationError(f"{name} went from term {progress.term} back to {engine.term}")
        if engine.commit_index < progress.commit:
            raise ViolationError(f"{name} took its commit index back from {progress.commit} to {engine.commit_index}")
        if engine.applied_index > max(engine.commit_index, 1):
            raise ViolationError(f"{name} applied {engine.applied_index}, committed {engine.commit_index}")
        progress.term, progress.commit = engine.term, engine.commit_index
        if engine.is_leader:
            self._matches(name, progress, engine)

    def _matches(self, name: str, progress: _Progress, engine: Engine) -> None:
        if progress.led != engine.term:
            progress.led, progress.match = engine.term, {}
        for peer, index in engine._SyncObj__raftMatchIndex.items():
            peer_id = int(peer.member_id)
            if peer_id not in engine.voters:
                progress.match.pop(peer_id, None)  # the removed member's match index is irrelevant
                continue
            if index < progress.match.get(peer_id, 0):
                raise ViolationError(
                    f"leader {name} took the match index of {peer_id} back from {progress.match[peer_id]} to {index}"
                )
            progress.match[peer_id] = index

    def leads(self, name: str, term: int) -> None:
        known = self._leaders.setdefault(term, name)
        if known != name:
            raise ViolationError(f"two leaders in term {term}: {known} and {name}")

    @property
    def terms(self) -> int:
        """Terms that had a leader."""
        return len(self._leaders)

    def applied(
        self, name: str, index: int, term: int, proposals: Sequence[Proposal], replies: list[bytes], now: float
    ) -> None:
        """Check an entry that a replica has applied."""
        digest = hashlib.sha256(b"".join(p.SerializeToString() for p in proposals)).hexdigest()
        known = self._entries.setdefault(index, (term, digest))
        if known != (term, digest):
            raise ViolationError(
                f"{name} applies another entry at index {index}: term {term}, committed before: {known[0]}"
            )
        first = index > self._newest_index
        if first:
            self._newest_index, self._newest_term = index, max(term, self._newest_term)
        for proposal, reply in zip(proposals, replies, strict=True):
            answered = self._answers.get(proposal.request_id) if proposal.request_id else None
            answered = self._stale.get((index, proposal.request_id), answered)
            if answered is None:
                if not first:
                    raise ViolationError(f"{name} applies a write at index {index} that nobody had applied there")
                self._learn(name, index, proposal, reply, now)
                if proposal.request_id and Reply.FromString(reply).rejection.message in _STALE:
                    self._stale[index, proposal.request_id] = reply
                elif proposal.request_id:
                    self._answers[proposal.request_id] = reply
            elif reply != answered:
                known_at = header_revision(Reply.FromString(answered))
                at = header_revision(Reply.FromString(reply))
                raise ViolationError(f"{name} answers a write twice: at revision {known_at}, and again at {at}")

    def _learn(self, name: str, index: int, proposal: Proposal, reply: bytes, now: float) -> None:
        try:
            command = Command.FromString(proposal.payload)
        except DecodeError:
            command = Command()
        kind = self.model.apply(command, self._newest_term, self._newest_term, index)
        answer = Reply.FromString(reply)
        if answer.WhichOneof("result") != kind:
            raise ViolationError(f"{name} answers {answer.WhichOneof('result')}, the model says {kind}")
        if kind not in ("rejection", "lease_checkpoint") and header_revision(answer) != self.model.revision:
            raise ViolationError(
                f"{name} applied a {kind} at revision {header_revision(answer)}, the model at {self.model.revision}"
            )
        op = command.WhichOneof("op")
        if kind == "put" and command.put.value in self._denied:
            raise ViolationError(f"{name} writes {command.put.value!r}, whose writer was told that it may not")
        if kind == "lease_revoke":
            lease = command.lease_revoke.ID if op == "lease_revoke" else command.lease_expire.id
            self.leases.gone(lease, now, asked_for=op == "lease_revoke")
        elif kind == "restore_commit":
            self.compacted = max(self.compacted, self.model.compacted)
            self.leases.replaced(self.model.restored_leases, now)
        elif kind == "compact":
            self.compacted = max(self.compacted, command.compact.revision)

    def stands_at(self, name: str, index: int, store: Store) -> None:
        auth = store.auth
        state = (store.revision, (store.hash_at(index) or b"").hex(), auth.revision, auth.enabled)
        known = self._states.setdefault(index, state)
        if known != state:
            raise ViolationError(f"{name} has another state at index {index}: {state}, elsewhere {known}")

    # -- users -------------------------------------------------------------------------------------------------

    @property
    def denied(self) -> int:
        """The number of writes that were refused for lack of permission."""
        return len(self._denied)

    def users_write_acked(self, put: PutRequest, revision: int) -> None:
        change = self.model.at(put.key, revision)
        if change is None or change.value != put.value:
            raise ViolationError(f"a user's write {put.value!r} acknowledged at revision {revision} is not there")

    def users_write_denied(self, put: PutRequest) -> None:
        self._denied.add(put.value)
        if any(change.value == put.value for change in self.model.history.get(put.key, ())):
            raise ViolationError(f"{put.value!r} was written, and its writer was told that it may not")

    def users_agree(self, name: str, auth: Auth) -> None:
        """Check a replica's users and permissions at the end of the run."""
        got = (
            auth.enabled,
            auth.revision,
            {user.name: set(user.roles) for user in auth.users},
            {role.name: {(p.key, p.range_end) for p in role.permissions} for role in auth.roles},
        )
        model = self.model.auth
        if got != (model.enabled, model.revision, model.users, model.roles):
            raise ViolationError(f"{name} has other users and roles than the model: {got}, {model}")

    # -- clients -----------------------------------------------------------------------------------------------

    def begins(self, operation: Operation) -> None:
        operation.floor = self._floor
        self.asked.append(operation)

    def write_acked(self, operation: Operation, revision: int, *, succeeded: bool, now: float) -> None:
        operation.returned_at, operation.revision, operation.succeeded = now, revision, succeeded
        if operation.expected is not None:
            self._check_swap(operation, revision, succeeded=succeeded)
            if not succeeded:
                return
        answered = self._answers.get(operation.id)
        if answered is None or header_revision(Reply.FromString(answered)) != revision:
            raise ViolationError(f"write {operation.value!r} acknowledged at revision {revision}, but it is not there")
        state = self.model.at(operation.key, revision)
        if (None if state is None else state.value) != operation.value:
            raise ViolationError(f"write {operation.value!r} acknowledged at revision {revision}, which is another's")
        if revision <= operation.floor - operation.idle:
            raise ViolationError(
                f"write {operation.value!r} acknowledged at revision {revision}, "
                f"older than {operation.floor}, which ended before it began"
            )
        self._floor = max(self._floor, revision)
        self.acked[operation.id] = operation
        self.on_ack()

    def _check_swap(self, operation: Operation, revision: int, *, succeeded: bool) -> None:
        found = self.model.mod_revision(operation.key, revision - 1 if succeeded else revision)
        if succeeded != (found == operation.expected):
            raise ViolationError(
                f"swap {operation.value!r} of {operation.key!r} at revision {revision}: succeeded={succeeded}, "
                f"it wanted version {operation.expected}, there was {found}"
            )
        if not succeeded:
            self.swaps_refused += 1
            if revision < operation.floor:
                raise ViolationError(f"swap {operation.value!r} refused on a state older than {operation.floor}")

    def read_answered(self, operation: Operation, kvs: Sequence[KeyValue], revision: int, now: float) -> None:
        self.reads += 1
        operation.returned_at, operation.revision = now, revision
        operation.seen = kvs[0].value if kvs else None
        if revision < operation.floor:
            raise ViolationError(
                f"read of {operation.key!r} at revision {revision} is stale: {operation.floor} was seen before it began"
            )
        got = (kvs[0].value, kvs[0].mod_revision, kvs[0].create_revision, kvs[0].version) if kvs else None
        want = _shown(self.model.at(operation.key, revision))
        if got != want:
            raise ViolationError(
                f"read of {operation.key!r} at revision {revision} gives {got!r}, the log says {want!r}"
            )
        self._floor = max(self._floor, revision)

    @property
    def floor(self) -> int:
        """The newest revision that any client has seen."""
        return self._floor

    def range_answered(self, revision: int) -> None:
        """Record that a client has seen the state at this revision."""
        self.ranges += 1
        self._floor = max(self._floor, revision)

    def nothing_lost(self, name: str, store: Store) -> None:
        """At the end of the run, check that a replica has every acknowledged write at its acknowledged revision."""
        for operation in self.acked.values():
            if operation.revision < store.compact_revision:
                continue  # this revision was compacted; the check at apply time has covered the write
            answer = store.range(RangeRequest(key=operation.key, revision=operation.revision))
            value = answer.kvs[0].value if answer.kvs else None
            if value != operation.value:
                raise ViolationError(
                    f"{name} lost write {operation.value!r}, acknowledged at revision {operation.revision}"
                )
        got = {kv.key: kv.value for kv in store.range(RangeRequest(key=b"\0", range_end=b"\0")).kvs}
        want = {key: change.value for key in self.model.history if (change := self.model.at(key)) is not None}
        if got != want:
            raise ViolationError(f"{name} holds {got}, the model {want}")


def _shown(change: Change | None) -> tuple[bytes | None, int, int, int] | None:
    return None if change is None else (change.value, change.revision, change.created, change.version)


class CheckedStore:
    """A StateMachine that wraps the real store, and reports the entries that it applies to the checks."""

    def __init__(self, name: str, checks: Checks, now: Callable[[], float]) -> None:
        self.store = Store(cluster_id=1)
        self._name = name
        self._checks = checks
        self._now = now

    def apply(self, index: int, term: int, proposals: Sequence[Proposal], batch_format: int) -> list[bytes]:
        if index != self.store.applied_index + 1:
            raise ViolationError(f"{self._name} applies index {index} after {self.store.applied_index}")
        replies = self.store.apply(index, term, proposals, batch_format)
        self._checks.applied(self._name, index, term, proposals, replies, self._now())
        self._checks.stands_at(self._name, index, self.store)
        return replies

    def snapshot(self) -> Iterable[bytes]:
        return self.store.snapshot()

    def restore(self, chunks: Iterable[bytes]) -> None:
        if self.store.applied_index > 0:
            self._checks.installs += 1
        self.store.restore(chunks)
        self._checks.stands_at(self._name, self.store.applied_index, self.store)

    def begin_restore(self) -> _CheckedRestore:
        return _CheckedRestore(self)

    def restored_from(self, restoring: SnapshotInstall) -> None:
        if self.store.applied_index > 0:
            self._checks.installs += 1
        restoring.commit()
        self._checks.stands_at(self._name, self.store.applied_index, self.store)

    @property
    def applied_index(self) -> int:
        return self.store.applied_index

    @property
    def revision(self) -> int:
        return self.store.revision

    @property
    def snapshot_bytes(self) -> int:
        return self.store.snapshot_bytes


class _CheckedRestore:
    """A restore in steps that reports its last step to the checks."""

    def __init__(self, store: CheckedStore) -> None:
        self._store = store
        self._restoring = store.store.begin_restore()

    def feed(self, chunk: bytes) -> None:
        self._restoring.feed(chunk)

    def commit(self) -> None:
        self._store.restored_from(self._restoring)
