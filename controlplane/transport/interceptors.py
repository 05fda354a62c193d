"""Interceptors for all RPC handlers. They record metrics and convert exceptions to gRPC statuses.

Only this module converts a :class:`StatusError` to a gRPC status. Code and text are kept exactly, because etcd clients
match on both; only a text that clients would refuse is shortened. Any other exception becomes INTERNAL. Its traceback
is logged, and its text is not sent to the client.

The trailing metadata of every failure contains :data:`OUTCOME_KEY`. Its value says whether the call certainly had no
effect (``definite``) or may have had one (``unknown``). The status UNAVAILABLE alone does not tell a client this,
because its own gRPC library creates that status too. A StatusError may have additional ``trailing_metadata`` (a
sequence of pairs), which is used for detailed errors.

Metrics have the names of go-grpc-prometheus, which the dashboards and alerts for etcd use.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Sequence
from typing import Any, Final

import grpc
from prometheus_client import Counter, Gauge, Histogram

from controlplane.base.clock import Clock
from controlplane.base.errors import Code, StatusError, StoppedError
from controlplane.base.event_loop.cancellation import keep_cancellation
from controlplane.base.limits import SLOW_REQUEST_S
from controlplane.transport.error_texts import fitting_text, text_room
from controlplane.transport.handlers import WrappingInterceptor, kind_of, respond
from controlplane.transport.tls import caller_of

FRONT_CONNECTIONS: Final = Gauge("quarterdeck_grpc_connections", "Connections open on the gRPC port.")
FRONT_PROTOCOL_ERRORS: Final = Counter(
    "quarterdeck_grpc_connections_ended_total", "Connections ended for what the peer sent, by HTTP/2 error.", ["code"]
)


#: Key in the trailing metadata of every failed call. Its value says whether the call may still have had an effect.
OUTCOME_KEY: Final = "qd-outcome"
#: gRPC's trailer that tells a client how many milliseconds to wait before it tries again.
PUSHBACK_KEY: Final = "grpc-retry-pushback-ms"
OUTCOME_UNKNOWN: Final = "unknown"
OUTCOME_DEFINITE: Final = "definite"

_log = logging.getLogger("quarterdeck.grpc")
_slow = logging.getLogger("quarterdeck.requests")
#: The writes of the etcd API.
_ETCD_WRITES: Final = frozenset(
    f"/etcdserverpb.{name}"
    for name in ("KV/Put", "KV/DeleteRange", "KV/Txn", "KV/Compact", "Lease/LeaseGrant", "Lease/LeaseRevoke")
)
#: How much of a key a log line shows.
_KEY_BYTES_MAX: Final = 256
_STATUS: Final = {status.value[0]: status for status in grpc.StatusCode}

_Context = grpc.aio.ServicerContext[Any, Any]
_Handler = Callable[[Any, _Context], Any]


class StatusInterceptor(WrappingInterceptor):
    """Count all RPCs, and convert the exceptions of handlers to statuses."""

    def __init__(self, clock: Clock) -> None:
        super().__init__()
        self._clock = clock

    def around(self, method: str, handler: grpc.RpcMethodHandler[Any, Any], inner: Any) -> Any:
        """Wrap the handler with metrics and error conversion."""
        service, _, name = method.removeprefix("/").rpartition("/")
        metrics = MethodMetrics(service, name, kind_of(handler))
        wrap = _streaming if handler.response_streaming else _unary
        return wrap(inner, method, metrics, self._clock)


def _unary(inner: Any, path: str, metrics: MethodMetrics, clock: Clock) -> _Handler:
    is_write = path in _ETCD_WRITES

    async def handle(request: Any, context: _Context) -> Any:
        metrics.started.inc()
        begin_s = clock.monotonic()
        try:
            response = await inner(request, context)
        except BaseException as error:
            took_s = clock.monotonic() - begin_s
            if is_write and took_s > SLOW_REQUEST_S:
                _log_slow(path, request, context, _code_for(error, context), took_s)
            with keep_cancellation():
                await _fail(error, context, path, metrics, took_s)
            raise
        took_s = clock.monotonic() - begin_s
        metrics.handled(_code_of(context), took_s)
        if is_write and took_s > SLOW_REQUEST_S:
            _log_slow(path, request, context, _code_of(context), took_s)
        return response

    return handle


def _streaming(inner: Any, path: str, metrics: MethodMetrics, clock: Clock) -> _Handler:
    async def handle(request: Any, context: _Context) -> None:
        metrics.started.inc()
        begin_s = clock.monotonic()
        try:
            await respond(inner, request, context)
        except BaseException as error:
            with keep_cancellation():
                await _fail(error, context, path, metrics, clock.monotonic() - begin_s)
            raise
        metrics.handled(_code_of(context), clock.monotonic() - begin_s)

    return handle


def _log_slow(path: str, request: Any, context: _Context, code: int, took_s: float) -> None:
    """Log a slow write of the etcd API, as ``api.request`` logs slow requests of the resource API."""
    key = getattr(request, "key", b"")[:_KEY_BYTES_MAX].decode(errors="backslashreplace")
    operation = f"{path.rpartition('/')[2]} {key}".rstrip()
    try:
        caller = str(caller_of(context) or context.peer())
    except StatusError:  # the certificate contains no identity
        caller = context.peer()
    text = "event=slow_request caller=%r operation=%r code=%s took_s=%.3f"
    _slow.warning(text, caller, operation, _STATUS[code].name, took_s)


async def _fail(error: BaseException, context: _Context, path: str, metrics: MethodMetrics, seconds: float) -> None:
    """Count the failure before sending it, so that the metrics are up to date when the client sees the failure."""
    metrics.handled(_code_for(error, context), seconds)
    await _abort(error, context, path)


def _code_of(context: _Context) -> int:
    """The status code that the handler set, or 0 if it set none."""
    code: Any = context.code()
    if isinstance(code, grpc.StatusCode):
        return int(code.value[0])
    return int(code or 0)


def _code_for(error: BaseException, context: _Context) -> int:
    if isinstance(error, StatusError):
        return int(error.code)
    if isinstance(error, StoppedError):
        return Code.UNAVAILABLE
    if isinstance(error, asyncio.CancelledError):
        return Code.CANCELLED
    if isinstance(error, grpc.aio.AbortError):
        return _code_of(context) or Code.UNKNOWN
    return Code.INTERNAL


async def _abort(error: BaseException, context: _Context, path: str) -> None:
    """End the RPC with the status for this error. If gRPC itself can end the RPC, because it was cancelled or aborted,
    do nothing."""
    if isinstance(error, StatusError):
        trailers = _trailers(error)
        await context.abort(_STATUS[int(error.code)], fitting_text(error.message, text_room(trailers)), trailers)
    if isinstance(error, StoppedError):
        await context.abort(grpc.StatusCode.UNAVAILABLE, "etcdserver: server stopped")
    if isinstance(error, Exception) and not isinstance(error, grpc.aio.AbortError):
        _log.error("event=rpc_failed method=%s error=%s", path, type(error).__name__, exc_info=error)
        await context.abort(grpc.StatusCode.INTERNAL, f"internal error in {path}; see the replica's log")


def _trailers(error: StatusError) -> tuple[tuple[str, str | bytes], ...]:
    extra: Sequence[tuple[str, str | bytes]] = getattr(error, "trailing_metadata", ())
    outcome = OUTCOME_UNKNOWN if error.unknown_outcome else OUTCOME_DEFINITE
    return ((OUTCOME_KEY, outcome), *extra)


_LABELS: Final = ("grpc_service", "grpc_method", "grpc_type")

#: Upper bounds of the histogram of handling times, in seconds.
_BUCKETS: Final = (0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.15, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0)

#: The names of the status codes in go-grpc-prometheus, by number.
_CODE_NAMES: Final = (
    "OK",
    "Canceled",
    "Unknown",
    "InvalidArgument",
    "DeadlineExceeded",
    "NotFound",
    "AlreadyExists",
    "PermissionDenied",
    "ResourceExhausted",
    "FailedPrecondition",
    "Aborted",
    "OutOfRange",
    "Unimplemented",
    "Internal",
    "Unavailable",
    "DataLoss",
    "Unauthenticated",
)


_STARTED: Final = Counter("grpc_server_started", "RPCs begun on the server.", _LABELS)
_HANDLED: Final = Counter("grpc_server_handled", "RPCs completed on the server, by outcome.", (*_LABELS, "grpc_code"))
_SECONDS: Final = Histogram(
    "grpc_server_handling_seconds", "Time from the start of an RPC to its end, as the handler sees it.", _LABELS,
    buckets=_BUCKETS,
)  # fmt: skip


class MethodMetrics:
    """The series of one method. All servers of the process share them."""

    def __init__(self, service: str, method: str, kind: str) -> None:
        self._labels = service, method, kind
        self.started = _STARTED.labels(*self._labels)
        self._seconds = _SECONDS.labels(*self._labels)
        # Dashboards subtract ended streams from started ones, which needs a series before the first stream ends.
        self._handled: dict[int, Counter] = {0: _HANDLED.labels(*self._labels, _CODE_NAMES[0])}

    def handled(self, code: int, seconds: float) -> None:
        """Count a finished RPC with its status and duration."""
        if code not in self._handled:
            name = _CODE_NAMES[code] if 0 <= code < len(_CODE_NAMES) else "Unknown"
            self._handled[code] = _HANDLED.labels(*self._labels, name)
        self._handled[code].inc()
        self._seconds.observe(seconds)
