"""A replica's end of the exchange with one manager: the manager reports, and the replica answers with orders."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from typing import Final

from prometheus_client import Counter

from controlplane.base.clock import Clock, until_tick_s, wait_event
from controlplane.base.host.capacity import slow_step_s
from controlplane.base.timing.patience import Patience, Stopwatch
from controlplane.diagnosis.finding import ClusterFinding
from controlplane.pb.quarterdeck.internal.v1 import manager_pb2
from controlplane.pb.quarterdeck.v1.operator_pb2 import StatusResponse

__all__ = ["HUNG_S", "LOOK_S_MAX", "LastFailure", "ManagerLink"]

log = logging.getLogger("quarterdeck.manager")

#: A manager hangs if it has not reported for this long. The limit grows while its reports are late.
HUNG_S: Final = 3.0
_HUNG_S_MAX: Final = 30.0
#: The replica checks a manager's silence at least at this interval. A longer gap shows that the replica was late.
LOOK_S_MAX: Final = 1.0
#: Maximum delay of the answer to a report. The next report follows at once.
_REPORT_S: Final = 0.5
_METRICS_S: Final = 1.0
#: The status shows a failure for this long.
_SHOWN_S: Final = 120.0
_REASON_CHARS_MAX: Final = 200

_STALLS: Final = Counter("quarterdeck_manager_stalls_total", "Managers that did no work and had to be replaced.")


class LastFailure:
    """Reports the last manager that stopped working. It is replaced within seconds, so nobody would notice it."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._name = self._reason = ""
        self._at_s, self._at_ms = float("-inf"), 0

    def note(self, reason: str, name: str = "") -> None:
        """Record a failure. ``name`` is that of a manager without a replica."""
        log.error("event=manager_stalled manager=%s reason=%s", name or "own", reason)
        _STALLS.inc()
        self._name, self._reason = name, reason
        self._at_s, self._at_ms = self._clock.monotonic(), self._clock.wall_ms()

    def add_to(self, status: StatusResponse) -> None:
        """Add a recent failure to the findings of the replica."""
        if self._clock.monotonic() - self._at_s < _SHOWN_S:
            finding = ClusterFinding(
                "manager_stalled",
                f"the manager {self._name or f'of {status.name}'} did no work and had to be replaced: {self._reason}",
                f"If this happens again, report it with the log of {status.name} (event=manager_stalled)",
                since_ms=self._at_ms,
            )
            status.findings.append(finding.to_message())


class ManagerLink:
    """The state of one manager, and its next orders.

    Args:
        cluster_id: returns the id by which node agents know this cluster.
        authorities: returns the API's certificate authorities, as PEM.
        stands_by: returns whether the manager shall keep its caches filled without an appointment.
    """

    def __init__(
        self,
        *,
        cluster_id: Callable[[], str],
        authorities: Callable[[], bytes],
        clock: Clock,
        stands_by: Callable[[], bool] = lambda: True,
    ) -> None:
        self._stands_by = stands_by
        self._cluster_id = cluster_id
        self._authorities = authorities
        self._clock = clock
        #: Whether the manager reports, and so can take an appointment.
        self.healthy = False
        #: Whether the manager's caches were filled at its last report.
        self.warm = False
        #: Why the manager does no work, by its own report. Empty if it has not reported that.
        self.stalled = ""
        #: The id of the appointment under which its controllers and scheduler ran at its last report.
        self._works_under = ""
        #: Set when the manager stops working under its appointment, so that the leader need not poll for that.
        self.lost = asyncio.Event()
        #: The object on which the last manager hung, ran out of memory or crashed. Empty if there was none.
        self.ended_on = ""
        #: The id of the appointment in which that happened.
        self.ended_in = ""
        #: Quarantined objects on which the manager's work has ended normally in this appointment.
        self.recovered: tuple[str, ...] = ()
        self._appointment: manager_pb2.Appointment | None = None
        self._changed = asyncio.Event()
        #: Whether a report waits for its answer. Then the manager is alive.
        self._reporting = False
        #: Counts the time since the last answer. None before the first report.
        self._silence: Stopwatch | None = None
        self._patience = Patience(longest_s=_HUNG_S_MAX)
        self._metrics = b""
        self._metrics_waiters: list[asyncio.Future[None]] = []

    @property
    def appointment(self) -> str:
        """The id of the manager's current or next appointment. Empty if there is none."""
        return self._appointment.id if self._appointment is not None else ""

    @property
    def is_working(self) -> bool:
        """Whether the manager has reported that it works under its current appointment."""
        return self.healthy and self._appointment is not None and self._works_under == self._appointment.id

    def appoint(self, appointment: manager_pb2.Appointment | None) -> None:
        """Let the manager work with this appointment's fence. None stops its work."""
        self._appointment, self.recovered = appointment, ()
        self.lost.clear()
        self._changed.set()

    async def metrics(self) -> bytes:
        """Return the manager's metrics in Prometheus' text format. If the manager does not answer, return its previous
        metrics. Without a healthy manager, the result is empty."""
        if not self.healthy:
            return b""
        waiter = asyncio.get_running_loop().create_future()
        self._metrics_waiters.append(waiter)
        self._changed.set()
        await asyncio.wait({waiter}, timeout=_METRICS_S)
        return self._metrics

    def _silent_s(self) -> float:
        """Return the time that the manager has had for its next report."""
        return 0.0 if self._reporting or self._silence is None else self._silence.read(self._clock.monotonic())

    def _hung_s(self) -> float:
        """Return the present limit for the manager's silence."""
        now_s = self._clock.monotonic()
        self._patience.answered(slow_step_s(now_s), now_s)
        return self._patience.limit_s(HUNG_S, now_s)

    def _set_healthy(self, healthy: bool) -> None:
        self.healthy = healthy
        if not healthy:
            self.lost.set()
        elif self._appointment is not None:
            self.lost.clear()

    async def report(self, report: manager_pb2.ManagerReport) -> manager_pb2.ManagerOrder:
        """Take a report, and answer it when there is a new order, or after half a second."""
        if report.stalled:
            self.stalled = report.stalled[:_REASON_CHARS_MAX]
            self.ended_on, self.ended_in = report.stalled_on, report.appointment
            self._set_healthy(False)
            return manager_pb2.ManagerOrder()
        self._works_under = "" if report.starting else report.appointment
        if self.healthy:  # the silence of a manager that was frozen is no delay
            self._patience.answered(self._silent_s(), self._clock.monotonic())
        self._silence = Stopwatch(self._clock.monotonic(), step_s=LOOK_S_MAX)
        self._reporting = True
        if not self.healthy:
            self._set_healthy(True)
        self.warm = not report.warming
        if report.metrics:
            self._metrics = report.metrics
            waiting, self._metrics_waiters = self._metrics_waiters, []
            for waiter in waiting:
                if not waiter.done():
                    waiter.set_result(None)
        if self.appointment == report.appointment:
            self.recovered = tuple(report.recovered)
            if report.fenced_off:
                self._appointment = None
                self.lost.set()
        try:
            if self.appointment == report.appointment and not self._metrics_waiters:
                self._changed.clear()
                await wait_event(self._changed, self._clock, until_tick_s(self._clock, _REPORT_S))
            return manager_pb2.ManagerOrder(
                appointment=self._appointment,
                send_metrics=bool(self._metrics_waiters),
                cluster_id=self._cluster_id(),
                authorities=self._authorities(),
                stand_by=self._stands_by(),
            )
        finally:
            self._silence = Stopwatch(self._clock.monotonic(), step_s=LOOK_S_MAX)
            self._reporting = False
