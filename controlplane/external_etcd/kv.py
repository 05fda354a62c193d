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
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterable
from contextlib import aclosing, asynccontextmanager
from typing import Any, Final

from controlplane.base.clock import Clock
from controlplane.base.errors import Code, StatusError
from controlplane.base.rand import Rand
from controlplane.base.timing.backoff import Backoff
from controlplane.external_etcd.connection import RETRIED, EtcdConnection
from controlplane.external_etcd.keys import MARKER_PREFIX, RECORD_KEY
from controlplane.external_etcd.watch import follow
from controlplane.pb.etcd import rpc_pb2 as e
from controlplane.pb.etcd.kv_pb2 import KeyValue
from controlplane.store.errors import no_space
from controlplane.store.kv import PatientCaller
from controlplane.store.txn import is_read_only

_OPS_MAX: Final = 100  # etcd allows 128 per transaction, including the nested transaction and the marker
_BRANCHES: Final = {True: b"success", False: b"failure"}
_PLAIN: Final = frozenset({"request_put", "request_delete_range"})
#: The default timeout of a request.
DEFAULT_TIMEOUT_MS: Final = 5_000
#: A request that may be repeated gives each attempt a quarter of its time, but more than an election in etcd takes.
_ATTEMPT_S: Final = 1.5
#: If less time than this is left, no further attempt is started. It would be interrupted, and the outcome of a write
#: that was never sent would be reported as unknown.
_LAST_ATTEMPT_S: Final = 0.05
#: The TTL of a lease for markers, and how long a lease is used for new markers.
#: So a request id is remembered for 240 to 300 seconds.
MARKER_TTL_S: Final = 300
_MARKER_LEASE_S: Final = 60.0
_LEASE_ID_MAX: Final = (1 << 63) - 1
_NO_SPACE: Final = no_space().message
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
        #: Whether etcd is known to have raised its alarm NOSPACE.
        self.is_full = False
        #: Number of writes that wait for an answer.
        self.pending = 0

    @property
    def revision(self) -> int:
        """The newest revision in any answer."""
        return self._connection.revision

    # -- reads

    async def range(self, request: e.RangeRequest, *, timeout_ms: int | None = None) -> e.RangeResponse:
        response: e.RangeResponse = await self._call("Range", request, timeout_ms)
        return response

    async def current_revision(self) -> int:
        """Return a revision that includes every write that was acknowledged before the call."""
        known = self.revision
        revision = (await self.range(e.RangeRequest(key=RECORD_KEY, count_only=True))).header.revision
        if revision < known:  # a proxy has kept the connection open during a restore
            self._connection.disconnect()
            raise StatusError(Code.UNAVAILABLE, "etcd's revision has gone back")
        return revision

    async def lease_time_to_live(
        self, request: e.LeaseTimeToLiveRequest, *, timeout_ms: int | None = None
    ) -> e.LeaseTimeToLiveResponse:
        """Return the remaining TTL of a lease. The TTL is -1 if the lease does not exist."""
        response: e.LeaseTimeToLiveResponse = await self._call("LeaseTimeToLive", request, timeout_ms)
        return response

    async def status(self, endpoint: str, *, timeout_ms: int = 1_000) -> e.StatusResponse:
        """Return the status of one member, with a single attempt."""
        response: e.StatusResponse = await self._connection.call(
            "Status", e.StatusRequest(),
            timeout_s=timeout_ms / 1000, write=False, endpoint=endpoint,
        )  # fmt: skip
        return response

    @asynccontextmanager
    async def watch(
        self, request: e.WatchCreateRequest, *, starts_early: bool = False
    ) -> AsyncIterator[AsyncIterator[e.WatchResponse]]:
        """See :meth:`KVStore.watch`. If a member or connection fails, the watch continues after the last delivered
        revision, without lost or repeated events."""
        responses = follow(
            self._connection, request, clock=self._clock, rand=self._rand, progress_every_s=self._progress_every_s,
            progress_is_sound=self.progress_is_sound, starts_early=starts_early,
        )  # fmt: skip
        async with aclosing(responses):
            yield responses

    async def progress_is_sound(self, endpoint: str) -> bool | None:
        """Whether a member sends its answers to progress requests in order with the events.

        Before versions 3.4.31 and 3.5.13, an answer could overtake events or never come (etcd issues 15220 and 17507).
        Returns None if the member does not report its version now.
        """
        try:
            version = _version((await self.status(endpoint)).version)
        except StatusError as error:
            return error.code is Code.PERMISSION_DENIED or None  # only later versions reserve the status for root
        return version >= (3, 5, 13) or (3, 4, 31) <= version < (3, 5)

    # -- writes

    async def put(
        self, request: e.PutRequest, *, request_id: bytes = b"", timeout_ms: int | None = None
    ) -> e.PutResponse:
        """Write a key. If the write was repeated, the answer does not contain the previous value."""
        if not request_id:
            response: e.PutResponse = await self._call("Put", request, timeout_ms, write=True)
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
            response: e.DeleteRangeResponse = await self._call("DeleteRange", request, timeout_ms, write=True)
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
        if is_read_only(request):
            response = await self._call("Txn", request, timeout_ms)
        elif not request_id or not repeatable(request):
            response = await self._call("Txn", request, timeout_ms, write=True)
        else:
            response = await self._txn_once(request, request_id, timeout_ms)
        return response

    async def compact(self, request: e.CompactionRequest, *, timeout_ms: int | None = None) -> e.CompactionResponse:
        """Compact the store. A repeated attempt may find that the first one succeeded, which also gives
        OUT_OF_RANGE.
        """
        response: e.CompactionResponse = await self._call("Compact", request, timeout_ms, write=True, repeat=True)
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
                "LeaseGrant", picked, timeout_ms, write=True, repeat=not request.ID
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
                "LeaseRevoke", request, timeout_ms, write=True, repeat=bool(request_id)
            )
        except StatusError as error:
            if not (error.unknown_outcome and error.code is Code.NOT_FOUND):
                raise
            return e.LeaseRevokeResponse(header=e.ResponseHeader(revision=self.revision))
        return response

    async def lease_keep_alive(
        self, request: e.LeaseKeepAliveRequest, *, timeout_ms: int | None = None
    ) -> e.LeaseKeepAliveResponse:
        """Renew a lease. The TTL in the answer is 0 if the lease does not exist."""
        response: e.LeaseKeepAliveResponse = await self._call("LeaseKeepAlive", request, timeout_ms)
        return response

    # -- internals

    async def _txn_once(self, request: e.TxnRequest, request_id: bytes, timeout_ms: int | None) -> e.TxnResponse:
        lease = 0
        try:
            lease = await self._lease_of_markers(timeout_ms)
            wrapped = wrap(request, request_id, lease)
            return unwrap(request, await self._call("Txn", wrapped, timeout_ms, write=True, repeat=True))
        except StatusError as error:
            error.unknown_outcome &= bool(lease)
            try:
                if error.message == _NO_SPACE:
                    return await self._txn_while_full(request, request_id, timeout_ms, error)
                if error.message == _LEASE_MISSING and not await self._exists(lease, timeout_ms):
                    self._marker_lease = (0, 0.0)
                    return await self._txn_once(request, request_id, timeout_ms)
            except StatusError as later:
                later.unknown_outcome |= error.unknown_outcome
                raise
            raise

    async def _exists(self, lease: int, timeout_ms: int | None) -> bool:
        return (await self.lease_time_to_live(e.LeaseTimeToLiveRequest(ID=lease), timeout_ms=timeout_ms)).TTL >= 0

    async def _txn_while_full(
        self, request: e.TxnRequest, request_id: bytes, timeout_ms: int | None, refusal: StatusError
    ) -> e.TxnResponse:
        """A full etcd refuses markers. Look for the marker of an earlier attempt, and send a deletion without one."""
        found = await self.range(e.RangeRequest(key=_marker_key(request_id)), timeout_ms=timeout_ms)
        if found.kvs:
            return _first_answer(request, found.kvs[0], found.header)
        if any(op.HasField("request_put") for op in (*request.success, *request.failure)):
            raise refusal
        response: e.TxnResponse = await self._call("Txn", request, timeout_ms, write=True)
        return response

    async def _lease_of_markers(self, timeout_ms: int | None) -> int:
        lease, until_s = self._marker_lease
        if lease and self._clock.monotonic() < until_s:
            return lease
        granted = await self.lease_grant(e.LeaseGrantRequest(TTL=MARKER_TTL_S), timeout_ms=timeout_ms)
        self._marker_lease = (granted.ID, self._clock.monotonic() + _MARKER_LEASE_S)
        return granted.ID

    async def _call(
        self, method: str, request: Any, timeout_ms: int | None, *, write: bool = False, repeat: bool = False
    ) -> Any:
        """Send a request until it is answered or the time is up. ``repeat`` allows a write to be sent twice.

        Raises:
            StatusError: the error of the last attempt. ``unknown_outcome`` is set if any attempt may have taken effect.
        """
        left_s = (timeout_ms or self._default_timeout_ms) / 1000
        deadline_s = self._clock.monotonic() + left_s
        repeat = repeat or not write
        attempt_s = max(_ATTEMPT_S, left_s / 4) if repeat else left_s
        backoff = Backoff(self._rand, base_s=0.01, cap_s=0.25)
        unknown, was_full = False, self.is_full
        self.pending += write
        try:
            while True:
                try:
                    return await self._connection.call(method, request, timeout_s=min(left_s, attempt_s), write=write)
                except StatusError as error:
                    # etcd applies the write that fills it, and then reports the same error as for a refused one.
                    has_filled = write and error.message == _NO_SPACE and not was_full
                    unknown = error.unknown_outcome = unknown or error.unknown_outcome or has_filled
                    pause_s = backoff.next_s()
                    again = error.code in RETRIED and (repeat or not unknown)
                    if not again or deadline_s - self._clock.monotonic() - pause_s <= _LAST_ATTEMPT_S:
                        raise
                    await self._clock.sleep(pause_s)
                    # On a busy machine, a sleep takes longer.
                    if (left_s := deadline_s - self._clock.monotonic()) <= _LAST_ATTEMPT_S:
                        raise
        finally:
            self.pending -= write

    def _new_lease_id(self) -> int:
        return int.from_bytes(self._rand.token(8), "big") & _LEASE_ID_MAX or 1


def _version(text: str) -> tuple[int, ...]:
    return tuple(int(part) for part in text.partition("-")[0].split(".") if part.isdecimal())


# -- writes that take effect once


def wrap(request: e.TxnRequest, request_id: bytes, lease: int) -> e.TxnRequest:
    """Return a transaction that performs ``request`` only once."""
    marker = _marker_key(request_id)
    absent = e.Compare(key=marker, target=e.Compare.CREATE, result=e.Compare.EQUAL, create_revision=0)
    wrapped = e.TxnRequest()
    wrapped.CopyFrom(request)
    wrapped.compare.append(absent)
    if _writes(request.success):
        wrapped.success.add(request_put=e.PutRequest(key=marker, value=_BRANCHES[True], lease=lease))
    if _writes(request.failure):
        del wrapped.failure[:]
    wrapped.failure.add().request_range.key = marker
    if _writes(request.failure):
        mark = e.RequestOp(request_put=e.PutRequest(key=marker, value=_BRANCHES[False], lease=lease))
        wrapped.failure.add(request_txn=e.TxnRequest(compare=[absent], success=[*request.failure, mark]))
    return wrapped


def unwrap(request: e.TxnRequest, response: e.TxnResponse) -> e.TxnResponse:
    """Return the answer to ``request``, given the answer to the transaction of :func:`wrap`."""
    if response.succeeded:
        del response.responses[len(request.success) :]
        return response
    is_nested = _writes(request.failure)
    if markers := response.responses[0 if is_nested else -1].response_range.kvs:
        return _first_answer(request, markers[0], response.header)
    answers = response.responses[1].response_txn.responses if is_nested else response.responses
    return e.TxnResponse(header=response.header, responses=answers[:-1])


def _marker_key(request_id: bytes) -> bytes:
    return MARKER_PREFIX + request_id.hex().encode()


def _first_answer(request: e.TxnRequest, marker: KeyValue, header: e.ResponseHeader) -> e.TxnResponse:
    answer = e.TxnResponse(header=header, succeeded=marker.value == _BRANCHES[True])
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
