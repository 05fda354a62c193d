"""The metrics of flow control, with the names and labels of kube-apiserver."""

from __future__ import annotations

from typing import Final

from prometheus_client import Counter, Gauge, Histogram

__all__ = ["BYTES", "LIMIT", "NOMINAL", "SEATS", "SchemaMetrics"]

_PREFIX: Final = "apiserver_flowcontrol_"
_LABELS: Final = ("flow_schema", "priority_level")

_DISPATCHED: Final = Counter(f"{_PREFIX}dispatched_requests", "Requests that were started.", _LABELS)
_REJECTED: Final = Counter(f"{_PREFIX}rejected_requests", "Requests that were not started.", (*_LABELS, "reason"))
_WAITING: Final = Gauge(f"{_PREFIX}current_inqueue_requests", "Requests that wait in queues.", _LABELS)
_EXECUTING: Final = Gauge(f"{_PREFIX}current_executing_requests", "Requests that have seats.", _LABELS)
_EXECUTING_SEATS: Final = Gauge(f"{_PREFIX}current_executing_seats", "Seats that requests have.", _LABELS)
_WAITED: Final = Histogram(
    f"{_PREFIX}request_wait_duration_seconds",
    "Time that requests have waited in queues.",
    ("execute", *_LABELS),
    buckets=(0, 0.005, 0.02, 0.05, 0.1, 0.2, 0.5, 1, 2, 5, 10, 15, 30),
)
NOMINAL: Final = Gauge(f"{_PREFIX}nominal_limit_seats", "A level's seats without lag.", ("priority_level",))
LIMIT: Final = Gauge(f"{_PREFIX}current_limit_seats", "The seats that a level may take.", ("priority_level",))
SEATS: Final = Gauge("quarterdeck_flowcontrol_seats", "The seats that the lag of the event loop allows.")
BYTES: Final = Gauge("quarterdeck_flowcontrol_bytes", "Estimated memory of the requests that were started.")


class SchemaMetrics:
    """The series of one FlowSchema with its priority level."""

    __slots__ = ("_labels", "dispatched", "executing", "seats", "waited", "waiting")

    def __init__(self, schema: str, level: str) -> None:
        self._labels = labels = schema, level
        self.dispatched = _DISPATCHED.labels(*labels)
        self.waiting = _WAITING.labels(*labels)
        self.executing = _EXECUTING.labels(*labels)
        self.seats = _EXECUTING_SEATS.labels(*labels)
        self.waited = _WAITED.labels("true", *labels)

    def rejected(self, reason: str, waited_s: float) -> None:
        """Count a request that was refused, or whose client gave up while it waited."""
        _REJECTED.labels(*self._labels, reason).inc()
        _WAITED.labels("false", *self._labels).observe(waited_s)
