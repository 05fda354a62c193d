"""The client of the resource API over gRPC, with several replicas.

A replica that is dead, paused or without a quorum delays a call by at most one attempt timeout. A call fails only when
its total timeout expires. All attempts of a write use the same request id, so an acknowledged write was applied exactly
once.
"""

from __future__ import annotations

import copy
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager
from typing import Any, Self, TypeVar

import grpc

from controlplane.base.clock import Clock, SystemClock
from controlplane.base.event_loop.cancellation import keep_cancellation
from controlplane.base.rand import Rand, SystemRand
from controlplane.client import metrics
from controlplane.client.endpoints import PATIENT_CHANNEL_OPTIONS, EndpointPool
from controlplane.client.interface import UnavailableError
from controlplane.client.retry import AttemptTimeout, RetryBudget, log_index_in, retry_unavailable
from controlplane.client.status import to_api_error
from controlplane.client.typed import TypedClient
from controlplane.pb.quarterdeck.v1 import api_pb2
from controlplane.pb.quarterdeck.v1.api_pb2_grpc import ResourcesStub
from controlplane.transport.channel import Credentials

__all__ = ["ATTEMPT_TIMEOUT_MS", "TIMEOUT_MS", "GrpcClient"]

#: Timeout for a call, including retries.
TIMEOUT_MS = 10_000
#: The shortest timeout for one attempt on one replica.
ATTEMPT_TIMEOUT_MS = 1_000

RequestT = TypeVar("RequestT")
ResponseT = TypeVar("ResponseT")


class GrpcClient(TypedClient):
    """An :class:`~controlplane.client.interface.ApiClient` over gRPC. Close it, or use it as a context manager. Any
    call raises UnavailableError if no replica answers within the timeout; for a write, the error's ``unknown_outcome``
    says whether it may have been applied. A write raises FencedError if its ``fence`` no longer holds, and stores
    nothing with ``dry_run``. Other refusals, such as a missing permission, raise ApiError.

    Args:
        endpoints: ``host:port`` of every replica, in any order.
        timeout_ms: the timeout for a call, including retries.
        attempt_timeout_ms: the shortest timeout for one attempt. It grows while replicas answer slowly.
        field_manager: the name that is recorded as the writer of fields.
        credentials: the TLS credentials. None connects without TLS.
        first: the endpoint to try first. None: a random one.
    """

    def __init__(
        self,
        endpoints: Sequence[str],
        *,
        timeout_ms: int = TIMEOUT_MS,
        attempt_timeout_ms: int = ATTEMPT_TIMEOUT_MS,
        field_manager: str = "",
        credentials: Credentials | None = None,
        clock: Clock | None = None,
        rand: Rand | None = None,
        first: str | None = None,
    ) -> None:
        rand = rand or SystemRand()
        self.pool = EndpointPool(
            endpoints, rand=rand, options=PATIENT_CHANNEL_OPTIONS, credentials=credentials, first=first, clock=clock
        )
        self._remote = _RemoteCalls(
            self.pool,
            timeout_s=timeout_ms / 1000,
            attempt_timeout_s=attempt_timeout_ms / 1000,
            clock=clock or SystemClock(),
            rand=rand,
        )
        super().__init__(self._remote, rand=rand, field_manager=field_manager)

    def allow_stale_lists(self, allowed: bool) -> None:
        """Choose whether all lists are serializable, also those that are being retried. They then need no quorum, and
        may be outdated. Returns nothing, and raises no ApiError."""
        self._remote.lists_stale = allowed

    async def kinds(self) -> Sequence[api_pb2.Kind]:
        """Return the kinds that the replica serves, including custom kinds. Raises UnavailableError if no replica
        answers."""
        return (await self._remote.kinds(api_pb2.KindsRequest())).kinds

    async def restores(self) -> api_pb2.RestoresResponse:
        """Return the ``count`` of restores of the whole store, and the ``revision`` below which all versions from
        before the last one are. Raises UnavailableError if no replica answers."""
        return await self._remote.restores(api_pb2.RestoresRequest())

    async def get_for_pod(
        self, resource: str, namespace: str, name: str, *, for_pod: str, serializable: bool = False
    ) -> api_pb2.Object:
        """Return a Secret or ConfigMap that a pod refers to, for the agent that runs the pod. Raises NotFoundError, or
        ApiError if the caller's node may not read it."""
        request = api_pb2.GetRequest(
            resource=resource, namespace=namespace, name=name, for_pod=for_pod, serializable=serializable
        )
        return await self._remote.get(request)

    async def secret_for_ingress(self, namespace: str, name: str, *, ingress: str) -> api_pb2.Unstructured:
        """Return a Secret with a certificate of an Ingress, for a node that serves the Ingress. The read needs no
        quorum, so the result may be outdated. Raises NotFoundError, or ApiError if the caller's node may not read
        it."""
        request = api_pb2.GetRequest(
            resource="secrets", namespace=namespace, name=name, for_ingress=ingress, serializable=True
        )
        return (await self._remote.get(request)).unstructured

    async def create_token(self, request: api_pb2.CreateTokenRequest) -> api_pb2.CreateTokenResponse:
        """Create a service account token that is bound to a pod, and return it with its expiry time. Raises ApiError if
        the account or the pod is missing, or the caller may not have the token."""
        return await self._remote.create_token(request)

    async def logs(self, request: api_pb2.LogsRequest) -> AsyncIterator[bytes]:
        """Return an iterator over the log of a container, in chunks of bytes. Replicas are tried in turn until one
        starts to answer. Raises NotFoundError if the pod is missing, and UnavailableError if the stream breaks later,
        because the position at which to resume is unknown."""
        begun = False
        for remaining in reversed(range(len(self.pool.endpoints))):
            try:
                async with self._remote.stream("Logs", lambda stub: stub.Logs, request) as chunks:
                    async for chunk in chunks:
                        begun = True
                        yield chunk.data
                return
            except UnavailableError:
                if begun or not remaining:
                    raise

    async def close(self) -> None:
        """Close all connections. Calls in flight fail. Returns nothing, and raises no ApiError."""
        await self.pool.close()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, _kind: object = None, error: BaseException | None = None, *_: object) -> None:
        with keep_cancellation(error):
            await self.close()


class _RemoteCalls:
    """``ResourceCalls`` over a pool of replicas, with retries."""

    def __init__(
        self, pool: EndpointPool, *, timeout_s: float, attempt_timeout_s: float, clock: Clock, rand: Rand
    ) -> None:
        self._pool = pool
        self._timeout_s = timeout_s
        self._attempt_timeout = AttemptTimeout(attempt_timeout_s, clock)
        self._clock = clock
        self._rand = rand
        self._budget = RetryBudget(self._clock, self._rand)
        self._stubs: dict[str, tuple[grpc.aio.Channel, Any]] = {}
        #: The log index that a replica returned for an earlier write, or 0 if there is none yet.
        self._heard_index = 0
        self.lists_stale = False

    async def get(self, request: api_pb2.GetRequest) -> api_pb2.Object:
        return await self._call("Get", lambda stub: stub.Get, request)

    async def list(self, request: api_pb2.ListRequest) -> api_pb2.ListResponse:
        return await self._call("List", lambda stub: stub.List, request)

    async def create(self, request: api_pb2.CreateRequest) -> api_pb2.Object:
        return await self._call("Create", lambda stub: stub.Create, request, write=True)

    async def update(self, request: api_pb2.UpdateRequest) -> api_pb2.Object:
        return await self._call("Update", lambda stub: stub.Update, request, write=True)

    async def update_status(self, request: api_pb2.UpdateRequest) -> api_pb2.Object:
        return await self._call("UpdateStatus", lambda stub: stub.UpdateStatus, request, write=True)

    async def patch(self, request: api_pb2.PatchRequest) -> api_pb2.Object:
        return await self._call("Patch", lambda stub: stub.Patch, request, write=True)

    async def apply(self, request: api_pb2.ApplyRequest) -> api_pb2.ApplyResponse:
        return await self._call("Apply", lambda stub: stub.Apply, request, write=True)

    async def delete(self, request: api_pb2.DeleteRequest) -> api_pb2.Object:
        return await self._call("Delete", lambda stub: stub.Delete, request, write=True)

    async def bind(self, request: api_pb2.BindRequest) -> api_pb2.BindResponse:
        return await self._call("Bind", lambda stub: stub.Bind, request, write=True)

    async def evict(self, request: api_pb2.EvictRequest) -> api_pb2.Object:
        return await self._call("Evict", lambda stub: stub.Evict, request, write=True)

    async def create_token(self, request: api_pb2.CreateTokenRequest) -> api_pb2.CreateTokenResponse:
        return await self._call("CreateToken", lambda stub: stub.CreateToken, request)

    async def kinds(self, request: api_pb2.KindsRequest) -> api_pb2.KindsResponse:
        return await self._call("Kinds", lambda stub: stub.Kinds, request)

    async def restores(self, request: api_pb2.RestoresRequest) -> api_pb2.RestoresResponse:
        return await self._call("Restores", lambda stub: stub.Restores, request)

    @asynccontextmanager
    async def watch(self, request: api_pb2.WatchRequest) -> AsyncIterator[AsyncIterator[api_pb2.WatchEvent]]:
        async with self.stream("Watch", lambda stub: stub.Watch, request) as events:
            yield events

    @asynccontextmanager
    async def stream(
        self,
        name: str,
        method: Callable[[Any], grpc.aio.UnaryStreamMultiCallable[RequestT, ResponseT]],
        request: RequestT,
    ) -> AsyncIterator[AsyncIterator[ResponseT]]:
        """Open a server stream on the current replica. This makes a single attempt."""
        endpoint = self._pool.current
        call = method(self._stub(endpoint))(request)
        try:
            yield self._items(name, endpoint, call)
        finally:
            call.cancel()

    async def _items(
        self, name: str, endpoint: str, call: grpc.aio.UnaryStreamCall[RequestT, ResponseT]
    ) -> AsyncIterator[ResponseT]:
        code = "OK"
        try:
            with self._pool.watching(endpoint, call):
                async for item in call:
                    yield item
        except grpc.aio.AioRpcError as error:
            code = error.code().name
            self._note_failure(endpoint, error)
            raise to_api_error(error, write=False) from error
        finally:
            metrics.REQUESTS.labels(code, name, endpoint).inc()

    async def _call(
        self,
        name: str,
        method: Callable[[Any], grpc.aio.UnaryUnaryMultiCallable[RequestT, ResponseT]],
        request: RequestT,
        *,
        write: bool = False,
    ) -> ResponseT:
        heard_index, first_attempt_index = self._heard_index, 0

        async def attempt(remaining_s: float, number: int) -> ResponseT:
            nonlocal request, first_attempt_index
            if number and write:
                request = _retried(request, first_attempt_index or heard_index)
            if self.lists_stale and isinstance(request, api_pb2.ListRequest):
                request.serializable = True
            endpoint = self._pool.current
            timeout_s = min(remaining_s, self._attempt_timeout.seconds(number // len(self._pool.endpoints)))
            code = "OK"
            started = self._clock.monotonic()
            try:
                call = method(self._stub(endpoint))(request, timeout=timeout_s)
                answer = await call
                self._attempt_timeout.answered(self._clock.monotonic() - started)
                if write:
                    self._heard_index = log_index_in(await call.initial_metadata()) or self._heard_index
                return answer
            except grpc.aio.AioRpcError as error:
                code = error.code().name
                first_attempt_index = first_attempt_index or log_index_in(error.initial_metadata())
                self._note_failure(endpoint, error)
                raise to_api_error(error, write=write) from error
            finally:
                metrics.REQUESTS.labels(code, name, endpoint).inc()
                metrics.REQUEST_SECONDS.labels(name, endpoint).observe(self._clock.monotonic() - started)

        return await retry_unavailable(
            attempt, what=name, timeout_s=self._timeout_s, clock=self._clock, rand=self._rand, budget=self._budget
        )

    def _note_failure(self, endpoint: str, error: grpc.aio.AioRpcError) -> None:
        if error.code() in (grpc.StatusCode.UNAVAILABLE, grpc.StatusCode.DEADLINE_EXCEEDED, grpc.StatusCode.CANCELLED):
            self._pool.failed(endpoint)

    def _stub(self, endpoint: str) -> Any:
        # mypy-protobuf types a stub by the kind of its channel. Here the channel is always asynchronous.
        channel = self._pool.channel(endpoint)
        known = self._stubs.get(endpoint)
        if known is None or known[0] is not channel:
            known = self._stubs[endpoint] = (channel, ResourcesStub(channel))
        return known[1]


def _retried[RequestT](request: RequestT, first_attempt_index: int) -> RequestT:
    """Copy a write request for a retry. The copy contains the log index at the first attempt, because another replica
    cannot know it."""
    again = copy.deepcopy(request)
    again.options.born_index = first_attempt_index  # type: ignore[attr-defined] # every write has options
    return again
