"""Pass the calls of one gRPC method through flow control, and choose the status for a refused call.

This module is separate from ``interceptor`` so that it can be compiled (``tools/native.py``).
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final

from controlplane.api.flow.control import FlowControl, OverloadedError
from controlplane.api.flow.queues import RequestClass, Ticket
from controlplane.base.errors import Code, StatusError
from controlplane.base.security.identity import Identity
from controlplane.kube.errors import ApiError
from controlplane.kube.users import Attributes, UserInfo
from controlplane.transport.handlers import respond
from controlplane.transport.interceptors import PUSHBACK_KEY
from controlplane.transport.tls import caller_of

__all__ = ["AdmittedMethod", "pushback"]

_RANGE: Final = "/etcdserverpb.KV/Range"
_TXN: Final = "/etcdserverpb.KV/Txn"
#: A call for single keys needs a small part of the time of a request for an object.
_SEATS_OF_KEYS: Final = 1 / 16
#: etcd's clients repeat these calls after Unavailable. They repeat no write.
_READS: Final = (_RANGE, "/etcdserverpb.Watch/", "/etcdserverpb.Lease/", "/etcdserverpb.Cluster/MemberList")


class AdmittedMethod:
    """A gRPC method whose handler ``inner`` runs only after flow control has started the call. ``user_of`` names the
    holder of a certificate, or a caller without one."""

    def __init__(
        self, control: FlowControl, user_of: Callable[[Identity | None], UserInfo], method: str, inner: Any
    ) -> None:
        self._control = control
        self._user_of = user_of
        self._method = method
        self._inner = inner
        self._operation = Attributes("post", url=method)

    async def call(self, request: Any, context: Any) -> Any:
        """Answer a call that keeps its seat until it ends."""
        request_class, size_bytes = self._classify(request, context), request.ByteSize()
        ticket = self._control.start_now(request_class, size_bytes)
        if ticket is None:
            ticket = await self._wait(request_class, size_bytes, context)
        try:
            response = await self._inner(request, context)
            if request_class.answer_bytes:
                ticket.answers_with(_size(response))
            return response
        finally:
            if request_class.answer_bytes:
                ticket.close_when_sent(context)
            else:
                ticket.close()

    async def call_long(self, request: Any, context: Any) -> Any:
        """Answer a call that may last without limit. It keeps no seat."""
        await self._take_turn(context)
        return await self._inner(request, context)

    async def call_streaming(self, request: Any, context: Any) -> None:
        """Write the responses of a stream. The stream keeps no seat."""
        await self._take_turn(context)
        await respond(self._inner, request, context)

    def _classify(self, request: Any, context: Any) -> RequestClass:
        user, method = self._user_of(caller_of(context)), self._method
        if (method == _RANGE and _range_reads_many(request)) or (method == _TXN and _txn_reads_many(request)):
            return self._control.classify(user, self._operation, is_list=True, variant="many")
        return self._control.classify(user, self._operation, seats=_SEATS_OF_KEYS)

    async def _take_turn(self, context: Any) -> None:
        request_class = self._control.classify(self._user_of(caller_of(context)), self._operation)
        (self._control.start_now(request_class) or await self._wait(request_class, 0, context)).close()

    async def _wait(self, request_class: RequestClass, size_bytes: int, context: Any) -> Ticket:
        try:
            return await self._control.wait(request_class, size_bytes, context.time_remaining())
        except OverloadedError as error:
            raise _refusal(error, self._method, context) from error


def pushback(error: ApiError) -> tuple[str, str]:
    """Return the trailer that tells a refused gRPC client how long to wait."""
    return PUSHBACK_KEY, str(1000 * error.retry_after_s)


class _RefusedError(StatusError):
    def __init__(self, code: Code, message: str, error: OverloadedError) -> None:
        super().__init__(code, message)
        self.trailing_metadata = (pushback(error),)


def _refusal(error: OverloadedError, method: str, context: Any) -> StatusError:
    """Choose the status after which the client tries again. Our client does so for a write with a request id. Other
    writers get the error of an overloaded etcd, which they already handle."""
    has_id = any(name == "qd-request-id" for name, _ in context.invocation_metadata() or ())
    if has_id or method.startswith(_READS) or not method.startswith("/etcdserverpb."):
        return _RefusedError(Code.UNAVAILABLE, error.message, error)
    return _RefusedError(Code.RESOURCE_EXHAUSTED, "etcdserver: too many requests", error)


def _range_reads_many(request: Any) -> bool:
    """Whether a Range may return more than one key."""
    return bool(request.range_end) and not request.count_only and request.limit != 1


def _txn_reads_many(request: Any) -> bool:
    """Whether an operation of a Txn may read a range of keys."""
    return any(op.request_range.range_end or op.HasField("request_txn") for op in (*request.success, *request.failure))


def _size(response: Any) -> int:
    if isinstance(response, list):
        return sum(map(len, response))
    return len(response) if isinstance(response, bytes) else int(response.ByteSize())
