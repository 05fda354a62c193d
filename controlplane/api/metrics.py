"""Metrics of the resource API. They have kube-apiserver's names and HTTP codes."""

from __future__ import annotations

import asyncio
from collections.abc import Collection
from functools import lru_cache
from typing import Final

from prometheus_client import Counter, Gauge, Histogram

from controlplane.api.registry import Kind
from controlplane.base.errors import Code, StatusError
from controlplane.kube.errors import ApiError

__all__ = [
    "COMPONENT",
    "DECODE_ERRORS",
    "INFLIGHT",
    "LONGRUNNING",
    "REQUESTS",
    "REQUEST_SECONDS",
    "REQUEST_SLI_SECONDS",
    "WATCH_EVENTS",
    "WEBHOOK_FAILURES_IGNORED",
    "WEBHOOK_SECONDS",
    "code_after",
    "count_request",
    "forget_resources",
    "http_code",
    "http_code_of",
    "inflight",
    "labels_of",
    "show_zero_errors",
]

COMPONENT: Final = "apiserver"
#: Clients choose the duration of these requests, so it is not recorded.
_LONG_RUNNING: Final = ("WATCH", "CONNECT")
_LABELS: Final = ("verb", "group", "version", "resource", "subresource", "scope", "component")

REQUESTS: Final = Counter(
    "apiserver_request_total", "Requests to the resource API, by what they asked for and their HTTP code.",
    (*_LABELS, "dry_run", "code"),
)  # fmt: skip
REQUEST_SECONDS: Final = Histogram(
    "apiserver_request_duration_seconds", "Time to answer a request of the resource API.", _LABELS,
    buckets=(0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0, 30.0),
)  # fmt: skip
#: Always equal to the request duration: no part of the time is subtracted here. Alerts on the error budget use this
#: metric.
REQUEST_SLI_SECONDS: Final = Histogram(
    "apiserver_request_sli_duration_seconds", "Time to answer a request of the resource API that counts as service.",
    _LABELS, buckets=(0.05, 0.1, 0.2, 0.4, 0.6, 0.8, 1.0, 1.5, 2.0, 3.0, 5.0, 10.0, 30.0),
)  # fmt: skip
INFLIGHT: Final = Gauge("apiserver_current_inflight_requests", "Requests being served now.", ("request_kind",))
LONGRUNNING: Final = Gauge("apiserver_longrunning_requests", "Watches, logs and connections to pods open now.", _LABELS)
WATCH_EVENTS: Final = Counter(
    "apiserver_watch_events_total", "Events sent to watches.", ("group", "version", "resource")
)
DECODE_ERRORS: Final = Counter(
    "apiserver_storage_decode_errors_total", "Times a stored value was met that is no object of its kind.",
    ("group", "resource"),
)  # fmt: skip
WEBHOOK_SECONDS: Final = Histogram(
    "apiserver_admission_webhook_admission_duration_seconds", "Time that an admission webhook took.",
    ("name", "type", "operation", "rejected"), buckets=(0.005, 0.025, 0.1, 0.5, 1.0, 2.5, 10.0, 25.0),
)  # fmt: skip
WEBHOOK_FAILURES_IGNORED: Final = Counter(
    "apiserver_admission_webhook_fail_open_count", "Requests that went on without the answer of a webhook.",
    ("name", "type"),
)  # fmt: skip

_HTTP: Final = {
    Code.OK: 200, Code.CANCELLED: 499, Code.INVALID_ARGUMENT: 422, Code.DEADLINE_EXCEEDED: 504, Code.NOT_FOUND: 404,
    Code.ALREADY_EXISTS: 409, Code.PERMISSION_DENIED: 403, Code.RESOURCE_EXHAUSTED: 429, Code.FAILED_PRECONDITION: 412,
    Code.ABORTED: 409, Code.OUT_OF_RANGE: 410, Code.UNIMPLEMENTED: 501, Code.UNAVAILABLE: 503,
    Code.UNAUTHENTICATED: 401,
}  # fmt: skip
#: HTTP codes for reasons, where they do not follow from the gRPC code.
_HTTP_OF_REASON: Final = {
    "BadRequest": 400, "Unauthorized": 401, "MethodNotAllowed": 405, "RequestEntityTooLarge": 413,
    "UnsupportedMediaType": 415, "NotAcceptable": 406, "InternalError": 500,
}  # fmt: skip


def http_code(code: Code) -> str:
    """The HTTP code that kube-apiserver would have returned."""
    return str(_HTTP.get(code, 500))


def http_code_of(error: StatusError) -> int:
    """Return the HTTP code of an error, for its Status, the metrics and the log."""
    chosen = (error.http_code or _HTTP_OF_REASON.get(error.reason)) if isinstance(error, ApiError) else None
    return chosen or _HTTP.get(error.code, 500)


def code_after(error: BaseException, *, is_stream: bool = False) -> int:
    """Return the code of a request that an exception has ended. A disconnect is the normal end of a stream."""
    if isinstance(error, (asyncio.CancelledError, ConnectionError)):
        return 200 if is_stream else 499
    return http_code_of(error) if isinstance(error, StatusError) else 500


def count_request(labels: tuple[str, ...], dry_run: str, code: int, took_s: float) -> None:
    """Record a finished request with its HTTP code. ``labels`` come from :func:`labels_of`."""
    if labels[0] in _LONG_RUNNING:
        REQUESTS.labels(*labels, dry_run, str(code)).inc()
        return
    requests, seconds, sli_seconds = _series(labels, dry_run, code)
    requests.inc()
    seconds.observe(took_s)
    sli_seconds.observe(took_s)


def forget_resources(gone: Collection[tuple[str, str]]) -> None:
    """Remove the series of resources that are no longer served. Each is given by its group and its name."""
    _series.cache_clear()
    for metric in (REQUESTS, REQUEST_SECONDS, REQUEST_SLI_SECONDS, LONGRUNNING, WATCH_EVENTS, DECODE_ERRORS):
        for group, resource in gone:
            metric.remove_by_labels({"group": group, "resource": resource})


def show_zero_errors() -> None:
    """Create series of failed reads and writes. kubernetes-mixin computes no availability until they exist."""
    for verb, scope in (("GET", "resource"), ("LIST", "namespace"), ("LIST", "cluster"), ("POST", "resource")):
        _series((verb, "", "v1", "pods", "", scope, COMPONENT), "", 500)


@lru_cache(maxsize=4_096)  # finding a series by its labels takes longer than changing it
def _series(labels: tuple[str, ...], dry_run: str, code: int) -> tuple[Counter, Histogram, Histogram]:
    requests = REQUESTS.labels(*labels, dry_run, str(code))
    return requests, REQUEST_SECONDS.labels(*labels), REQUEST_SLI_SECONDS.labels(*labels)


@lru_cache(maxsize=2)
def inflight(*, writes: bool) -> Gauge:
    """The series that counts the running requests that write, or those that only read."""
    return INFLIGHT.labels("mutating" if writes else "readOnly")


def labels_of(verb: str, subresource: str, kind: Kind | None, *, one: bool) -> tuple[str, ...]:
    """The metric labels of a request for a kind. With None, the labels of the kind are empty, because a client may send
    any name."""
    if kind is None:
        return (verb, "", "", "", subresource, "", COMPONENT)
    scope = "resource" if one else ("namespace" if kind.namespaced else "cluster")
    return (verb, kind.group, kind.version, kind.resource, subresource, scope, COMPONENT)
