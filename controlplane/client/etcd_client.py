"""A small asyncio client for the etcd v3 API with several endpoints. It reports exactly what is known about the outcome
of each write.

It works with our replicas and with members of etcd. Every write returns one of three types: :class:`Acknowledged`,
:class:`Failed` (the write had no effect) or :class:`Unknown`. Each request carries a request id in the metadata
``qd-request-id``. Our replicas apply several requests with the same id only once, so retries are enabled by default. A
retry also states the age of the write (``qd-log-index``), so that a replica that may have forgotten the id refuses it.
etcd ignores both values, and a repeated write could be applied twice. So pass ``foreign=True`` for etcd; then writes
with an unknown outcome are not repeated.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass
from typing import Any, Final, Self, TypeVar, cast

import grpc

from controlplane.base.clock import Clock, SystemClock
from controlplane.base.errors import Code
from controlplane.base.event_loop.cancellation import keep_cancellation
from controlplane.base.rand import Rand, SystemRand
from controlplane.base.timing.backoff import Backoff
from controlplane.client.endpoints import CLIENT_CHANNEL_OPTIONS, ETCD_CHANNEL_OPTIONS, EndpointPool
from controlplane.client.interface import ApiError, UnavailableError
from controlplane.client.retry import LOG_INDEX_KEY, AttemptTimeout, RetryBudget, log_index_in, retry_unavailable
from controlplane.client.status import to_api_error, was_definite
from controlplane.pb.etcd import kv_pb2, rpc_pb2
from controlplane.pb.etcd.rpc_pb2_grpc import KVStub, LeaseStub, MaintenanceStub, WatchStub
from controlplane.transport.channel import Credentials

__all__ = ["Acknowledged", "EtcdClient", "Failed", "Outcome", "Unknown", "WatchStream", "prefix_end"]

REQUEST_ID_KEY: Final = "qd-request-id"
_REQUEST_ID_BYTES: Final = 16

ResponseT = TypeVar("ResponseT")
_NOT_ANSWERED: Final = (
    grpc.StatusCode.UNAVAILABLE,
    grpc.StatusCode.DEADLINE_EXCEEDED,
    grpc.StatusCode.CANCELLED,
)


@dataclass(frozen=True, slots=True)
class Acknowledged[ResponseT]:
    """The write was applied at ``revision``. ``endpoint`` is the replica that answered."""

    revision: int
    response: ResponseT
    endpoint: str = ""


@dataclass(frozen=True, slots=True)
class Failed:
    """The write was not applied, and never will be."""

    code: Code
    message: str
    endpoint: str = ""


@dataclass(frozen=True, slots=True)
class Unknown:
    """The write may have been applied, or may still be applied."""

    reason: str
    endpoint: str = ""


Outcome = Acknowledged[ResponseT] | Failed | Unknown


def prefix_end(prefix: bytes) -> bytes:
    """The end of the key range with all keys that start with ``prefix`` (``range_end`` in the etcd API)."""
    for i in range(len(prefix) - 1, -1, -1):
        if prefix[i] < 0xFF:
            return prefix[:i] + bytes([prefix[i] + 1])
    return b"\0"


class WatchStream:
    """The responses of a watch, as an asynchronous iterator. Raises ApiError when the stream ends."""

    def __init__(self, endpoint: str, call: Any, failed: Callable[[str, grpc.aio.AioRpcError], None]) -> None:
        self.endpoint = endpoint
        self._call = call
        self._failed = failed

    async def __aiter__(self) -> AsyncIterator[rpc_pb2.WatchResponse]:
        try:
            async for response in self._call:
                yield response
        except grpc.aio.AioRpcError as error:
            self._failed(self.endpoint, error)
            raise to_api_error(error, write=False) from error
        raise UnavailableError(Code.UNAVAILABLE, f"{self.endpoint} ended the watch")

    async def request_progress(self) -> None:
        """Request the progress of the watch. The answer is a response without events. Raises ApiError."""
        await self.send(rpc_pb2.WatchRequest(progress_request=rpc_pb2.WatchProgressRequest()))

    async def send(self, request: rpc_pb2.WatchRequest) -> None:
        """Send a request on the watch stream. Raises ApiError."""
        try:
            await self._call.write(request)
        except grpc.aio.AioRpcError as error:
            self._failed(self.endpoint, error)
            raise to_api_error(error, write=False) from error
        except asyncio.InvalidStateError as error:  # the call has ended; the iterator raises the cause
            raise UnavailableError(Code.UNAVAILABLE, f"{self.endpoint} ended the watch") from error

    def cancel(self) -> None:
        """Cancel the watch."""
        self._call.cancel()


class EtcdClient:
    """A client for the etcd v3 API. Close it after use, or use it as a context manager.

    Args:
        endpoints: ``host:port`` of every replica. With a single endpoint, only that replica is used.
        timeout_ms: the timeout for a call, including retries.
        attempt_timeout_ms: the shortest timeout for one attempt. It grows while replicas answer slowly.
        retry_writes: whether to repeat writes with an unknown outcome, under the same request id.
        foreign: whether the endpoints are members of etcd. Writes with an unknown outcome are then not repeated, and
            pings are less frequent, as etcd requires.
        first: the endpoint to use first. None means a random one.
    """

    def __init__(
        self,
        endpoints: Sequence[str],
        *,
        timeout_ms: int = 10_000,
        attempt_timeout_ms: int = 1_000,
        retry_writes: bool = True,
        foreign: bool = False,
        credentials: Credentials | None = None,
        clock: Clock | None = None,
        rand: Rand | None = None,
        first: str | None = None,
    ) -> None:
        self._rand = rand or SystemRand()
        self._clock = clock or SystemClock()
        self._budget = RetryBudget(self._clock, self._rand)
        self._timeout_s = timeout_ms / 1000
        self._attempt_timeout_s = attempt_timeout_ms / 1000
        self._attempt_timeout = AttemptTimeout(self._attempt_timeout_s, self._clock)
        self._retry_writes = retry_writes and not foreign
        #: The log index that a replica returned for an earlier write, or 0 if there is none yet.
        self._heard_index = 0
        options = ETCD_CHANNEL_OPTIONS if foreign else CLIENT_CHANNEL_OPTIONS
        self.pool = EndpointPool(endpoints, rand=self._rand, options=options, credentials=credentials, first=first)

    # -- writes ----------------------------------------------------------------------------------------------------

    async def put(self, key: bytes, value: bytes, *, lease: int = 0) -> Outcome[rpc_pb2.PutResponse]:
        """Set a key."""
        return await self._write("Put", rpc_pb2.PutRequest(key=key, value=value, lease=lease), rpc_pb2.PutResponse)

    async def delete(self, key: bytes, *, range_end: bytes = b"") -> Outcome[rpc_pb2.DeleteRangeResponse]:
        """Delete a key or a range of keys."""
        return await self._write(
            "DeleteRange", rpc_pb2.DeleteRangeRequest(key=key, range_end=range_end), rpc_pb2.DeleteRangeResponse
        )

    async def txn(self, request: rpc_pb2.TxnRequest) -> Outcome[rpc_pb2.TxnResponse]:
        """Run a transaction: evaluate the comparisons, then execute one of the two branches in a single revision. The
        result is Acknowledged even if the comparisons failed."""
        return await self._write("Txn", request, rpc_pb2.TxnResponse)

    async def compact(self, revision: int) -> Outcome[rpc_pb2.CompactionResponse]:
        """Discard the history before a revision. The state at that revision is kept."""
        return await self._write("Compact", rpc_pb2.CompactionRequest(revision=revision), rpc_pb2.CompactionResponse)

    async def lease_grant(self, lease: int, ttl_s: int) -> Outcome[rpc_pb2.LeaseGrantResponse]:
        """Create a lease with an id that the caller chooses. So repeating the request is always safe."""
        request = rpc_pb2.LeaseGrantRequest(ID=lease, TTL=ttl_s)
        return await self._write("LeaseGrant", request, rpc_pb2.LeaseGrantResponse, LeaseStub)

    async def lease_revoke(self, lease: int) -> Outcome[rpc_pb2.LeaseRevokeResponse]:
        """Revoke a lease and delete its keys."""
        return await self._write(
            "LeaseRevoke", rpc_pb2.LeaseRevokeRequest(ID=lease), rpc_pb2.LeaseRevokeResponse, LeaseStub
        )

    async def lease_keep_alive(self, lease: int) -> rpc_pb2.LeaseKeepAliveResponse:
        """Renew a lease once. A TTL of 0 in the response means that the lease no longer exists.

        This makes a single attempt on the current replica. If it raises ApiError, the lease may have been renewed, or
        may still be renewed until the timeout of the attempt.
        """
        endpoint = self.pool.current
        call = cast(Any, LeaseStub(self.pool.channel(endpoint))).LeaseKeepAlive(timeout=self._attempt_timeout_s)
        try:
            await call.write(rpc_pb2.LeaseKeepAliveRequest(ID=lease))
            response = await call.read()
        except grpc.aio.AioRpcError as error:
            self._note_failure(endpoint, error)
            raise to_api_error(error, write=True) from error
        finally:
            call.cancel()
        if response is grpc.aio.EOF:
            raise UnavailableError(Code.UNAVAILABLE, f"{endpoint} ended the stream", unknown_outcome=True)
        return cast(rpc_pb2.LeaseKeepAliveResponse, response)

    # -- reads -----------------------------------------------------------------------------------------------------

    async def get(self, key: bytes, *, serializable: bool = False) -> kv_pb2.KeyValue | None:
        """Get a key, or None if it does not exist. Raises ApiError."""
        response = await self.range(rpc_pb2.RangeRequest(key=key, serializable=serializable))
        return response.kvs[0] if response.kvs else None

    async def get_prefix(self, prefix: bytes, *, revision: int = 0) -> rpc_pb2.RangeResponse:
        """Get all keys that start with ``prefix``, in key order. Raises ApiError."""
        return await self.range(rpc_pb2.RangeRequest(key=prefix, range_end=prefix_end(prefix), revision=revision))

    async def get_prefixes(self, prefixes: Sequence[bytes]) -> dict[bytes, rpc_pb2.RangeResponse]:
        """Get the keys of each prefix in one request, at one revision. Raises ApiError."""
        ranges = (rpc_pb2.RangeRequest(key=prefix, range_end=prefix_end(prefix)) for prefix in prefixes)
        request = rpc_pb2.TxnRequest(success=[rpc_pb2.RequestOp(request_range=one) for one in ranges])
        answer = await self._read("Txn", request)
        for one in answer.responses:
            one.response_range.header.CopyFrom(answer.header)
        return {prefix: one.response_range for prefix, one in zip(prefixes, answer.responses, strict=True)}

    async def range(self, request: rpc_pb2.RangeRequest) -> rpc_pb2.RangeResponse:
        """Read a range. The read is tried on all replicas until the timeout. Raises ApiError."""
        return cast(rpc_pb2.RangeResponse, await self._read("Range", request))

    async def _read(self, method: str, request: Any) -> Any:
        async def attempt(remaining_s: float, number: int) -> Any:
            endpoint = self.pool.current
            call = getattr(KVStub(self.pool.channel(endpoint)), method)
            try:
                return await call(request, timeout=self._timeout_of(number, remaining_s))
            except grpc.aio.AioRpcError as error:
                self._note_failure(endpoint, error)
                raise to_api_error(error, write=False) from error

        return await retry_unavailable(
            attempt, what=method, timeout_s=self._timeout_s, clock=self._clock, rand=self._rand, budget=self._budget
        )

    async def status(self, endpoint: str = "") -> rpc_pb2.StatusResponse:
        """Call Maintenance.Status on one replica, by default the current one. Makes a single attempt. Raises
        ApiError."""
        stub = cast(Any, MaintenanceStub(self.pool.channel(endpoint or self.pool.current)))
        try:
            response = await stub.Status(rpc_pb2.StatusRequest(), timeout=self._attempt_timeout_s)
        except grpc.aio.AioRpcError as error:
            raise to_api_error(error, write=False) from error
        return cast(rpc_pb2.StatusResponse, response)

    @asynccontextmanager
    async def watch(
        self,
        key: bytes,
        *,
        range_end: bytes = b"",
        start_revision: int = 0,
        progress_notify: bool = False,
        prev_kv: bool = False,
    ) -> AsyncIterator[WatchStream]:
        """Open a watch on the current replica, starting at ``start_revision`` (0 means now).

        The first response has ``created`` set. If the replica fails, the stream raises UnavailableError. To resume,
        start a new watch at the last received revision + 1.
        """
        endpoint = self.pool.current
        create = rpc_pb2.WatchCreateRequest(
            key=key,
            range_end=range_end,
            start_revision=start_revision,
            progress_notify=progress_notify,
            prev_kv=prev_kv,
        )
        stream = WatchStream(endpoint, cast(Any, WatchStub(self.pool.channel(endpoint))).Watch(), self._note_failure)
        try:
            await stream.send(rpc_pb2.WatchRequest(create_request=create))
            yield stream
        finally:
            stream.cancel()

    # -- internals -------------------------------------------------------------------------------------------------

    async def _write(
        self, method: str, request: Any, of: type[ResponseT], stub: Callable[[grpc.aio.Channel], Any] = KVStub
    ) -> Outcome[ResponseT]:
        """Execute one logical write. It is attempted with the same request id until an attempt has a definite outcome
        or the timeout expires."""
        request_id = (REQUEST_ID_KEY, self._rand.token(_REQUEST_ID_BYTES).hex())
        metadata: tuple[tuple[str, str], ...] = (request_id,)
        heard_index, first_attempt_index = self._heard_index, 0
        deadline_s = self._clock.monotonic() + self._timeout_s
        backoff = Backoff(self._rand, base_s=0.01, cap_s=0.25)
        unknown, attempts, remaining_s = False, 0, self._timeout_s
        while True:
            endpoint = self.pool.current
            method_of = getattr(stub(self.pool.channel(endpoint)), method)
            try:
                started_s = self._clock.monotonic()
                call = method_of(request, timeout=self._timeout_of(attempts, remaining_s), metadata=metadata)
                response = await call
                self._attempt_timeout.answered(self._clock.monotonic() - started_s)
                self._heard_index = log_index_in(await call.initial_metadata()) or self._heard_index
                return Acknowledged(response.header.revision, cast(ResponseT, response), endpoint)
            except grpc.aio.AioRpcError as error:
                self._note_failure(endpoint, error)
                # The earliest log index that a replica returned for this write, or else the
                # index from an earlier write.
                first_attempt_index = first_attempt_index or log_index_in(error.initial_metadata()) or heard_index
                if first_attempt_index:
                    metadata = (request_id, (LOG_INDEX_KEY, str(first_attempt_index)))
                failure = to_api_error(error, write=True)
                unknown = unknown or not was_definite(error)
                if error.code() not in _NOT_ANSWERED:
                    return self._ended(failure, unknown=unknown, endpoint=endpoint)
            attempts += 1
            pause_s = max(backoff.next_s(failure.retry_after_s), self._budget.pause_s(attempts, deadline_s))
            may_retry = self._retry_writes or not unknown
            if not may_retry or self._clock.monotonic() + pause_s >= deadline_s:
                return self._ended(failure, unknown=unknown, endpoint=endpoint)
            await self._clock.sleep(pause_s)
            remaining_s = deadline_s - self._clock.monotonic()
            if remaining_s <= 0:  # this process was suspended during the sleep
                return self._ended(failure, unknown=unknown, endpoint=endpoint)

    def _timeout_of(self, attempt: int, remaining_s: float) -> float:
        return min(remaining_s, self._attempt_timeout.seconds(attempt // len(self.pool.endpoints)))

    @staticmethod
    def _ended(failure: ApiError, *, unknown: bool, endpoint: str) -> Failed | Unknown:
        if unknown:
            return Unknown(f"{failure.code.name}: {failure.message}", endpoint)
        return Failed(failure.code, failure.message, endpoint)

    def _note_failure(self, endpoint: str, error: grpc.aio.AioRpcError) -> None:
        if error.code() in _NOT_ANSWERED:
            self.pool.failed(endpoint)

    async def close(self) -> None:
        """Close all connections."""
        await self.pool.close()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, _kind: object = None, error: BaseException | None = None, *_: object) -> None:
        with keep_cancellation(error):
            await self.close()
