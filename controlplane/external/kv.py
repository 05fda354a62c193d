"""RemoteKV: an existing etcd cluster as the :class:`~controlplane.store.kv.KVStore` of the control plane.

The answer to a request can be lost, so a repeated request must not take effect twice:

* A write is repeated in three cases: it is known that the write did not happen, the write has a request id, or
  repeating it changes nothing (compaction, revoking a lease).
* etcd does not store request ids. So a write with a request id becomes a transaction (:func:`wrap`). If the id's marker
  key exists, the transaction does nothing. Otherwise it performs the write and creates the marker key. If the
  transaction is sent again, by any process, it reads the marker. The marker contains the branch of the first execution,
  and its revision is that of the first execution (:func:`unwrap`). Markers are attached to a lease and expire. They do
  not record the number of deleted keys or previous values. So a transaction that both reads and writes in one branch
  cannot be repeated.
* If the outcome of a write is unknown when its time is up, the write fails with ``unknown_outcome=True``. No other
  failure sets this flag.

Reads are linearizable unless the request says otherwise, whichever member answers.

A watch continues when a member or connection fails. :func:`follow` stores the revision at which the next stream must
start. This revision only increases. It moves past delivered events, and past revisions for which etcd has reported that
there are no events. Older events are never delivered. So no event is lost or delivered twice, however many streams the
watch uses.

etcd sends each new revision in a message of its own, and grpcio needs several iterations of the event loop for each
message. So a busy process would fall further and further behind. But a new stream gets up to 1,000 past revisions in
one message. Therefore a watch that is behind continues on a new stream.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Iterable
from contextlib import aclosing, asynccontextmanager
from functools import partial
from typing import Any, Final

import grpc

from controlplane.base.clock import Clock
from controlplane.base.errors import Code, StatusError
from controlplane.base.rand import Rand
from controlplane.client.backoff import Backoff
from controlplane.external import metrics
from controlplane.external.connection import RETRIED, EtcdConnection, StubFactory
from controlplane.pb.etcd import rpc_pb2 as e
from controlplane.pb.etcd.rpc_pb2_grpc import KVStub, LeaseStub, MaintenanceStub, WatchStub
from controlplane.store.kv import PatientCaller

#: Prefix of the marker keys. There is one for each request id that took effect recently.
MARKER_PREFIX: Final = b"/quarterdeck/requests/"
_OPS_MAX: Final = 100  # etcd allows 128 per transaction, including the nested transaction and the marker
_BRANCHES: Final = {True: b"success", False: b"failure"}
_PLAIN: Final = frozenset({"request_put", "request_delete_range"})
#: The default timeout of a request.
DEFAULT_TIMEOUT_MS: Final = 5_000
#: Time limit of one attempt, if the request may be repeated. It is longer than an election in etcd.
_ATTEMPT_S: Final = 1.5
#: If less time than this is left, no further attempt is started. It would be interrupted, and the outcome of a write
#: that was never sent would be reported as unknown.
_LAST_ATTEMPT_S: Final = 0.05
#: The TTL of a lease for markers, and how long a lease is used for new markers.
#: So a request id is remembered for 240 to 300 seconds.
_MARKER_TTL_S: Final = 300
_MARKER_LEASE_S: Final = 60.0
#: A watch that is behind for this time continues on a new stream. etcd serves past revisions at this interval.
_BEHIND_S_MAX: Final = 0.1
_LEASE_ID_MAX: Final = (1 << 63) - 1
_LEASE_EXISTS: Final = "etcdserver: lease already exists"
_LEASE_MISSING: Final = "etcdserver: requested lease not found"


class RemoteKV:
    """An etcd cluster as a KVStore. Close the connection when done.

    Args:
        progress_every_s: interval of bookmarks on an idle watch that asked for progress notifications. Used only if the
            etcd version sends them reliably.
    """

    remembers_failed_transactions = False  # a branch that only reads leaves no marker

    def __init__(
        self,
        connection: EtcdConnection,
        *,
        clock: Clock,
        rand: Rand,
        default_timeout_ms: int = DEFAULT_TIMEOUT_MS,
        progress_every_s: float = 10.0,
    ) -> None:
        self._connection = connection
        self._clock = clock
        self._rand = rand
        self._default_timeout_ms = default_timeout_ms
        self._progress_every_s = progress_every_s
        self._marker_lease: tuple[int, float] = (0, 0.0)  # id, and the time after which it gets no new markers
        self._revision = 0
        #: The cluster id in the last answer, or 0 before the first answer.
        self.cluster_id = 0
        #: Number of requests that wait for an answer.
        self.pending = 0

    @property
    def revision(self) -> int:
        """The newest revision in any answer."""
        return self._revision

    # -- reads

    async def range(self, request: e.RangeRequest, *, timeout_ms: int | None = None) -> e.RangeResponse:
        response: e.RangeResponse = await self._call(KVStub, "Range", request, timeout_ms)
        return response

    async def lease_time_to_live(
        self, request: e.LeaseTimeToLiveRequest, *, timeout_ms: int | None = None
    ) -> e.LeaseTimeToLiveResponse:
        """Return the remaining TTL of a lease. The TTL is -1 if the lease does not exist."""
        response: e.LeaseTimeToLiveResponse = await self._call(LeaseStub, "LeaseTimeToLive", request, timeout_ms)
        return response

    async def status(self, endpoint: str, *, timeout_ms: int = 1_000) -> e.StatusResponse:
        """Return the status of one member, with a single attempt."""
        response: e.StatusResponse = await self._connection.call(
            MaintenanceStub, "Status", e.StatusRequest(),
            timeout_s=timeout_ms / 1000, write=False, endpoint=endpoint,
        )  # fmt: skip
        return response

    @asynccontextmanager
    async def watch(self, request: e.WatchCreateRequest) -> AsyncIterator[AsyncIterator[e.WatchResponse]]:
        """See :meth:`KVStore.watch`. If a member or connection fails, the watch continues after the last delivered
        revision, without lost or repeated events."""
        responses = follow(
            self._connection, request, clock=self._clock, rand=self._rand, progress_every_s=self._progress_every_s,
            progress_is_sound=self.progress_is_sound, newest_revision=lambda: self._revision,
        )  # fmt: skip
        async with aclosing(responses):
            yield self._seen(responses)

    async def _seen(self, responses: AsyncIterator[e.WatchResponse]) -> AsyncIterator[e.WatchResponse]:
        async for response in responses:
            self._note(response.header)
            yield response

    async def progress_is_sound(self, endpoint: str) -> bool | None:
        """Whether a member sends its answers to progress requests in order with the events.

        Before versions 3.4.25 and 3.5.8, an answer could overtake events (etcd issue 15220), and a watch that resumed
        from it would have missed these events. Returns None if the member does not report its version now.
        """
        try:
            version = (await self.status(endpoint)).version
        except StatusError:
            return None
        return _version(version) >= (3, 5, 8) or (3, 4, 25) <= _version(version) < (3, 5)

    # -- writes

    async def put(
        self, request: e.PutRequest, *, request_id: bytes = b"", timeout_ms: int | None = None
    ) -> e.PutResponse:
        """Write a key. If the write was repeated, the answer does not contain the previous value."""
        if not request_id:
            response: e.PutResponse = await self._call(KVStub, "Put", request, timeout_ms, write=True)
            return response
        done = await self.txn(
            e.TxnRequest(success=[e.RequestOp(request_put=request)]),
            request_id=request_id, timeout_ms=timeout_ms,
        )  # fmt: skip
        answer = done.responses[0].response_put
        answer.header.CopyFrom(done.header)
        return answer

    async def delete_range(
        self, request: e.DeleteRangeRequest, *, request_id: bytes = b"", timeout_ms: int | None = None
    ) -> e.DeleteRangeResponse:
        """Delete keys. If the request was repeated, the answer contains neither the number of deleted keys nor their
        values."""
        if not request_id:
            response: e.DeleteRangeResponse = await self._call(KVStub, "DeleteRange", request, timeout_ms, write=True)
            return response
        done = await self.txn(
            e.TxnRequest(success=[e.RequestOp(request_delete_range=request)]),
            request_id=request_id, timeout_ms=timeout_ms,
        )  # fmt: skip
        answer = done.responses[0].response_delete_range
        answer.header.CopyFrom(done.header)
        return answer

    async def txn(
        self,
        request: e.TxnRequest,
        *,
        request_id: bytes = b"",
        timeout_ms: int | None = None,
        first_attempt_index: int = 0,
        patient: PatientCaller | None = None,
    ) -> e.TxnResponse:
        response: e.TxnResponse
        if _is_read(request):
            response = await self._call(KVStub, "Txn", request, timeout_ms)
        elif not request_id or not repeatable(request):
            response = await self._call(KVStub, "Txn", request, timeout_ms, write=True)
        else:
            response = await self._txn_once(request, request_id, timeout_ms)
        return response

    async def compact(self, request: e.CompactionRequest, *, timeout_ms: int | None = None) -> e.CompactionResponse:
        """Compact the store. A repeated attempt may find that the first one succeeded, which also gives
        OUT_OF_RANGE.
        """
        response: e.CompactionResponse = await self._call(
            KVStub, "Compact", request, timeout_ms, write=True, repeat=True
        )
        return response

    # -- leases

    async def lease_grant(
        self, request: e.LeaseGrantRequest, *, request_id: bytes = b"", timeout_ms: int | None = None
    ) -> e.LeaseGrantResponse:
        """Create a lease. For the id 0, this method chooses a random id. Then the request can be repeated safely,
        because no other client chooses the same id."""
        picked = e.LeaseGrantRequest(ID=request.ID or self._new_lease_id(), TTL=request.TTL)
        try:
            response: e.LeaseGrantResponse = await self._call(
                LeaseStub, "LeaseGrant", picked, timeout_ms, write=True, repeat=not request.ID
            )
        except StatusError as error:
            if request.ID or error.message != _LEASE_EXISTS:
                raise
            found = await self.lease_time_to_live(e.LeaseTimeToLiveRequest(ID=picked.ID), timeout_ms=timeout_ms)
            return e.LeaseGrantResponse(header=found.header, ID=picked.ID, TTL=found.grantedTTL)
        return response

    async def lease_revoke(
        self, request: e.LeaseRevokeRequest, *, request_id: bytes = b"", timeout_ms: int | None = None
    ) -> e.LeaseRevokeResponse:
        """Revoke a lease. With a request id, the request is repeated until it succeeds. If a repetition finds no lease,
        the first attempt has succeeded."""
        try:
            response: e.LeaseRevokeResponse = await self._call(
                LeaseStub, "LeaseRevoke", request, timeout_ms, write=True, repeat=bool(request_id)
            )
        except StatusError as error:
            if not (error.unknown_outcome and error.code is Code.NOT_FOUND):
                raise
            return e.LeaseRevokeResponse(header=e.ResponseHeader(cluster_id=self.cluster_id, revision=self._revision))
        return response

    async def lease_keep_alive(
        self, request: e.LeaseKeepAliveRequest, *, timeout_ms: int | None = None
    ) -> e.LeaseKeepAliveResponse:
        """Renew a lease. The TTL in the answer is 0 if the lease does not exist."""

        async def attempt(timeout_s: float) -> Any:
            endpoint, call, token = await self._connection.stream(LeaseStub, "LeaseKeepAlive", timeout_s=timeout_s)
            try:
                await call.write(request)
                response = await call.read()
            except grpc.aio.AioRpcError as error:
                raise self._connection.failure(endpoint, error, write=False, token=token) from error
            finally:
                call.cancel()
            if response is grpc.aio.EOF:
                raise StatusError(Code.UNAVAILABLE, f"etcd member {endpoint} ended the keep-alive stream")
            return response

        response: e.LeaseKeepAliveResponse = await self._repeated(attempt, timeout_ms, repeat=True)
        return response

    # -- internals

    async def _txn_once(self, request: e.TxnRequest, request_id: bytes, timeout_ms: int | None) -> e.TxnResponse:
        while True:
            lease = await self._lease_of_markers(timeout_ms)
            wrapped = wrap(request, request_id, lease)
            try:
                response = await self._call(KVStub, "Txn", wrapped, timeout_ms, write=True, repeat=True)
            except StatusError as error:
                if error.message != _LEASE_MISSING or lease != self._marker_lease[0]:
                    raise
                self._marker_lease = (0, 0.0)  # the lease had expired: nothing was written
                continue
            return unwrap(request, response)

    async def _lease_of_markers(self, timeout_ms: int | None) -> int:
        lease, until_s = self._marker_lease
        if lease and self._clock.monotonic() < until_s:
            return lease
        granted = await self.lease_grant(e.LeaseGrantRequest(TTL=_MARKER_TTL_S), timeout_ms=timeout_ms)
        self._marker_lease = (granted.ID, self._clock.monotonic() + _MARKER_LEASE_S)
        return granted.ID

    async def _call(
        self,
        factory: StubFactory,
        method: str,
        request: Any,
        timeout_ms: int | None,
        *,
        write: bool = False,
        repeat: bool = False,
    ) -> Any:
        """Send a unary request until it is answered or the time is up. ``repeat`` allows a write to be sent twice."""

        async def attempt(timeout_s: float) -> Any:
            return await self._connection.call(factory, method, request, timeout_s=timeout_s, write=write)

        return await self._repeated(attempt, timeout_ms, repeat=repeat or not write)

    async def _repeated(
        self, attempt: Callable[[float], Awaitable[Any]], timeout_ms: int | None, *, repeat: bool
    ) -> Any:
        """Repeat an attempt until it succeeds, must not be repeated, or the time is up.

        Raises:
            StatusError: the error of the last attempt. ``unknown_outcome`` is set if any attempt may have taken effect.
        """
        deadline_s = self._clock.monotonic() + (timeout_ms or self._default_timeout_ms) / 1000
        backoff = Backoff(self._rand, base_s=0.01, cap_s=0.25)
        unknown = False
        self.pending += 1
        try:
            while True:
                left_s = deadline_s - self._clock.monotonic()
                try:
                    response = await attempt(min(left_s, _ATTEMPT_S) if repeat else left_s)
                except StatusError as error:
                    unknown = error.unknown_outcome = unknown or error.unknown_outcome
                    pause_s = backoff.next_s()
                    again = error.code in RETRIED and (repeat or not unknown)
                    last_s = deadline_s - _LAST_ATTEMPT_S
                    if not again or self._clock.monotonic() + pause_s >= last_s:
                        raise
                    await self._clock.sleep(pause_s)
                    if self._clock.monotonic() >= last_s:  # on a busy machine, a sleep takes longer
                        raise
                else:
                    self._note(response.header)
                    return response
        finally:
            self.pending -= 1

    def _note(self, header: e.ResponseHeader) -> None:
        if header.revision > self._revision:
            self._revision = header.revision
            metrics.REVISION.set(header.revision)
        self.cluster_id = header.cluster_id or self.cluster_id

    def _new_lease_id(self) -> int:
        return int.from_bytes(self._rand.token(8), "big") & _LEASE_ID_MAX or 1


def _is_read(request: e.TxnRequest) -> bool:
    return all(
        op.HasField("request_range") or (op.HasField("request_txn") and _is_read(op.request_txn))
        for op in (*request.success, *request.failure)
    )


def _version(text: str) -> tuple[int, ...]:
    return tuple(int(part) for part in text.partition("-")[0].split(".") if part.isdecimal())


_log = logging.getLogger("quarterdeck.store")


# -- writes that take effect once


def wrap(request: e.TxnRequest, request_id: bytes, lease: int) -> e.TxnRequest:
    """Return a transaction that performs ``request`` only once."""
    marker = MARKER_PREFIX + request_id.hex().encode()
    marked = e.TxnRequest()
    marked.CopyFrom(request)
    for succeeded, branch in ((True, marked.success), (False, marked.failure)):
        if _writes(branch):
            put = e.PutRequest(key=marker, value=_BRANCHES[succeeded], lease=lease)
            branch.append(e.RequestOp(request_put=put))
    absent = e.Compare(key=marker, target=e.Compare.CREATE, result=e.Compare.EQUAL, create_revision=0)
    return e.TxnRequest(
        compare=[absent],
        success=[e.RequestOp(request_txn=marked)],
        failure=[e.RequestOp(request_range=e.RangeRequest(key=marker))],
    )


def unwrap(request: e.TxnRequest, response: e.TxnResponse) -> e.TxnResponse:
    """Return the answer to ``request``, given the answer to the transaction of :func:`wrap`."""
    answer = e.TxnResponse()
    if response.succeeded:
        answer.CopyFrom(response.responses[0].response_txn)
        answer.header.CopyFrom(response.header)
        branch = request.success if answer.succeeded else request.failure
        del answer.responses[len(branch) :]
        return answer
    marker = response.responses[0].response_range.kvs[0]
    answer.succeeded = marker.value == _BRANCHES[True]
    answer.header.CopyFrom(response.header)
    answer.header.revision = marker.mod_revision
    for op in request.success if answer.succeeded else request.failure:
        done = answer.responses.add()
        if op.HasField("request_put"):
            done.response_put.header.revision = marker.mod_revision
        else:
            done.response_delete_range.header.revision = marker.mod_revision
    return answer


def repeatable(request: e.TxnRequest) -> bool:
    """Whether the marker alone is sufficient to answer a repetition of this request."""
    return max(len(request.success), len(request.failure), len(request.compare)) <= _OPS_MAX and all(
        not _writes(branch) or all(op.WhichOneof("request") in _PLAIN for op in branch)
        for branch in (request.success, request.failure)
    )


def _writes(branch: Iterable[e.RequestOp]) -> bool:
    return any(op.WhichOneof("request") != "request_range" for op in branch)


# -- a watch over many streams


async def follow(
    connection: EtcdConnection,
    request: e.WatchCreateRequest,
    *,
    clock: Clock,
    rand: Rand,
    progress_every_s: float,
    progress_is_sound: Callable[[str], Awaitable[bool | None]],
    newest_revision: Callable[[], int],
) -> AsyncGenerator[e.WatchResponse, None]:
    """Yield the responses of one watch, and continue it on a new stream when one ends. The revision in a response's
    header is the revision up to which the watch is complete.

    Args:
        progress_is_sound: returns whether a member's answers to progress requests are reliable.
        newest_revision: returns the newest revision that this process has heard of.

    Raises:
        StatusError: etcd refuses, for a reason that would also apply to another attempt.
    """
    create = e.WatchCreateRequest()
    create.CopyFrom(request)
    backoff = Backoff(rand, base_s=0.02, cap_s=0.5)
    opened = False
    while True:
        endpoint, token, asking = "", "", None
        call: Any = None
        try:
            endpoint, call, token = await connection.stream(WatchStub, "Watch")
            await call.write(e.WatchRequest(create_request=create))
            if request.progress_notify:
                is_sound = partial(progress_is_sound, endpoint)
                asking = asyncio.create_task(_ask_for_progress(call, clock, progress_every_s, is_sound))
            goal, goal_s = 0, 0.0  # a revision that the watch must reach, and since when
            async for response in call:
                if response.canceled and connection.forget_stale(response.cancel_reason, token):
                    raise StatusError(Code.UNAVAILABLE, response.cancel_reason)
                backoff.reset()
                handed = _advance(create, response)
                if handed is not None:
                    yield handed
                    if handed.canceled:
                        return
                if create.start_revision > goal or len({event.kv.mod_revision for event in response.events}) != 1:
                    goal, goal_s = newest_revision(), clock.monotonic()
                elif clock.monotonic() - goal_s > _BEHIND_S_MAX:
                    break
            else:
                raise StatusError(Code.UNAVAILABLE, f"etcd member {endpoint} ended the watch")
            continue
        except (grpc.aio.AioRpcError, StatusError) as error:
            failure = error
            if isinstance(error, grpc.aio.AioRpcError):
                failure = connection.failure(endpoint, error, write=False, token=token)
            if failure.code not in RETRIED:
                raise failure from error
            level = logging.INFO if opened else logging.DEBUG
            _log.log(
                level, "event=watch-resumes key=%r revision=%d reason=%s", create.key, create.start_revision, failure
            )
        finally:
            if asking is not None:
                asking.cancel()
            if call is not None:
                call.cancel()
        opened = True
        metrics.WATCH_RESUMES.inc()
        await clock.sleep(backoff.next_s())


def _advance(create: e.WatchCreateRequest, response: e.WatchResponse) -> e.WatchResponse | None:
    """Move ``create.start_revision`` past a response. Return the part of the response to deliver, or None."""
    revision = response.header.revision
    if response.canceled:
        return response
    if response.created:
        # A watch without a start revision begins at the next revision. Keep that revision for the next stream, in case
        # this stream ends before its first event.
        create.start_revision = create.start_revision or revision + 1
        return None
    if not response.events:
        if revision < create.start_revision:
            return None
        create.start_revision = revision + 1
        return response if create.progress_notify else None
    fresh = [event for event in response.events if event.kv.mod_revision >= create.start_revision]
    if not fresh:
        return None
    create.start_revision = fresh[-1].kv.mod_revision + 1
    handed = e.WatchResponse(header=response.header, watch_id=response.watch_id, events=fresh)
    handed.header.revision = create.start_revision - 1
    return handed


async def _ask_for_progress(
    call: Any, clock: Clock, every_s: float, is_sound: Callable[[], Awaitable[bool | None]]
) -> None:
    """Request progress notifications regularly, unless the member's answers are unreliable. Ends when the stream ends.
    The reader of the stream handles its failure."""
    sound: bool | None = None
    while sound is not False:
        await clock.sleep(every_s)
        sound = sound or await is_sound()
        if sound:
            try:
                await call.write(e.WatchRequest(progress_request=e.WatchProgressRequest()))
            except (grpc.aio.AioRpcError, asyncio.InvalidStateError):
                return
