"""etcd's KV API on this replica: :class:`KVService` receives a client's call, and :class:`LocalKV` answers it.

A write passes through these functions in order: ``KVService.Put``; ``LocalKV.write``, which checks the caller, the
request and the quota; ``_propose``, which puts the write in the log and waits until this replica has applied it;
``_response``, which completes the header. A read waits until this replica has applied everything that was committed
when the read began, and then reads the store.

- Nothing in this module writes to the store. Every change is one proposal, and the store changes when the log is
  applied.
- A write that may have been applied fails with ``unknown_outcome=True``, and only such a write does.
- A header has the term of the last applied entry, as in etcd. Clients such as Patroni recognize a stale replica by it.
- A caller's permission to read is checked in the same turn of the event loop as the read. The permission to write is
  checked where the write is applied. A request without a ``caller`` comes from the control plane itself, which has all
  permissions.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncIterator, Generator, Iterable
from contextlib import AbstractAsyncContextManager
from typing import Any, Final, TypedDict, cast

from prometheus_client import Counter

from controlplane.base.clock import Clock, SystemClock
from controlplane.base.errors import Code, StatusError
from controlplane.base.event_loop.cooperative import call_cooperatively, in_steps
from controlplane.base.formats.encoding import LENGTH_BITS, read_varint, varint
from controlplane.base.limits import PROPOSALS_PENDING_MAX, QUOTA_BYTES_DEFAULT, REQUEST_BYTES_MAX
from controlplane.base.rand import Rand, SystemRand
from controlplane.etcd import metrics
from controlplane.etcd.calls import (
    LOG_INDEX_KEY,
    Authorizer,
    Caller,
    Context,
    LeaderGuard,
    first_attempt_index_of,
    request_id_of,
    timeout_ms_of,
)
from controlplane.etcd.lessor import Lessor, min_lease_ttl_s
from controlplane.etcd.local_watch import local_watch
from controlplane.etcd.patience import CallerScores
from controlplane.pb.etcd import rpc_pb2, rpc_pb2_grpc
from controlplane.pb.etcd import rpc_pb2 as e
from controlplane.pb.quarterdeck.internal.v1.command_pb2 import Command, Condemn, Reply, RestoreProgress
from controlplane.raft.types import Applied, NeverSent, RaftHandle, UnknownOutcome
from controlplane.store.auth import check_change, check_compact, check_lease_read, check_lease_write, check_read
from controlplane.store.auth import check_txn as check_txn_permissions
from controlplane.store.errors import (
    FORGOTTEN_TEXT,
    OLD_REVISION_TEXT,
    USER_EMPTY_TEXT,
    corrupt,
    no_space,
    reads_too_much,
    request_too_large,
)
from controlplane.store.kv import Freeze, PatientCaller
from controlplane.store.leases import LEASE_BYTES, in_order
from controlplane.store.restores import RESTORES_KEY, Restores
from controlplane.store.store import Store
from controlplane.store.txn import (
    Scan,
    check_count,
    check_range,
    check_request,
    check_txn,
    is_read_only,
)

_log = logging.getLogger("quarterdeck.etcd")

#: Time limit of a request that has no deadline.
DEFAULT_TIMEOUT_MS: Final = 5_000
#: How often an idle in-process watch with progress_notify gets a bookmark.
_PROGRESS_EVERY_S: Final = 10.0

#: Most keys that the ranges of a transaction with writes may read. Every replica reads them while later writes wait,
#: and remembers the answer.
_TXN_KEYS_READ_MAX: Final = 30_000
#: Kinds of commands whose permission is checked before the request. Checking a transaction takes long, and apply does
#: not check the permission for a compaction.
_PERMITTED_FIRST: Final = ("txn", "compact")
#: Rejections that mean that the proposer had an old version of the auth store.
_AUTH_STALE: Final = (OLD_REVISION_TEXT, USER_EMPTY_TEXT)
#: How often a write is proposed again because the auth store changed meanwhile.
_AUTH_ATTEMPTS_MAX: Final = 8
#: The unanswered writes that have waited for others. They have no seat in flow control, so without this limit they
#: would take the room of all other writes while the log stalls.
_WAITING_MAX: Final = PROPOSALS_PENDING_MAX // 10
#: Lengths of a generated request id and of the number in it. The id is one byte longer than ids chosen by clients. So a
#: client cannot guess the next id and have its own write take the place of another one.
_ID_BYTES: Final = 17
_ID_NUMBER_BYTES: Final = 5
#: Tag of each command's request in a Command, by kind of command.
_REQUEST_TAGS: Final = {
    field.name: varint(field.number << 3 | 2) for field in Command.DESCRIPTOR.oneofs_by_name["op"].fields
}
#: Tag of each command's answer in a Reply, which has no other fields.
_REPLY_TAGS: Final = {
    field.name: varint(field.number << 3 | 2) for field in Reply.DESCRIPTOR.oneofs_by_name["result"].fields
}
#: How often to check for memory that a compaction has left, and the pause between two steps of freeing it.
_SWEEP_EVERY_S: Final = 1.0
_SWEEP_PAUSE_S: Final = 0.005
_LEASE_ID_MAX: Final = (1 << 63) - 1
#: Memory that a version needs in addition to its key and value: the number in ``store.keyspace``, rounded up.
_VERSION_BYTES: Final = 512
#: Handling one key of a lease takes as long as handling this many bytes of an object.
_KEY_BYTES: Final = 64


class _Terms(TypedDict):
    """Data that a write's client sends in addition to the request."""

    request_id: bytes
    first_attempt_index: int
    timeout_ms: int | None
    caller: Caller


class KVService(rpc_pb2_grpc.KVServicer):
    """etcdserverpb.KV."""

    def __init__(self, kv: LocalKV, guard: LeaderGuard, authorizer: Authorizer) -> None:
        self._kv = kv
        self._guard = guard
        self._caller = authorizer.caller

    async def Put(self, request: rpc_pb2.PutRequest, context: Context) -> rpc_pb2.PutResponse:  # noqa: N802
        terms = await self._admit(context, metrics.PUT)
        response: Any = await self._kv.write("put", request, **terms)
        # This project's own server sends the bytes unchanged. Other servers need a message.
        return response if getattr(context, "takes_pieces", False) else rpc_pb2.PutResponse.FromString(response)

    async def DeleteRange(  # noqa: N802
        self, request: rpc_pb2.DeleteRangeRequest, context: Context
    ) -> rpc_pb2.DeleteRangeResponse:
        response: Any = await self._kv.write("delete_range", request, **await self._admit(context, metrics.DELETE))
        # With prev_kv, the response may be too long to parse and encode again.
        takes_bytes = getattr(context, "takes_pieces", False)
        return response if takes_bytes else rpc_pb2.DeleteRangeResponse.FromString(response)

    async def Txn(self, request: rpc_pb2.TxnRequest, context: Context) -> rpc_pb2.TxnResponse:  # noqa: N802
        return await self._kv.txn(request, **await self._admit(context, metrics.TXN))

    async def _admit(self, context: Context, served: Counter) -> _Terms:
        """Count a write, or refuse it if this replica does not serve it now. Returns the arguments for
        :class:`LocalKV`."""
        self._guard.check(context)
        served.inc()
        request_id, first_attempt_index = request_id_of(context), 0
        if request_id:
            # The client may retry the write on another replica. This replica sends the client the present log index,
            # and the client includes this index in the retry.
            await context.send_initial_metadata(((LOG_INDEX_KEY, str(self._kv.applied_index)),))
            first_attempt_index = first_attempt_index_of(context)
        return {
            "request_id": request_id,
            "first_attempt_index": first_attempt_index,
            "timeout_ms": timeout_ms_of(context),
            "caller": self._caller(context),
        }

    async def Range(self, request: rpc_pb2.RangeRequest, context: Context) -> rpc_pb2.RangeResponse:  # noqa: N802
        self._guard.check(context, local_read=request.serializable)
        metrics.RANGE.inc()
        # This project's own server sends an answer in pieces. Other servers need a single message.
        rest: list[bytes] | None = [] if getattr(context, "takes_pieces", False) else None
        response = await self._kv.range(
            request, timeout_ms=timeout_ms_of(context), caller=self._caller(context), rest=rest
        )
        sent: Any = [response.SerializeToString(), *rest] if rest else response
        return cast("rpc_pb2.RangeResponse", sent)

    async def Compact(  # noqa: N802
        self, request: rpc_pb2.CompactionRequest, context: Context
    ) -> rpc_pb2.CompactionResponse:
        self._guard.check(context)
        return await self._kv.compact(request, timeout_ms=timeout_ms_of(context), caller=self._caller(context))


class LocalKV:
    """The KVStore of one replica. It can be used at once, except for keep-alives, which need :meth:`start`.

    Args:
        raft: replicates the writes.
        store: the store to which ``raft`` applies the log. This class only reads it.
        election_timeout_ms: the cluster's election timeout, which determines the shortest TTL of a lease.
        default_timeout_ms: time limit of requests without a deadline.
        quota_bytes: largest size of the state. 0 means etcd's default, and a negative number means no limit.
        request_bytes_max: largest size of a serialized write.
    """

    remembers_failed_transactions = True

    def __init__(
        self,
        raft: RaftHandle,
        store: Store,
        *,
        clock: Clock | None = None,
        rand: Rand | None = None,
        election_timeout_ms: int = 1_000,
        default_timeout_ms: int = DEFAULT_TIMEOUT_MS,
        progress_every_s: float = _PROGRESS_EVERY_S,
        quota_bytes: int = QUOTA_BYTES_DEFAULT,
        request_bytes_max: int = REQUEST_BYTES_MAX,
    ) -> None:
        self._raft = raft
        self._store = store
        self._clock = clock or SystemClock()
        self._rand = rand or SystemRand()
        self._default_timeout_ms = default_timeout_ms
        self._min_ttl_s = min_lease_ttl_s(election_timeout_ms)
        self._progress_every_s = progress_every_s
        self._request_bytes_max = request_bytes_max
        #: 0 means no limit.
        self.quota_bytes = max(0, quota_bytes or QUOTA_BYTES_DEFAULT)
        self.freeze = Freeze()
        self.lessor = Lessor(raft, store.leases, self._clock, self._rand)
        # Every change gets its own request id, made of a random prefix of this object and a number. So not every write
        # needs random bytes from the system.
        self._id_prefix = self._rand.token(_ID_BYTES - _ID_NUMBER_BYTES)
        self._ids = 0
        #: Cluster id and member id. They never change, and are in every response, so they are looked up only once.
        self._identity: tuple[int, int] | None = None
        self._scores = CallerScores()
        self._waiting = 0
        #: The parts of a serialized header before and after the revision, and the term for which they are valid.
        self._header_start = self._header_end = b""
        self._header_term = -1

    def start(self) -> None:
        """Start the lease timers. Call this once, on the replica's event loop."""
        self.lessor.start()

    async def stop(self) -> None:
        """Stop the lease timers."""
        await self.lessor.stop()

    async def sweep(self) -> None:
        """Free compacted memory until cancelled. Each applied log entry also frees memory, but there may be few
        entries. The pauses between the steps leave most of the time to other tasks."""
        while True:
            await self._clock.sleep(_SWEEP_PAUSE_S if self._store.sweepable else _SWEEP_EVERY_S)
            if self._store.sweepable:
                self._store.sweep()

    # -- steps of a write

    async def write(
        self,
        kind: str,
        request: Any,
        *,
        request_id: bytes = b"",
        timeout_ms: int | None = None,
        caller: Caller | None = None,
        first_attempt_index: int = 0,
        stamp: Command | None = None,
        waits: bool = False,
    ) -> bytes:
        """Apply a client's change on every replica, and return the serialized response.

        Args:
            kind: the kind of command, named as in Command's ``op``.
            request: the request message of this kind.
            request_id: a write with this id is applied at most once. If it is empty, a new id is made.
            first_attempt_index, waits: see ``RaftHandle.propose``.
            stamp: an empty command, in which the time and the user of the change are stored.

        Raises:
            StatusError: the write was refused, or it is unknown whether it was applied (``unknown_outcome``).
        """
        # Requests that are refused here take no space in the log. The request is serialized once and copied into the
        # command as bytes, because protobuf copies an assigned message field by field.
        body: bytes = request.SerializeToString()
        if len(body) > self._request_bytes_max:
            raise request_too_large()
        check_sound(self._store, self._raft)
        if caller is not None and kind in _PERMITTED_FIRST:
            await self._check_permitted(kind, request, request_id, timeout_ms, caller)
        check_request(kind, request)
        # A retry is not refused here: it may have been applied already, and the store remembers the answer.
        if kind == "txn" and not first_attempt_index and (keys := self._store.keys_read(request)) > _TXN_KEYS_READ_MAX:
            raise reads_too_much(keys, _TXN_KEYS_READ_MAX)
        added = _added_bytes(kind, request)
        if added and 0 < self.quota_bytes <= self._store.size_bytes + added:
            if caller is not None:
                await self._check_permitted(kind, request, request_id, timeout_ms, caller)
            await self._raise_no_space()
            raise no_space()
        if stamp is None:
            stamp = Command()
        # Replicas must not read a clock when they apply a command, or their states would differ. So the command
        # contains the time.
        stamp.proposed_at_ms = self._clock.wall_ms()
        request_id = request_id or self._new_id()
        auth = self._store.auth
        attempts_left = _AUTH_ATTEMPTS_MAX
        while True:
            if caller is not None:
                # The user's permission is checked when the command is applied, in the same way on every replica.
                stamp.auth_user = (await caller.user() or "") if auth.enabled else ""
                stamp.auth_revision = auth.revision
            command = b"".join((stamp.SerializeToString(), _REQUEST_TAGS[kind], varint(len(body)), body))
            attempts_left -= 1
            try:
                return await self._propose(kind, command, request_id, timeout_ms, first_attempt_index, waits=waits)
            except StatusError as error:
                # Users or roles changed after the write was proposed. A write that was rejected for this reason had no
                # effect, and its id is not remembered. So it can be proposed again under the same id, and is still
                # applied only once.
                if caller is None or error.message not in _AUTH_STALE or not attempts_left:
                    raise

    async def _propose(
        self,
        kind: str,
        command: bytes,
        request_id: bytes,
        timeout_ms: int | None,
        first_attempt_index: int = 0,
        *,
        waits: bool = False,
    ) -> bytes:
        """Put a serialized command in the log, and wait until this replica has applied it. Returns the serialized
        response."""
        self.freeze.before_write()
        term = self._raft.term
        outcome = await self._raft.propose(
            command,
            request_id=request_id,
            timeout_ms=timeout_ms or self._default_timeout_ms,
            first_attempt_index=first_attempt_index,
            waits=waits,
        )
        if not isinstance(outcome, Applied):
            raise self._failure(outcome, term)
        self.freeze.after_write()
        reply, tag = outcome.reply, _REPLY_TAGS[kind]
        if reply.startswith(tag):
            return self._response(reply, len(tag))
        rejection = Reply.FromString(reply).rejection
        if rejection.code:
            text = rejection.message
            # If the store may have forgotten this id, it cannot tell whether the write was already applied.
            raise StatusError(Code(rejection.code), text, unknown_outcome=text == FORGOTTEN_TEXT)
        # The store answers a known id with its first reply. That reply must not be returned as the result of a
        # different request.
        raise StatusError(Code.INVALID_ARGUMENT, "quarterdeck: the request id was already used for another request")

    def _response(self, reply: bytes, tag_bytes: int) -> bytes:
        """Return the response in a serialized Reply, with a complete header, because the store knows only the revision.
        The bytes are joined by hand, because every write needs this, and protobuf messages take twice as long (9 µs
        instead of 5)."""
        term = self._store.applied_term
        if term != self._header_term:
            header = self.header()
            self._header_start = rpc_pb2.ResponseHeader(
                cluster_id=header.cluster_id, member_id=header.member_id
            ).SerializeToString()
            self._header_end = rpc_pb2.ResponseHeader(raft_term=term).SerializeToString()
            self._header_term = term
        # The reply has a tag and a length, then the response. The response begins with its header: a tag, a length
        # (below 128, so one byte), and the revision.
        at, _ = read_varint(reply, tag_bytes, LENGTH_BITS)
        end = at + 2 + reply[at + 1]
        header_bytes = b"".join((self._header_start, reply[at + 2 : end], self._header_end))
        return b"".join((b"\x0a", varint(len(header_bytes)), header_bytes, memoryview(reply)[end:]))

    def _failure(self, outcome: NeverSent | UnknownOutcome, term: int) -> StatusError:
        """The error, with etcd's text, for a write that this replica did not see applied."""
        status = self._raft.status()
        _log.debug("event=write_failed outcome=%s reason=%r", type(outcome).__name__, outcome.reason)
        if isinstance(outcome, UnknownOutcome):
            text = "etcdserver: request timed out"
            if status.term != term:
                text += ", possibly due to previous leader failure"
            return StatusError(Code.UNAVAILABLE, text, unknown_outcome=True)
        if status.pending >= PROPOSALS_PENDING_MAX:
            return StatusError(Code.RESOURCE_EXHAUSTED, "etcdserver: too many requests")
        if status.leader is None:
            return StatusError(Code.UNAVAILABLE, "etcdserver: no leader")
        return StatusError(Code.UNAVAILABLE, "etcdserver: request timed out")

    def _new_id(self) -> bytes:
        self._ids += 1
        return self._id_prefix + self._ids.to_bytes(_ID_NUMBER_BYTES, "big")

    async def _check_permitted(
        self, kind: str, request: Any, request_id: bytes, timeout_ms: int | None, caller: Caller
    ) -> None:
        """Refuse a request early if it would be refused when it is applied, before it uses more resources.

        Raises:
            StatusError: the caller cannot be identified, or permission is denied. Also the errors of :meth:`barrier`.
        """
        auth = self._store.auth
        user = await caller.user() if auth.enabled else None
        # A write with a client's request id may have been applied while it was permitted, and the store remembers the
        # answer.
        if user is None or request_id:
            return
        try:
            _check_permission(self._store, user, kind, request)
            return
        except StatusError:  # this replica's auth store may be behind
            pass
        await self._raft.read_barrier(timeout_ms=timeout_ms or self._default_timeout_ms)
        if auth.enabled:
            _check_permission(self._store, user, kind, request)

    async def _raise_no_space(self) -> None:
        """Raise the NOSPACE alarm once, so that all replicas refuse writes in the same way. This lasts until an
        operator has freed space (delete, compact) and cleared the alarm. The state may exceed its quota by the writes
        that were already proposed (as in etcd, server/storage/quota.go)."""
        member_id = self._raft.status().member_id
        if not self._store.alarms.has(member_id, rpc_pb2.NOSPACE):
            _log.error(
                "event=no-space size_bytes=%d quota_bytes=%d: writes are refused; delete or compact keys, then clear "
                "the alarm (etcdctl alarm disarm)",
                self._store.size_bytes, self.quota_bytes,
            )  # fmt: skip
            await self.alarm(rpc_pb2.AlarmRequest.ACTIVATE, member_id, rpc_pb2.NOSPACE)

    # -- writes by kind

    async def put(
        self,
        request: rpc_pb2.PutRequest,
        *,
        request_id: bytes = b"",
        timeout_ms: int | None = None,
        caller: Caller | None = None,
    ) -> rpc_pb2.PutResponse:
        response = await self.write("put", request, request_id=request_id, timeout_ms=timeout_ms, caller=caller)
        return rpc_pb2.PutResponse.FromString(response)

    async def delete_range(
        self,
        request: rpc_pb2.DeleteRangeRequest,
        *,
        request_id: bytes = b"",
        timeout_ms: int | None = None,
        caller: Caller | None = None,
        first_attempt_index: int = 0,
    ) -> rpc_pb2.DeleteRangeResponse:
        response = await self.write(
            "delete_range",
            request,
            request_id=request_id,
            timeout_ms=timeout_ms,
            caller=caller,
            first_attempt_index=first_attempt_index,
        )
        return rpc_pb2.DeleteRangeResponse.FromString(response)

    async def txn(
        self,
        request: rpc_pb2.TxnRequest,
        *,
        request_id: bytes = b"",
        timeout_ms: int | None = None,
        caller: Caller | None = None,
        first_attempt_index: int = 0,
        patient: PatientCaller | None = None,
    ) -> rpc_pb2.TxnResponse:
        """Run a transaction. One without writes is served as a read."""
        check_count(request)
        if not is_read_only(request):
            waits = False
            if patient and self._scores.waits(patient.names, self._clock.monotonic(), self._raft.applied_s):
                waits = self._waiting < _WAITING_MAX
                if waits:
                    patient.on_wait()
            self._waiting += waits
            try:
                response = await self.write(
                    "txn",
                    request,
                    request_id=request_id,
                    timeout_ms=timeout_ms,
                    caller=caller,
                    first_attempt_index=first_attempt_index,
                    waits=waits,
                )
            finally:
                self._waiting -= waits
            return rpc_pb2.TxnResponse.FromString(response)
        check_txn(request)
        user = await self._may_read(is_serializable(request), timeout_ms, caller)
        if user is not None:
            check_txn_permissions(self._store.auth, self._store.leases, user, request)
        header = self.header()  # the store may change during a long read
        answer = await finish_txn(self._store.read_txn(request))
        answer.header.CopyFrom(header)
        return answer

    async def compact(
        self, request: rpc_pb2.CompactionRequest, *, timeout_ms: int | None = None, caller: Caller | None = None
    ) -> rpc_pb2.CompactionResponse:
        """Compact the history. With ``physical``, also wait until this replica has freed the memory, except for history
        that a running backup still reads."""
        if request.revision == 0 and not self._store.compact_revision:
            await self.barrier(timeout_ms)
            if not self._store.compact_revision:
                # As in etcd, revision 0 is accepted while nothing is compacted. In every version, apply would refuse
                # it, so no command is proposed.
                if caller is not None:
                    await self._check_permitted("compact", request, b"", timeout_ms, caller)
                return rpc_pb2.CompactionResponse(header=self.header())
        response = await self.write("compact", request, timeout_ms=timeout_ms, caller=caller)
        while request.physical and self._store.sweepable:
            self._store.sweep()
            await asyncio.sleep(0)
        return rpc_pb2.CompactionResponse.FromString(response)

    async def change_auth(
        self, command: Command, *, request_id: bytes = b"", timeout_ms: int | None = None, caller: Caller | None = None
    ) -> rpc_pb2.ResponseHeader:
        """Replicate one of the ``auth_*`` commands, and return the header of its answer. Afterwards,
        ``command.auth_user`` is the user who made the change.

        Raises:
            StatusError: as for a write.
        """
        kind, stamp = command.WhichOneof("op") or "", Command()
        request = getattr(command, kind)
        response = await self.write(
            kind, request, request_id=request_id, timeout_ms=timeout_ms, caller=caller, stamp=stamp
        )
        command.MergeFrom(stamp)
        # The responses of all auth commands consist only of a header.
        return rpc_pb2.AuthEnableResponse.FromString(response).header

    async def alarm(
        self,
        action: rpc_pb2.AlarmRequest.AlarmAction.ValueType,
        member_id: int,
        kind: rpc_pb2.AlarmType.ValueType,
        *,
        timeout_ms: int | None = None,
    ) -> rpc_pb2.AlarmResponse:
        """Raise (ACTIVATE) or clear (DEACTIVATE) an alarm of a member through the log. The response has the changed
        alarm, if there is one.

        Raises:
            StatusError: as for a write.
        """
        request = rpc_pb2.AlarmRequest(action=action, memberID=member_id, alarm=kind)
        return rpc_pb2.AlarmResponse.FromString(await self._command(Command(alarm=request), timeout_ms=timeout_ms))

    async def quarantine(self, member_id: int) -> None:
        """Quarantine a member whose state is wrong. From that log entry on, the member serves no requests, and it
        stops.

        Raises:
            StatusError: as for a write.
        """
        await self._command(Command(condemn=Condemn(member_id=member_id)))

    async def restore(
        self, command: Command, *, request_id: bytes = b"", timeout_ms: int | None = None
    ) -> RestoreProgress:
        """Replicate one step of a restore (``etcd.restore``). Quota and alarms do not prevent it, because a restore may
        free space.

        Raises:
            StatusError: as for a write.
        """
        check_sound(self._store, self._raft)
        return RestoreProgress.FromString(await self._command(command, request_id, timeout_ms))

    async def _command(self, command: Command, request_id: bytes = b"", timeout_ms: int | None = None) -> bytes:
        """Replicate a command that needs neither space nor permission, and return the serialized response."""
        command.proposed_at_ms = self._clock.wall_ms()
        kind = command.WhichOneof("op") or ""
        return await self._propose(kind, command.SerializeToString(), request_id or self._new_id(), timeout_ms)

    # -- reads

    async def range(
        self,
        request: rpc_pb2.RangeRequest,
        *,
        timeout_ms: int | None = None,
        caller: Caller | None = None,
        rest: list[bytes] | None = None,
    ) -> rpc_pb2.RangeResponse:
        """Read a range. A long answer is read in steps, and the event loop runs between two steps.

        If ``rest`` is given, a long answer is appended to it as serialized pieces, which must be sent after the
        response. Then the answer is never built or serialized as a whole, which would block all other requests.
        """
        check_range(request)
        user = await self._may_read(request.serializable, timeout_ms, caller)
        if user is not None and (request.key != RESTORES_KEY or request.range_end):  # every user may read that key
            check_read(self._store.auth, user, request.key, request.range_end)
        scan = self._store.scan(request)
        if scan is None:
            response = self._store.range(request)
            self._stamp(response.header)
            return response
        return await finish_scan(scan, self.header(scan.revision), rest)

    async def _may_read(self, serializable: bool, timeout_ms: int | None, caller: Caller | None) -> str | None:
        """Wait until the state may be read. The caller must read it in the same turn of the event loop. Returns the
        user whose permissions must be checked, or None if no check is needed."""
        if serializable:  # read the local state without asking the other replicas
            check_sound(self._store, self._raft)
        else:
            await self.barrier(timeout_ms)
        check_not_declared_corrupt(self._store)
        return None if caller is None else await caller.user()

    async def barrier(self, timeout_ms: int | None = None) -> None:
        """Return once this replica has applied everything that was committed before the call.

        Raises:
            StatusError: Unavailable, if no quorum confirmed it in time. DataLoss, if this replica's state differs from
                the cluster's.
        """
        check_sound(self._store, self._raft)
        await self._raft.read_barrier(timeout_ms=timeout_ms or self._default_timeout_ms)
        if self.freeze.confirm is not None:
            await self.freeze.confirm()

    def watch(
        self, request: rpc_pb2.WatchCreateRequest, *, caller: Caller | None = None
    ) -> AbstractAsyncContextManager[AsyncIterator[rpc_pb2.WatchResponse]]:
        """See :meth:`KVStore.watch`. With ``progress_notify``, an idle watch yields a bookmark every
        ``progress_every_s``. Events are read from the store's history when the caller asks for them, so there is no
        queue."""
        return local_watch(request, caller, self._store, self.header, self._clock, self._progress_every_s)

    @property
    def revision(self) -> int:
        """The revision that is applied on this replica now."""
        return self._store.revision

    @property
    def applied_index(self) -> int:
        """Index of the last log entry that this replica applied."""
        return self._store.applied_index

    @property
    def compact_revision(self) -> int:
        """Revisions before this one are compacted."""
        return self._store.compact_revision

    @property
    def size_bytes(self) -> int:
        """Size for the quota: bytes of leases and of every retained version."""
        return self._store.size_bytes

    @property
    def applied_term(self) -> int:
        return self._store.applied_term

    @property
    def restores(self) -> Restores:
        return self._store.restores

    def is_rewound(self, lease_id: int) -> bool:
        """Whether a restore may have changed the keys of this lease."""
        lease = self._store.leases.get(lease_id)
        return lease is not None and lease.is_rewound

    def header(self, revision: int = 0) -> rpc_pb2.ResponseHeader:
        """A header for a response made now. ``revision`` 0 means the present revision."""
        header = rpc_pb2.ResponseHeader(revision=revision or self._store.revision)
        self._stamp(header)
        return header

    def _stamp(self, header: rpc_pb2.ResponseHeader) -> None:
        """Fill in all fields except the revision."""
        if self._identity is None:
            status = self._raft.status()
            self._identity = (status.cluster_id, status.member_id)
        header.cluster_id, header.member_id = self._identity
        header.raft_term = self._store.applied_term

    # -- leases

    async def lease_grant(
        self,
        request: rpc_pb2.LeaseGrantRequest,
        *,
        request_id: bytes = b"",
        timeout_ms: int | None = None,
        caller: Caller | None = None,
    ) -> rpc_pb2.LeaseGrantResponse:
        """Create a lease. If the id is 0, a new one is chosen. A TTL below the minimum is raised to it, and the
        response has the actual TTL."""
        grant = rpc_pb2.LeaseGrantRequest(ID=request.ID or self._new_lease_id(), TTL=max(request.TTL, self._min_ttl_s))
        response = await self.write("lease_grant", grant, request_id=request_id, timeout_ms=timeout_ms, caller=caller)
        metrics.LEASE_GRANTED.inc()
        return rpc_pb2.LeaseGrantResponse.FromString(response)

    async def lease_revoke(
        self,
        request: rpc_pb2.LeaseRevokeRequest,
        *,
        request_id: bytes = b"",
        timeout_ms: int | None = None,
        caller: Caller | None = None,
    ) -> rpc_pb2.LeaseRevokeResponse:
        response = await self.write(
            "lease_revoke", request, request_id=request_id, timeout_ms=timeout_ms, caller=caller
        )
        metrics.LEASE_REVOKED.inc()
        return rpc_pb2.LeaseRevokeResponse.FromString(response)

    async def lease_keep_alive(
        self, request: rpc_pb2.LeaseKeepAliveRequest, *, timeout_ms: int | None = None, caller: Caller | None = None
    ) -> rpc_pb2.LeaseKeepAliveResponse:
        """Renew a lease. TTL 0 in the answer means that the lease has ended. The header is from before the renewal."""
        if caller is not None and (user := await caller.user()) is not None:
            store = self._store
            await call_cooperatively(
                self._lease_bytes(request.ID), check_lease_write, store.auth, store.leases, user, request.ID
            )
        header = self.header()
        ttl_s = await self.lessor.keep_alive(request.ID, timeout_ms=timeout_ms or self._default_timeout_ms)
        return rpc_pb2.LeaseKeepAliveResponse(header=header, ID=request.ID, TTL=ttl_s)

    async def lease_time_to_live(
        self, request: rpc_pb2.LeaseTimeToLiveRequest, *, timeout_ms: int | None = None, caller: Caller | None = None
    ) -> rpc_pb2.LeaseTimeToLiveResponse:
        """Return a lease's remaining time. TTL -1 in the answer means that the lease does not exist."""
        timeout_ms = timeout_ms or self._default_timeout_ms
        await self.barrier(timeout_ms)
        exists = request.ID in self._store.leases
        ttl_s = await self.lessor.time_to_live(request.ID, timeout_ms=timeout_ms) if exists else -1
        user = None if caller is None else await caller.user()
        while request.keys and self._store.is_mid_entry:  # a lease may have lost a part of its keys
            await self._raft.read_barrier(timeout_ms=timeout_ms)
        lease = self._store.leases.get(request.ID)  # it may have ended or been restored meanwhile
        response = rpc_pb2.LeaseTimeToLiveResponse(header=self.header(), ID=request.ID, TTL=ttl_s if lease else -1)
        if lease is not None and ttl_s >= 0:
            response.grantedTTL = lease.ttl_s
            if request.keys:
                await call_cooperatively(
                    _KEY_BYTES * lease.key_count, self._list_keys, lease.unsorted_keys, user, response
                )
        return response

    def _list_keys(self, keys: list[bytes], user: str | None, response: rpc_pb2.LeaseTimeToLiveResponse) -> None:
        for key in in_steps(in_order(keys)):
            if user is not None:
                check_read(self._store.auth, user, key)
            response.keys.append(key)

    def _lease_bytes(self, lease_id: int) -> int:
        lease = self._store.leases.get(lease_id)
        return 0 if lease is None else _KEY_BYTES * lease.key_count

    async def lease_leases(
        self, *, timeout_ms: int | None = None, caller: Caller | None = None
    ) -> rpc_pb2.LeaseLeasesResponse:
        """List the ids of all leases. As in etcd, the caller must be permitted to read every key of every lease."""
        await self.barrier(timeout_ms)
        user = None if caller is None else await caller.user()
        ids = list(self._store.leases.by_id)
        response = rpc_pb2.LeaseLeasesResponse(header=self.header())
        count = len(ids) + (0 if user is None else self._store.key_count)
        await call_cooperatively(_KEY_BYTES * count, self._list_leases, ids, user, response)
        return response

    def _list_leases(self, ids: list[int], user: str | None, response: rpc_pb2.LeaseLeasesResponse) -> None:
        for lease_id in in_steps(ids):
            if user is not None:
                check_lease_read(self._store.auth, self._store.leases, user, lease_id)
            response.leases.add(ID=lease_id)

    def _new_lease_id(self) -> int:
        while True:
            lease_id = int.from_bytes(self._rand.token(8), "big") & _LEASE_ID_MAX
            if lease_id and lease_id not in self._store.leases:
                return lease_id


def check_sound(store: Store, raft: RaftHandle) -> None:
    """Refuse to serve requests from a state that the log has declared different from that of the other replicas.

    Raises:
        StatusError: DataLoss, if this replica is quarantined.
    """
    if store.alarms and raft.status().member_id in store.alarms.quarantined:
        raise corrupt()


def check_not_declared_corrupt(store: Store) -> None:
    """Refuse reads during a CORRUPT alarm, in the same way as apply refuses writes.

    Raises:
        StatusError: DataLoss, if a client has raised a CORRUPT alarm.
    """
    if store.alarms and store.alarms.corrupt:
        raise corrupt()


def _check_permission(store: Store, user: str, kind: str, request: Any) -> None:
    if kind == "compact":
        check_compact(store.auth, user)
    else:
        check_change(store.auth, store.leases, user, kind, request)


def _added_bytes(kind: str, request: Any) -> int:
    """Upper limit of the bytes that a command adds to the state. A command that adds nothing returns 0, and is never
    refused for lack of space."""
    match kind:
        case "put":
            return _VERSION_BYTES + len(request.key) + len(request.value)
        case "txn":
            return _txn_cost(request)
        case "lease_grant":
            return LEASE_BYTES
    return 0


def _txn_cost(request: e.TxnRequest) -> int:
    return max(_branch_cost(request.success[:]), _branch_cost(request.failure[:]))


def _branch_cost(ops: Iterable[e.RequestOp]) -> int:
    cost = 0
    for op in ops:
        if op.HasField("request_put"):
            cost += _added_bytes("put", op.request_put)
        elif op.HasField("request_txn"):
            cost += _txn_cost(op.request_txn)
    return cost


async def finish_scan(scan: Scan, header: e.ResponseHeader, rest: list[bytes] | None = None) -> e.RangeResponse:
    """Read a long range in steps, and close the scan. See :meth:`LocalKV.range` for ``rest``."""
    response = rpc_pb2.RangeResponse(header=header)
    try:
        for fields in scan.steps():
            if fields and rest is not None:
                rest.append(fields)
            elif fields:
                response.MergeFromString(fields)
            await asyncio.sleep(0)
    finally:
        scan.close()
    return response


async def finish_txn(steps: Generator[None, None, rpc_pb2.TxnResponse]) -> rpc_pb2.TxnResponse:
    """Run a read in steps, and return its result. The event loop runs between two steps."""
    try:
        while True:
            try:
                next(steps)
            except StopIteration as done:
                answer: rpc_pb2.TxnResponse = done.value
                return answer
            await asyncio.sleep(0)
    finally:
        steps.close()


def is_serializable(request: rpc_pb2.TxnRequest) -> bool:
    """Whether a read-only transaction may read the local state. This needs every range to be serializable, and no
    compares, because compares need the newest state."""
    ops = (*request.success, *request.failure)
    return not request.compare and all(op.HasField("request_range") and op.request_range.serializable for op in ops)
