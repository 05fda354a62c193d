"""etcd's server-side locks and elections (v3lockpb.Lock, v3electionpb.Election).

Both use the same recipe on top of the KV and lease API. A contender's key is ``<name>/<lease id in lower hex>``. The
contender with the lowest create revision under ``<name>/`` owns the lock or leads. Each contender waits for the
deletion of the key just before its own, so a release wakes only one waiter. Clients that run the same recipe themselves
(etcdctl, the Go client) can compete with these contenders, because the keys are the same.

All data are in the store. So any replica can serve any call, and the loss of a replica loses no lock. Each request runs
in the caller's name, with the caller's permissions.

A restore rewinds the queue. A contender keeps waiting only if its key is unchanged. Otherwise its call fails, and its
key is removed: with a place that it had given up, it could overtake a holder that knows nothing of the restore.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncIterator
from typing import Final

from controlplane.base.clock import Clock
from controlplane.base.errors import Code, StatusError
from controlplane.etcd.calls import Authorizer, Caller, Context, request_id_of
from controlplane.etcd.kv import LocalKV
from controlplane.pb.etcd import kv_pb2, rpc_pb2, v3election_pb2, v3election_pb2_grpc, v3lock_pb2, v3lock_pb2_grpc
from controlplane.store.errors import lease_not_found
from controlplane.store.keyspace import prefix_end

_log = logging.getLogger("quarterdeck.etcd")

#: TTL of the lease that is created if the caller has none (the default of the Go client's session), and how often it is
#: renewed while the caller waits.
_SESSION_TTL_S: Final = 60
_RENEW_EVERY_S: Final = 20.0


class LockService(v3lock_pb2_grpc.LockServicer):
    """v3lockpb.Lock."""

    def __init__(self, kv: LocalKV, authorizer: Authorizer, clock: Clock) -> None:
        self._kv = kv
        self._caller = authorizer.caller
        self._contenders = _Contenders(kv, clock)

    async def Lock(self, request: v3lock_pb2.LockRequest, context: Context) -> v3lock_pb2.LockResponse:  # noqa: N802
        header, key, _, _ = await self._contenders.acquire(
            self._caller(context), request.name, request.lease, b"", request_id_of(context)
        )
        return v3lock_pb2.LockResponse(header=header, key=key)

    async def Unlock(  # noqa: N802
        self, request: v3lock_pb2.UnlockRequest, context: Context
    ) -> v3lock_pb2.UnlockResponse:
        response = await self._kv.delete_range(
            rpc_pb2.DeleteRangeRequest(key=request.key),
            request_id=request_id_of(context),
            caller=self._caller(context),
        )
        return v3lock_pb2.UnlockResponse(header=response.header)


class ElectionService(v3election_pb2_grpc.ElectionServicer):
    """v3electionpb.Election."""

    def __init__(self, kv: LocalKV, authorizer: Authorizer, clock: Clock) -> None:
        self._kv = kv
        self._caller = authorizer.caller
        self._contenders = _Contenders(kv, clock)

    async def Campaign(  # noqa: N802
        self, request: v3election_pb2.CampaignRequest, context: Context
    ) -> v3election_pb2.CampaignResponse:
        header, key, revision, lease = await self._contenders.acquire(
            self._caller(context), request.name, request.lease, request.value, request_id_of(context)
        )
        leader = v3election_pb2.LeaderKey(name=request.name, key=key, rev=revision, lease=lease)
        return v3election_pb2.CampaignResponse(header=header, leader=leader)

    async def Proclaim(  # noqa: N802
        self, request: v3election_pb2.ProclaimRequest, context: Context
    ) -> v3election_pb2.ProclaimResponse:
        leader = _leader_key(request.leader)
        put = rpc_pb2.PutRequest(key=leader.key, value=request.value, lease=leader.lease)
        response = await self._kv.txn(
            rpc_pb2.TxnRequest(
                compare=[_create_revision_is(leader.key, leader.rev)], success=[rpc_pb2.RequestOp(request_put=put)]
            ),
            request_id=request_id_of(context),
            caller=self._caller(context),
        )
        if not response.succeeded:
            raise StatusError(Code.FAILED_PRECONDITION, "election: not leader")
        return v3election_pb2.ProclaimResponse(header=response.header)

    async def Leader(  # noqa: N802
        self, request: v3election_pb2.LeaderRequest, context: Context
    ) -> v3election_pb2.LeaderResponse:
        header, leader = await _Contest(self._kv, self._caller(context), request.name).leader()
        if leader is None:
            raise StatusError(Code.NOT_FOUND, "election: no leader")
        return v3election_pb2.LeaderResponse(header=header, kv=leader)

    async def Observe(  # noqa: N802
        self, request: v3election_pb2.LeaderRequest, context: Context
    ) -> AsyncIterator[v3election_pb2.LeaderResponse]:
        """Yield the leader now, and again after each change of the leader or of its proclaimed value."""
        contest = _Contest(self._kv, self._caller(context), request.name)
        last: tuple[bytes, int] | None = None
        while True:  # the loop starts again if a compaction or a restore ends the watch
            header, leader = await contest.leader()
            if leader is not None and (leader.key, leader.mod_revision) != last:
                last = (leader.key, leader.mod_revision)
                yield v3election_pb2.LeaderResponse(header=header, kv=leader)
            async for response in contest.changes(header.revision + 1):
                if not response.events:
                    continue
                header, leader = await contest.leader()
                if leader is not None and (leader.key, leader.mod_revision) != last:
                    last = (leader.key, leader.mod_revision)
                    yield v3election_pb2.LeaderResponse(header=header, kv=leader)

    async def Resign(  # noqa: N802
        self, request: v3election_pb2.ResignRequest, context: Context
    ) -> v3election_pb2.ResignResponse:
        leader = _leader_key(request.leader)
        delete = rpc_pb2.DeleteRangeRequest(key=leader.key)
        response = await self._kv.txn(
            rpc_pb2.TxnRequest(
                compare=[_create_revision_is(leader.key, leader.rev)],
                success=[rpc_pb2.RequestOp(request_delete_range=delete)],
            ),
            request_id=request_id_of(context),
            caller=self._caller(context),
        )
        return v3election_pb2.ResignResponse(header=response.header)


class _Contenders:
    """Enters contenders into a queue and waits for their turn, while their lease is renewed. Removes a contender when
    its caller goes away."""

    def __init__(self, kv: LocalKV, clock: Clock) -> None:
        self._kv = kv
        self._clock = clock
        self._leaving: set[asyncio.Task[None]] = set()

    async def acquire(
        self, caller: Caller, name: bytes, lease: int, value: bytes, request_id: bytes
    ) -> tuple[rpc_pb2.ResponseHeader, bytes, int, int]:
        """Wait until the caller's key is first. Returns header, key, create revision and lease.

        Raises:
            StatusError: NotFound, if the key was deleted. Aborted, if a restore has changed it. Also the errors of a
                write.
        """
        own_lease = lease == 0
        if own_lease:
            lease = (await self._kv.lease_grant(rpc_pb2.LeaseGrantRequest(TTL=_SESSION_TTL_S), caller=caller)).ID
        contest = _Contest(self._kv, caller, name)
        key = contest.key_of(lease)
        renewing = asyncio.create_task(self._renew(caller, lease)) if own_lease else None
        remover: Caller | None = caller
        try:
            entered = await contest.enter(lease, value, request_id)
            if not request_id:  # the repeated answer to a known id proves no permission
                remover = None  # the caller may write this key, but a restore makes its token invalid
            revision = await self._take_place(caller, entered, rpc_pb2.PutRequest(key=key, value=value, lease=lease))
            header = await contest.wait_for_turn(key, revision, entered.header.revision)
        except BaseException as error:
            # The caller is gone or must not keep its place, so remove its key. This also happens if this task is being
            # cancelled.
            leaving = self._leave(remover, key, lease if own_lease else 0)
            if isinstance(error, StatusError) and error.code is not Code.UNAVAILABLE:
                await asyncio.wait([leaving])  # or the removal might hit the key of the caller's next attempt
            raise
        finally:
            if renewing is not None:
                renewing.cancel()
        return header, key, revision, lease

    async def _take_place(self, caller: Caller, entered: rpc_pb2.TxnResponse, put: rpc_pb2.PutRequest) -> int:
        """Return the create revision of the caller's key. A key that existed before gets the new value."""
        if entered.succeeded:
            return entered.header.revision
        known = entered.responses[0].response_range.kvs[0]
        if self._kv.is_rewound(put.lease) and (reason := self._kv.restores.reason_after(known.create_revision)):
            raise _lost_place(reason)
        if known.value != put.value:
            await self._kv.put(put, caller=caller)
        return known.create_revision

    async def _renew(self, caller: Caller, lease: int) -> None:
        while True:
            await self._clock.sleep(_RENEW_EVERY_S)
            try:
                await self._kv.lease_keep_alive(rpc_pb2.LeaseKeepAliveRequest(ID=lease), caller=caller)
            except StatusError as error:
                _log.warning("event=session_renewal_failed lease=%x error=%s", lease, error.message)

    def _leave(self, caller: Caller | None, key: bytes, own_lease: int) -> asyncio.Task[None]:
        task = asyncio.create_task(self._delete(caller, key, own_lease))
        self._leaving.add(task)
        task.add_done_callback(self._leaving.discard)
        return task

    async def _delete(self, caller: Caller | None, key: bytes, own_lease: int) -> None:
        try:
            if own_lease:
                await self._kv.lease_revoke(rpc_pb2.LeaseRevokeRequest(ID=own_lease), caller=caller)
            else:
                await self._kv.delete_range(rpc_pb2.DeleteRangeRequest(key=key), caller=caller)
        except StatusError as error:  # the key is deleted when the lease expires
            _log.warning("event=contender_not_removed key=%r error=%s", key, error.message)


class _Contest:
    """The recipe that locks and elections share. Each call uses its own object."""

    def __init__(self, kv: LocalKV, caller: Caller, name: bytes) -> None:
        self._kv = kv
        self._caller = caller
        self._prefix = name + b"/"

    def key_of(self, lease: int) -> bytes:
        return self._prefix + f"{lease:x}".encode()

    async def enter(self, lease: int, value: bytes, request_id: bytes) -> rpc_pb2.TxnResponse:
        """Create the caller's key unless it exists. Its create revision is the place in the queue."""
        key = self.key_of(lease)
        txn = rpc_pb2.TxnRequest(
            compare=[_create_revision_is(key, 0)],
            success=[
                rpc_pb2.RequestOp(request_put=rpc_pb2.PutRequest(key=key, value=value, lease=lease)),
            ],
            failure=[rpc_pb2.RequestOp(request_range=rpc_pb2.RangeRequest(key=key))],
        )
        return await self._kv.txn(txn, request_id=request_id, caller=self._caller)

    async def wait_for_turn(self, key: bytes, create_revision: int, entered_at: int) -> rpc_pb2.ResponseHeader:
        """Return when no key with a lower create revision is left. Raise StatusError if the key has lost the place that
        it had at the revision ``entered_at``."""
        before = rpc_pb2.RangeRequest(
            key=self._prefix,
            range_end=prefix_end(self._prefix),
            max_create_revision=create_revision - 1,
            sort_order=rpc_pb2.RangeRequest.DESCEND,
            sort_target=rpc_pb2.RangeRequest.CREATE,
            limit=1,
        )
        read = rpc_pb2.TxnRequest(
            compare=[_create_revision_is(key, create_revision)], success=[rpc_pb2.RequestOp(request_range=before)]
        )
        while True:
            answer = await self._kv.txn(read, caller=self._caller)
            if not answer.succeeded:
                reason = self._kv.restores.reason_after(entered_at)
                raise _lost_place(reason) if reason else lease_not_found()
            ahead = answer.responses[0].response_range.kvs
            if not ahead:
                return answer.header
            await self._wait_for_delete(ahead[0].key, answer.header.revision + 1)

    async def _wait_for_delete(self, key: bytes, from_revision: int) -> None:
        request = rpc_pb2.WatchCreateRequest(
            key=key, start_revision=from_revision, filters=[rpc_pb2.WatchCreateRequest.NOPUT]
        )
        async with self._kv.watch(request, caller=self._caller) as responses:
            async for response in responses:
                # ``canceled`` means a compaction or a restore. The caller reads the keys again.
                if response.events or response.canceled:
                    return

    async def leader(self) -> tuple[rpc_pb2.ResponseHeader, kv_pb2.KeyValue | None]:
        """Return the first contender, and a header with the revision of this read."""
        first = await self._kv.range(
            rpc_pb2.RangeRequest(
                key=self._prefix,
                range_end=prefix_end(self._prefix),
                sort_order=rpc_pb2.RangeRequest.ASCEND,
                sort_target=rpc_pb2.RangeRequest.CREATE,
                limit=1,
            ),
            caller=self._caller,
        )
        return first.header, first.kvs[0] if first.kvs else None

    async def changes(self, from_revision: int) -> AsyncIterator[rpc_pb2.WatchResponse]:
        request = rpc_pb2.WatchCreateRequest(
            key=self._prefix, range_end=prefix_end(self._prefix), start_revision=from_revision
        )
        async with self._kv.watch(request, caller=self._caller) as responses:
            async for response in responses:
                yield response


def _lost_place(reason: str) -> StatusError:
    return StatusError(Code.ABORTED, f"{reason}: this call has lost its place in the queue; call again")


def _leader_key(leader: v3election_pb2.LeaderKey) -> v3election_pb2.LeaderKey:
    if not leader.key:
        raise StatusError(Code.INVALID_ARGUMENT, '"leader" field must be provided')
    return leader


def _create_revision_is(key: bytes, revision: int) -> rpc_pb2.Compare:
    return rpc_pb2.Compare(
        result=rpc_pb2.Compare.EQUAL, target=rpc_pb2.Compare.CREATE, key=key, create_revision=revision
    )
