"""MirroredKV: etcd as a KVStore that answers reads and watches from memory, with the built-in store's guarantees.

- A linearizable read asks etcd only for its revision, and waits until the mirror has it. Reads share this request, but
  only if it is sent after they began.
- A write returns when the mirror has it. So a serializable read sees the earlier writes and reads of this replica.
- If the mirror is behind, or lacks an old revision, etcd answers instead.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable
from contextlib import AbstractAsyncContextManager, aclosing
from typing import Any, TypeVar

from controlplane.base.clock import Clock
from controlplane.base.errors import Code, StatusError
from controlplane.etcd.kv import finish_scan, finish_txn, is_serializable
from controlplane.etcd.local_watch import watch_keyspace
from controlplane.external_etcd.bursts import WriteBursts
from controlplane.external_etcd.earlier_requests import RetryGuard
from controlplane.external_etcd.keys import TERM_KEY, has_own_ends, is_own, is_own_txn
from controlplane.external_etcd.kv import DEFAULT_TIMEOUT_MS, RemoteKV
from controlplane.external_etcd.mirror import Mirror
from controlplane.pb.etcd import rpc_pb2 as e
from controlplane.raft.spacing import runnable_s
from controlplane.store.keyspace import key_range
from controlplane.store.kv import Freeze, PatientCaller
from controlplane.store.restores import restores_in
from controlplane.store.txn import Scan, check_range, check_txn, is_large_range, is_read_only, read_txn, run_range

ResponseT = TypeVar("ResponseT", bound=Any)


def refuses_credentials(error: StatusError) -> bool:
    """Whether etcd has refused this replica's user, and not the request."""
    texts = ("etcdserver: authentication failed", "etcdserver: user name is empty")
    return error.code in (Code.PERMISSION_DENIED, Code.UNAUTHENTICATED) or error.message.startswith(texts)


class MirroredKV:
    """See :class:`~controlplane.store.kv.KVStore`. The caller keeps the mirror running."""

    remembers_failed_transactions = RemoteKV.remembers_failed_transactions

    def __init__(
        self,
        remote: RemoteKV,
        mirror: Mirror,
        clock: Clock,
        *,
        progress_every_s: float = 10.0,
        busy_s: Callable[[], float] = runnable_s,
    ) -> None:
        self.freeze = Freeze()
        self._remote = remote
        self._bursts = WriteBursts(busy_s)
        self._retries = RetryGuard()
        self._mirror = mirror
        self._clock = clock
        self._progress_every_s = progress_every_s
        #: The newest revision that a caller got while the mirror did not have it. No later read may be older.
        self._floor = 1
        #: The reads for the next request of etcd's revision, and the task that sends these requests.
        self._readers: list[asyncio.Future[int]] = []
        self._asking: asyncio.Task[None] | None = None

    @property
    def revision(self) -> int:
        return max(self._mirror.revision, self._floor)

    @property
    def term(self) -> int:
        """The newest term of leadership that the mirror has."""
        counted = self._mirror.keyspace.get(TERM_KEY, self._mirror.revision)
        return 0 if counted is None else counted.version

    # -- reads

    async def range(self, request: e.RangeRequest, *, timeout_ms: int | None = None) -> e.RangeResponse:
        check_range(request)
        is_current = await self._catch_up(request.serializable, timeout_ms)
        keyspace = self._mirror.keyspace
        if not (is_current and is_own(key_range(request.key, request.range_end)) and self._retains(request)):
            return await self._read_etcd(self._remote.range(_linearizable(request), timeout_ms=timeout_ms))
        if not is_large_range(keyspace, request):
            return run_range(keyspace, request)
        return await finish_scan(Scan(keyspace, request), self._header())

    async def _read_txn(self, request: e.TxnRequest, timeout_ms: int | None) -> e.TxnResponse:
        check_txn(request)
        is_current = await self._catch_up(is_serializable(request), timeout_ms)
        ops = (*request.success, *request.failure)
        if is_current and is_own_txn(request) and all(self._retains(op.request_range) for op in ops):
            return await finish_txn(read_txn(self._mirror.keyspace, request))
        fresh = e.TxnRequest()
        fresh.CopyFrom(request)
        for op in (*fresh.success, *fresh.failure):
            if op.HasField("request_range"):
                op.request_range.serializable = False
        return await self._read_etcd(self._remote.txn(fresh, timeout_ms=timeout_ms))

    def _retains(self, request: e.RangeRequest) -> bool:
        return not 0 < request.revision < self._mirror.keyspace.compact_revision

    async def _catch_up(self, serializable: bool, timeout_ms: int | None) -> bool:
        """Wait until the mirror may answer a read. Return False if it is too far behind."""
        return await self._mirror.reach(self._floor if serializable else await self.barrier(timeout_ms))

    async def _read_etcd(self, read: Awaitable[ResponseT]) -> ResponseT:
        try:
            response = await read
        except StatusError as error:
            raise _for_clients(error) from error
        self._floor = max(self._floor, response.header.revision)
        return response

    async def barrier(self, timeout_ms: int | None = None) -> int:
        """Return a revision that includes every write that was acknowledged before the call. Raises StatusError."""
        result: asyncio.Future[int] = asyncio.get_running_loop().create_future()
        self._readers.append(result)
        if self._asking is None or self._asking.done():
            self._asking = asyncio.create_task(self._ask_for_revisions(), name="store-barrier")
        try:
            async with asyncio.timeout((timeout_ms or DEFAULT_TIMEOUT_MS) / 1000):
                revision = await result
        except TimeoutError:
            why = self._mirror.failure or "it has not confirmed the read in time"
            raise StatusError(Code.UNAVAILABLE, f"etcd is unavailable: {why}") from None
        if self.freeze.confirm is not None:
            await self.freeze.confirm()
        return revision

    async def _ask_for_revisions(self) -> None:
        while self._readers:
            readers, self._readers = self._readers, []
            try:
                revision = await self._remote.current_revision()
            except StatusError as error:
                for reader in (one for one in readers if not one.done()):
                    reader.set_exception(StatusError(Code.UNAVAILABLE, f"etcd is unavailable: {error.message}"))
            else:
                for reader in (one for one in readers if not one.done()):
                    reader.set_result(revision)

    async def close(self) -> None:
        if self._asking is not None:
            self._asking.cancel()
            await asyncio.wait({self._asking})

    def _header(self, revision: int = 0) -> e.ResponseHeader:
        return e.ResponseHeader(revision=revision or self._mirror.revision)

    # -- watches

    def watch(self, request: e.WatchCreateRequest) -> AbstractAsyncContextManager[AsyncIterator[e.WatchResponse]]:
        """A watch from one of the cluster's prefixes to the other may leave out the keys of other programs."""
        if not has_own_ends(key_range(request.key, request.range_end)):
            return self._remote.watch(request)
        rest = e.WatchCreateRequest()
        rest.CopyFrom(request)
        rest.start_revision = request.start_revision or self.revision + 1
        return aclosing(self._watch(rest))

    async def _watch(self, rest: e.WatchCreateRequest) -> AsyncGenerator[e.WatchResponse]:
        """Read from etcd until the mirror has the next revision, and again if the reader falls behind the mirror."""
        mirror = self._mirror
        await mirror.loaded.wait()
        while True:
            if rest.start_revision <= mirror.keyspace.compact_revision:
                async with self._remote.watch(rest, starts_early=True) as responses:
                    async for response in responses:
                        self._floor = max(self._floor, response.header.revision)
                        if response.compact_revision:
                            response.cancel_reason = restores_in(mirror.keyspace).reason_after(rest.start_revision)
                        yield response
                        if response.canceled:
                            return
                        rest.start_revision = response.header.revision + 1
                        if rest.start_revision > mirror.keyspace.compact_revision:
                            break
                continue
            async with watch_keyspace(rest, mirror.watches, self._header, self._clock, self._progress_every_s) as local:
                async for response in local:
                    if not response.canceled:
                        rest.start_revision = response.header.revision + 1
                        yield response

    # -- writes

    async def _write(
        self,
        send: Callable[..., Awaitable[ResponseT]],
        request: Any,
        patient: PatientCaller | None = None,
        first_attempt_index: int = 0,
        **options: Any,
    ) -> ResponseT:
        if request_id := options.get("request_id"):
            if not await self._mirror.reach(1):
                why = self._mirror.failure or "this replica is still loading its keys"
                raise StatusError(Code.UNAVAILABLE, f"etcd is unavailable: {why}")
            self._retries.check(self._mirror.keyspace, request_id, first_attempt_index)
        await self._bursts.begin(patient)
        try:
            self.freeze.before_write()
            response = await send(request, **options)
        except StatusError as error:
            raise _for_clients(error) from error
        finally:
            self._bursts.end()
        self.freeze.after_write()
        if not await self._mirror.reach(response.header.revision):
            self._floor = max(self._floor, response.header.revision)
        return response

    async def txn(
        self,
        request: e.TxnRequest,
        *,
        request_id: bytes = b"",
        timeout_ms: int | None = None,
        first_attempt_index: int = 0,
        patient: PatientCaller | None = None,
    ) -> e.TxnResponse:
        if is_read_only(request):
            return await self._read_txn(request, timeout_ms)
        return await self._write(
            self._remote.txn, request, patient, first_attempt_index, request_id=request_id, timeout_ms=timeout_ms
        )

    async def put(self, request: e.PutRequest, **options: Any) -> e.PutResponse:
        return await self._write(self._remote.put, request, **options)

    async def delete_range(self, request: e.DeleteRangeRequest, **options: Any) -> e.DeleteRangeResponse:
        return await self._write(self._remote.delete_range, request, **options)

    async def compact(self, request: e.CompactionRequest, **options: Any) -> e.CompactionResponse:
        response = await self._write(self._remote.compact, request, **options)
        self._mirror.compact(request.revision)
        return response

    async def lease_grant(self, request: e.LeaseGrantRequest, **options: Any) -> e.LeaseGrantResponse:
        return await self._write(self._remote.lease_grant, request, **options)

    async def lease_revoke(self, request: e.LeaseRevokeRequest, **options: Any) -> e.LeaseRevokeResponse:
        return await self._write(self._remote.lease_revoke, request, **options)

    async def lease_keep_alive(self, request: e.LeaseKeepAliveRequest, **options: Any) -> e.LeaseKeepAliveResponse:
        return await self._remote.lease_keep_alive(request, **options)

    async def lease_time_to_live(self, request: e.LeaseTimeToLiveRequest, **options: Any) -> e.LeaseTimeToLiveResponse:
        return await self._remote.lease_time_to_live(request, **options)


def _linearizable(request: e.RangeRequest) -> e.RangeRequest:
    """The member that answers may be behind the mirror, so every read of etcd must be linearizable."""
    fresh = e.RangeRequest()
    fresh.CopyFrom(request)
    fresh.serializable = False
    return fresh


def _for_clients(error: StatusError) -> StatusError:
    """A refusal of this replica's user is not the client's fault, and ends when etcd's operator repairs it."""
    code, text = error.code, error.message
    if refuses_credentials(error):
        code, text = Code.UNAVAILABLE, f"etcd refuses this replica: {text}"
    return StatusError(code, text, unknown_outcome=error.unknown_outcome)
