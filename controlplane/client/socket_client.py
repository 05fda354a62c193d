"""The resource API over a socket pair. A manager process uses it to call the replica that started it.

``InProcessClient`` accepts a :class:`SocketCalls` in place of a replica's API, so retries and errors are the same.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import AsyncIterator
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from typing import Final, Protocol, TypeVar

from google.protobuf.message import Message

from controlplane.base.errors import Code, StatusError
from controlplane.client.interface import ApiError, FieldCause, UnavailableError
from controlplane.client.workqueue import CURRENT_QUEUE
from controlplane.kube.errors import api_error
from controlplane.pb.quarterdeck.internal.v1 import manager_pb2
from controlplane.pb.quarterdeck.v1 import api_pb2
from controlplane.transport.socket_calls import CallError

__all__ = ["ReplicaCaller", "SocketCalls", "encode_error"]

AnswerT = TypeVar("AnswerT", bound=Message)

#: Methods that only read. Their errors never have an unknown outcome.
_READS: Final = frozenset({"Get", "List", "Watch", "Usage", "Changes", "ConnectedNodes"})


class ReplicaCaller(Protocol):
    """Carries calls to a replica: a socket pair, or gRPC for a manager without a replica. Both methods raise CallError
    for an error of the replica, and ConnectionError if the replica cannot be reached."""

    async def call(self, method: str, payload: bytes) -> bytes: ...

    def stream(self, method: str, payload: bytes) -> AbstractAsyncContextManager[AsyncIterator[bytes]]: ...


class SocketCalls:
    """``ResourceCalls`` over a connection to a replica."""

    def __init__(self, caller: ReplicaCaller) -> None:
        self._caller = caller
        #: The numbers of calls by their origin: the name of a work queue or, for other callers, the method.
        self._begun: Counter[str] = Counter()
        self._ended: Counter[str] = Counter()

    def ended_calls(self, *origins: str) -> int | None:
        """Return how many calls of these work queues or methods have ended. None while one waits for its answer."""
        ended = sum(self._ended[origin] for origin in origins)
        return ended if ended == sum(self._begun[origin] for origin in origins) else None

    async def get(self, request: api_pb2.GetRequest) -> api_pb2.Object:
        return await self.call("Get", request, api_pb2.Object)

    async def list(self, request: api_pb2.ListRequest) -> api_pb2.ListResponse:
        return await self.call("List", request, api_pb2.ListResponse)

    async def create(self, request: api_pb2.CreateRequest) -> api_pb2.Object:
        return await self.call("Create", request, api_pb2.Object)

    async def update(self, request: api_pb2.UpdateRequest) -> api_pb2.Object:
        return await self.call("Update", request, api_pb2.Object)

    async def update_status(self, request: api_pb2.UpdateRequest) -> api_pb2.Object:
        return await self.call("UpdateStatus", request, api_pb2.Object)

    async def patch(self, request: api_pb2.PatchRequest) -> api_pb2.Object:
        return await self.call("Patch", request, api_pb2.Object)

    async def apply(self, request: api_pb2.ApplyRequest) -> api_pb2.ApplyResponse:
        return await self.call("Apply", request, api_pb2.ApplyResponse)

    async def delete(self, request: api_pb2.DeleteRequest) -> api_pb2.Object:
        return await self.call("Delete", request, api_pb2.Object)

    async def bind(self, request: api_pb2.BindRequest) -> api_pb2.BindResponse:
        return await self.call("Bind", request, api_pb2.BindResponse)

    async def evict(self, request: api_pb2.EvictRequest) -> api_pb2.Object:
        return await self.call("Evict", request, api_pb2.Object)

    async def usage(self, request: api_pb2.UsageRequest) -> api_pb2.UsageResponse:
        """The CPU time and memory that the pods of a node use, or those of all nodes if the request names none."""
        return await self.call("Usage", request, api_pb2.UsageResponse)

    async def call(self, method: str, request: Message, answer: type[AnswerT]) -> AnswerT:
        """Call a method of the replica. Raises ApiError."""
        origin = CURRENT_QUEUE.get() or method
        self._begun[origin] += 1
        try:
            return answer.FromString(await self._caller.call(method, request.SerializeToString()))
        except CallError as error:
            raise _decode_error(error.payload) from error
        except ConnectionError as error:
            unknown = method not in _READS
            raise UnavailableError(Code.UNAVAILABLE, str(error), unknown_outcome=unknown) from error
        finally:
            self._ended[origin] += 1

    @asynccontextmanager
    async def watch(self, request: api_pb2.WatchRequest) -> AsyncIterator[AsyncIterator[api_pb2.WatchEvent]]:
        """See ``ResourceCalls.watch``."""
        try:
            async with self._caller.stream("Watch", request.SerializeToString()) as events:
                yield _events(events)
        except ConnectionError as error:
            raise UnavailableError(Code.UNAVAILABLE, str(error)) from error


async def _events(payloads: AsyncIterator[bytes]) -> AsyncIterator[api_pb2.WatchEvent]:
    try:
        async for payload in payloads:
            yield api_pb2.WatchEvent.FromString(payload)
    except CallError as error:
        raise _decode_error(error.payload) from error


def encode_error(error: Exception) -> bytes:
    """Encode an exception as a payload. :class:`SocketCalls` raises it again in the other process."""
    if not isinstance(error, StatusError):
        return manager_pb2.CallError(code=Code.INTERNAL, message=repr(error)).SerializeToString()
    encoded = manager_pb2.CallError(
        code=error.code, message=error.message, unknown_outcome=error.unknown_outcome
    )  # fmt: skip
    if isinstance(error, ApiError):
        encoded.reason, encoded.http_code = error.reason, error.http_code
        for cause in error.causes:
            encoded.causes.add(field=cause.field, message=cause.message, reason=cause.reason)
    return encoded.SerializeToString()


def _decode_error(payload: bytes) -> ApiError:
    error = manager_pb2.CallError.FromString(payload)
    return api_error(
        Code(error.code),
        error.message,
        reason=error.reason,
        causes=[FieldCause(one.field, one.message, one.reason) for one in error.causes],
        unknown_outcome=error.unknown_outcome,
        http_code=error.http_code,
    )
