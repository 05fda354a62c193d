"""Flow control for the gRPC calls that are not part of the resource API, above all those of the etcd API.

A FlowSchema matches such a call as a request with the verb ``post`` and the method as its URL, such as
``/etcdserverpb.KV/Put``.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final

import grpc

from controlplane.api.flow.control import FlowControl, OverloadedError
from controlplane.api.flow.queues import RequestClass, Ticket
from controlplane.base.errors import Code, StatusError
from controlplane.base.identity import Identity
from controlplane.kube.errors import ApiError
from controlplane.kube.users import Attributes, UserInfo
from controlplane.transport.handlers import WrappingInterceptor, respond
from controlplane.transport.interceptors import PUSHBACK_KEY
from controlplane.transport.tls import caller_of

__all__ = ["FlowInterceptor", "pushback"]

#: Calls that never wait here: the resource API admits its own, and the others keep the cluster alive.
_NOT_HERE: Final = (
    "/quarterdeck.v1.Resources/", "/quarterdeck.v1.Nodes/", "/quarterdeck.internal.", "/grpc.health.v1.Health/",
)  # fmt: skip
#: Calls with one answer that may wait for another client, or for a disk, without limit. They keep no seat.
_LONG_RUNNING: Final = (
    "/v3lockpb.Lock/Lock", "/v3electionpb.Election/Campaign", "/quarterdeck.v1.Operator/", "/etcdserverpb.Cluster/",
    "/etcdserverpb.Maintenance/",
)  # fmt: skip
_RANGE, _TXN = "/etcdserverpb.KV/Range", "/etcdserverpb.KV/Txn"
#: A call for single keys needs a small part of the time of a request for an object.
_SEATS_OF_KEYS: Final = 1 / 16
#: etcd's clients repeat these calls after Unavailable. They repeat no write.
_READS: Final = (_RANGE, "/etcdserverpb.Watch/", "/etcdserverpb.Lease/", "/etcdserverpb.Cluster/MemberList")


class FlowInterceptor(WrappingInterceptor):
    """Admits calls through flow control. ``user_of`` names the holder of a certificate, or a caller without one."""

    def __init__(self, control: FlowControl, user_of: Callable[[Identity | None], UserInfo]) -> None:
        super().__init__()
        self._control = control
        self._user_of = user_of

    def around(self, method: str, handler: grpc.RpcMethodHandler[Any, Any], inner: Any) -> Any:
        """Wrap the handler so that it runs only after the call has started."""
        control, user_of, operation = self._control, self._user_of, Attributes("post", url=method)
        may_list = method in (_RANGE, _TXN)

        def classify(request: Any, context: Any) -> RequestClass:
            user = user_of(caller_of(context))
            if may_list and _reads_many(request):
                return control.classify(user, operation, is_list=True, variant="many")
            return control.classify(user, operation, seats=_SEATS_OF_KEYS)

        async def wait(request_class: RequestClass, size_bytes: int, context: Any) -> Ticket:
            try:
                return await control.wait(request_class, size_bytes, context.time_remaining())
            except OverloadedError as error:
                raise _refusal(error, method, context) from error

        async def unary(request: Any, context: Any) -> Any:
            request_class, size_bytes = classify(request, context), request.ByteSize()
            ticket = control.start_now(request_class, size_bytes) or await wait(request_class, size_bytes, context)
            try:
                response = await inner(request, context)
                if request_class.answer_bytes:
                    ticket.answers_with(_size(response))
                return response
            finally:
                ticket.close()

        async def long_running(request: Any, context: Any) -> Any:
            request_class = control.classify(user_of(caller_of(context)), operation)
            (control.start_now(request_class) or await wait(request_class, 0, context)).close()
            return await (respond(inner, request, context) if handler.response_streaming else inner(request, context))

        if method.startswith(_NOT_HERE):
            return inner
        is_stream = handler.request_streaming or handler.response_streaming
        return long_running if is_stream or method.startswith(_LONG_RUNNING) else unary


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


def _reads_many(request: Any) -> bool:
    """Whether a Range, or an operation of a Txn, reads a range of keys."""
    if not hasattr(request, "success"):
        return bool(request.range_end) and not request.count_only and request.limit != 1
    return any(op.request_range.range_end or op.HasField("request_txn") for op in (*request.success, *request.failure))


def _size(response: Any) -> int:
    if isinstance(response, list):
        return sum(map(len, response))
    return len(response) if isinstance(response, bytes) else int(response.ByteSize())
