"""Sends the session reports of a replica to the leader, and finds out what it means if they do not arrive.

Either the cluster has no leader, or this replica is cut off from it. Only in the second case can another replica do
better for the agents. To tell the two apart, the replica asks its peers. That costs a few messages on open links, while
each agent that looked for itself would cost every replica a handshake.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Coroutine
from typing import Any, Final, Protocol

from controlplane.api.nodes import metrics_sessions as metrics
from controlplane.api.replica_group import ReplicaGroup
from controlplane.base.clock import Clock, run_until_first, until_tick_s, wait_event
from controlplane.base.errors import StatusError
from controlplane.base.timing.patience import Patience, Stopwatch
from controlplane.pb.quarterdeck.internal.v1 import sessions_pb2
from controlplane.pb.quarterdeck.v1.node_pb2 import HeartbeatAck

__all__ = ["SESSIONS_CHANNEL", "SessionReporter"]

log = logging.getLogger("quarterdeck.sessions")

#: The channel for the session reports between replicas.
SESSIONS_CHANNEL: Final = "sessions"
#: The channel on which a replica asks another one whether its reports arrive, and the answer if they do not.
_CONTACT_CHANNEL: Final = "sessions.contact"
_OVERDUE: Final = b"overdue"
#: The time limit of a call to another replica, and the longest time for which a slow replica keeps old agents.
_LONGEST_MS: Final = 10_000
#: The interval at which a replica without a leader asks its peers, and tries to report.
_RETRY_S: Final = 0.1
#: A report costs both replicas about a fiftieth of this time for each session.
_GAP_S_PER_SESSION: Final = 0.0004


class ReportTimes(Protocol):
    """The part of ``SessionConfig`` that the reporter uses."""

    @property
    def report_interval_ms(self) -> int: ...
    @property
    def report_gap_ms(self) -> int: ...
    @property
    def isolation_ms(self) -> int: ...
    @property
    def leader_needs_majority(self) -> bool: ...


class SessionReporter:
    """Keep :meth:`watch` running, and call :meth:`wait` and :meth:`deliver` in turn. ``on_change`` is called when
    ``contact`` or ``is_isolated`` changes.

    Attributes:
        contact: whether the reports reach a leader, and why not.
        is_isolated: whether the replica has been cut off for longer than its recent delays explain.
    """

    def __init__(
        self,
        group: ReplicaGroup,
        config: ReportTimes,
        clock: Clock,
        *,
        slack_s: Callable[[], float],
        on_change: Callable[[], None],
    ) -> None:
        self.contact = HeartbeatAck.REACHES_LEADER
        self.is_isolated = False
        self._group = group
        self._config = config
        self._clock = clock
        self._slack_s = slack_s
        self._on_change = on_change
        self._interval_s = config.report_interval_ms / 1000
        self._patience = Patience(longest_s=_LONGEST_MS / 1000)
        self._due = asyncio.Event()
        self._delivered = asyncio.Event()
        #: Set when the newest report has its answer, or has failed.
        self._answered = asyncio.Event()
        self._answered.set()
        self._is_overdue = False
        #: The name and the term of the leader that knows all sessions of this replica.
        self._informed: tuple[str, int] | None = None
        #: When each peer last said that its reports are overdue too, on the stopwatch of :meth:`_judge`.
        self._peers_overdue_s: list[float] = []
        group.serve(_CONTACT_CHANNEL, self._tell_contact)

    def at_once(self) -> None:
        """Send the next report without waiting for the interval."""
        self._due.set()

    def note_delay(self, delay_s: float) -> None:
        """Record a delay that this replica has observed. While delays are long, missing answers prove little."""
        self._patience.answered(delay_s, self._clock.monotonic())

    async def wait(self, sessions: int) -> None:
        """Wait until the next report is due, and at most for one interval."""
        clock = self._clock
        due_s = clock.monotonic() + min(self._interval_s, until_tick_s(clock, self._interval_s))
        gap_s = _RETRY_S if self._is_overdue else self._config.report_gap_ms / 1000
        await clock.sleep(max(gap_s, min(self._interval_s, sessions * _GAP_S_PER_SESSION)))
        await wait_event(self._answered, clock, due_s - clock.monotonic())
        await wait_event(self._due, clock, due_s - clock.monotonic())
        self._due.clear()

    async def deliver(self, report: Callable[[bool], sessions_pb2.SessionReport]) -> None:
        """Send one report. Run this in a task of its own, so that a late answer counts and delays no other report.
        ``report`` is told whether it may omit unchanged sessions."""
        answered = asyncio.Event()
        self._answered = answered
        result = "no_leader"
        status = self._group.status()
        if (leader := status.leader) is not None:
            payload = report(self._informed == (leader, status.term)).SerializeToString()
            try:
                answer = await self._call(leader, SESSIONS_CHANNEL, payload)
                ack = sessions_pb2.SessionReportAck.FromString(answer)
                result = "delivered" if ack.leading else "not_leading"
                self._informed = (leader, status.term) if ack.knows_all_sessions else None
            except StatusError as error:
                result = "failed"
                self._informed = None
                log.debug("event=report_failed leader=%s reason=%s", leader, error)
        metrics.REPORTS.labels(result).inc()
        answered.set()
        (self._delivered if result == "delivered" else self._due).set()

    async def watch(self) -> None:
        """Keep ``contact`` and ``is_isolated`` up to date until cancelled."""
        overdue_s = 2 * self._interval_s
        while True:
            self._delivered.clear()
            if not await wait_event(self._delivered, self._clock, overdue_s):
                self._is_overdue = True
                await run_until_first(self._recover(), *self._investigation(overdue_s))
            self._is_overdue = False
            self._conclude(HeartbeatAck.REACHES_LEADER, is_isolated=False)

    async def _recover(self) -> None:
        """Return when a report has arrived. After a loss of contact, the store must also have caught up: agents resume
        fenced pods on this replica's word, so it must know which pods were replaced meanwhile."""
        while True:
            await self._delivered.wait()
            if self.contact == HeartbeatAck.REACHES_LEADER:
                return
            try:
                await self._group.read_barrier(timeout_ms=_LONGEST_MS)
            except StatusError as error:
                log.debug("event=not_caught_up reason=%s", error)
                self._delivered.clear()
            else:
                return

    def _investigation(self, overdue_s: float) -> list[Coroutine[Any, Any, None]]:
        status = self._group.status()
        stopwatch = Stopwatch(self._clock.monotonic(), step_s=2 * _RETRY_S)
        voters = [member.name for member in status.members if not member.learner]
        peers = [name for name in voters if name != status.name]
        # With this many peers, the remaining replicas cannot have a leader.
        enough = len(peers) - (len(voters) // 2 if self._config.leader_needs_majority else 0)
        self._peers_overdue_s = [-overdue_s] * len(peers)
        asking = (self._ask(number, peer, stopwatch) for number, peer in enumerate(peers))
        return [self._judge(stopwatch, overdue_s, enough), *asking]

    async def _ask(self, number: int, peer: str, stopwatch: Stopwatch) -> None:
        while True:
            try:
                if await self._call(peer, _CONTACT_CHANNEL, b"") == _OVERDUE:
                    self._peers_overdue_s[number] = stopwatch.read(self._clock.monotonic())
            except StatusError as error:  # also from a replica of 0.9.0
                log.debug("event=peer_not_asked peer=%s reason=%s", peer, error)
            await self._clock.sleep(2 * _RETRY_S)

    async def _judge(self, stopwatch: Stopwatch, overdue_s: float, enough: int) -> None:
        """The lack of a leader accuses nobody, and the fence of volumes depends on it. So it is judged in real time."""
        last_delivery_s = self._clock.monotonic() - overdue_s
        while True:
            await self._clock.sleep(_RETRY_S)
            now_s = self._clock.monotonic()
            counted_s = stopwatch.read(now_s)
            # The last moment at which no leader was possible.
            leaderless_s = [counted_s, *sorted(self._peers_overdue_s, reverse=True)][enough]
            limit_s = self._config.isolation_ms / 1000 + self._slack_s()
            if counted_s - leaderless_s >= limit_s:
                is_isolated = counted_s - leaderless_s >= self._patience.limit_s(limit_s, now_s)
                self._conclude(HeartbeatAck.CUT_OFF, is_isolated=is_isolated)
            elif now_s - last_delivery_s >= limit_s:
                self._conclude(HeartbeatAck.NO_LEADER, is_isolated=False)

    def _conclude(self, contact: HeartbeatAck.LeaderContact.ValueType, *, is_isolated: bool) -> None:
        if contact != self.contact:
            log.info("event=leader_contact state=%s", HeartbeatAck.LeaderContact.Name(contact).lower())
        elif is_isolated == self.is_isolated:
            return
        self.contact = contact
        self.is_isolated = is_isolated
        self._on_change()

    async def _call(self, peer: str, channel: str, payload: bytes) -> bytes:
        started_s = self._clock.monotonic()
        answer = await self._group.call(peer, channel, payload, timeout_ms=_LONGEST_MS)
        self.note_delay(self._clock.monotonic() - started_s)
        return answer

    async def _tell_contact(self, _peer: str, _payload: bytes) -> bytes:
        return _OVERDUE if self._is_overdue and not self._delivered.is_set() else b""
