"""Metrics of the connection to an external etcd. They use the names of kube-apiserver's metrics where those exist."""

from __future__ import annotations

from typing import Final

from prometheus_client import Counter, Gauge, Histogram

REQUESTS: Final = Counter(
    "etcd_requests_total", "Requests sent to the external etcd, including retries.", ["operation"]
)
FAILED: Final = Counter(
    "etcd_request_errors_total", "Failed requests to the external etcd, by gRPC code.", ["operation", "code"]
)  # fmt: skip
REQUEST_SECONDS: Final = Histogram(
    "etcd_request_duration_seconds", "Duration of one request to the external etcd.", ["operation"]
)
WATCH_RESUMES: Final = Counter(
    "quarterdeck_store_watch_resumes_total", "Watches on the external etcd that were resumed after their stream ended."
)
REVISION: Final = Gauge("quarterdeck_store_revision", "Newest revision in a response of the external etcd.")
LEADING: Final = Gauge(
    "quarterdeck_store_leading", "1 while etcd names this process as the leader. It does not change while etcd is down."
)
MIRROR_BYTES: Final = Gauge("quarterdeck_store_mirror_bytes", "Memory of this replica's copy of the external etcd.")
MIRROR_MISSES: Final = Counter(
    "quarterdeck_store_mirror_misses_total", "Requests that did not find their revision in that copy within a second."
)


def count_request(method: str, seconds: float) -> None:
    REQUESTS.labels(method).inc()
    REQUEST_SECONDS.labels(method).observe(seconds)


def reset() -> None:
    """Call this when the replica closes its store, because it may continue with the built-in one."""
    REQUESTS.clear()
    MIRROR_BYTES.set(0)
