"""Hand leadership over if the leader's disk or processor is much slower than that of a follower.

Every write waits for the leader, so one slow machine would slow the whole cluster down for as long as it leads.

The work that clients cause is no slowness: a replica's processor counts as slow only while the replica is late without
running. So a flood of requests cannot move the leader, unless it exhausts the leader's quota of processor time.

A follower has less work than its leader, so it is late less often even if its machine is just as busy. Therefore it
must also wait much less for each second that it runs. Under a quota, that is not enough: a follower that stays within
its quota hardly waits, but would be as slow as the leader if it led. So it also needs twice the leader's quota.
"""

from __future__ import annotations

import asyncio
import logging
import operator
import struct
import time
from collections.abc import Callable, Mapping
from typing import Final, NamedTuple

from prometheus_client import Counter

from controlplane.base.clock import Clock
from controlplane.base.errors import StatusError
from controlplane.base.host.capacity import slow_step_s
from controlplane.base.processes.process import LOOP_STARVED_SECONDS
from controlplane.raft.metrics import log_syncs
from controlplane.raft.spacing import runnable_s
from controlplane.raft.types import RaftHandle

__all__ = ["SlowLeader", "WaitTotals"]

log = logging.getLogger("quarterdeck.raft")

_CHANNEL: Final = "waits"
_WIRE: Final = struct.Struct("<ddddddd")
#: Release 0.9.0 sends only the first six numbers.
_WIRE_BYTES_MIN: Final = 48
_PERIOD_S: Final = 1.0
#: The leader compares itself with its followers over this many periods, and must be slow in each of them.
_PERIODS: Final = 3
#: A replica is slow if an average sync takes longer, or if it waits for a processor for a larger share of the time.
_SYNC_S_MAX: Final = 0.1
_STARVED_SHARE_MAX: Final = 0.3
#: A successor must be this many times faster.
_TIMES_FASTER: Final = 5.0
_CALL_MS, _TRANSFER_MS = 1_000, 3_000
#: The time between two transfers of a replica. Each stops writes for a moment, and leading may make any replica slow.
_PAUSE_S: Final = 60.0

_HANDOVERS: Final = Counter(
    "quarterdeck_slow_leader_handovers_total", "Attempts to hand over leadership because this replica was slow."
)


class WaitTotals(NamedTuple):
    """A replica's monotonic time, and what it has waited for since its start."""

    now_s: float
    syncs: float
    sync_s: float
    starved_s: float
    #: The time in which its event loop has run, and that in which it has run or waited in the kernel's run queue.
    running_s: float = 0.0
    runnable_s: float = 0.0
    #: The present result of ``slow_step_s``. It is the only number that may fall.
    step_s: float = 0.0


class _Slowness(NamedTuple):
    """A replica's waits in a period, as multiples of their limits. ``disk`` is None if the log was not synced.
    ``running`` and ``queued`` are the shares of the period on a processor and in the run queue."""

    disk: float | None
    processor: float
    running: float
    queued: float
    step_s: float

    @classmethod
    def between(cls, first: WaitTotals, last: WaitTotals) -> _Slowness:
        period = WaitTotals(*map(operator.sub, last, first, strict=False))
        return cls(
            disk=period.sync_s / period.syncs / _SYNC_S_MAX if period.syncs > 0 else None,
            processor=period.starved_s / period.now_s / _STARVED_SHARE_MAX,
            running=period.running_s / period.now_s,
            queued=(period.runnable_s - period.running_s) / period.now_s,
            step_s=last.step_s,
        )

    @property
    def worst(self) -> float:
        return max(self.disk or 0.0, self.processor)

    def is_much_faster_than(self, leader: _Slowness) -> bool:
        if self.disk is None and leader.disk is not None:  # it receives no entries
            return False
        leader_waits = max(leader.queued, leader.processor * _STARVED_SHARE_MAX)
        has_freer_processor = _TIMES_FASTER * self.queued * leader.running <= leader_waits * self.running
        has_freer_processor &= 2 * self.step_s <= leader.step_s
        is_throttled = leader.processor > 1 or _SYNC_S_MAX * (leader.disk or 0.0) < leader.step_s
        if not has_freer_processor and is_throttled:
            return False  # a starved replica also notices the end of its syncs late
        return _TIMES_FASTER * self.worst <= leader.worst


class SlowLeader:
    """Tells the leader how fast this replica is. Keep :meth:`run` running while this replica leads."""

    def __init__(self, raft: RaftHandle, clock: Clock, totals: Callable[[], WaitTotals] | None = None) -> None:
        self._raft = raft
        self._clock = clock
        self._totals = totals or self._measured
        self._paused_until_s = float("-inf")
        #: Receives the reason for each handover, as a sentence.
        self.on_handover: Callable[[str], None] = lambda _: None
        raft.serve(_CHANNEL, self._answer)

    async def run(self) -> None:
        """Watch this replica's waits, until cancelled. Followers are asked only while the waits are too long."""
        while True:
            is_due = await self._stays_slow(1) and self._clock.monotonic() >= self._paused_until_s
            if is_due and (successor := await self._faster_follower()) is not None:
                await self._hand_over(successor)

    async def _stays_slow(self, periods: int) -> bool:
        for _ in range(periods):
            before = self._totals()
            await self._clock.sleep(_PERIOD_S)
            if _Slowness.between(before, self._totals()).worst <= 1:
                return False
        return True

    async def _faster_follower(self) -> int | None:
        """Compare all voters over the same time. Return the id of the fastest one, if it is much faster."""
        own_first, first = self._totals(), await self._ask_voters()
        if not first or not await self._stays_slow(_PERIODS):
            return None
        own = _Slowness.between(own_first, self._totals())
        successors: dict[int, float] = {}
        for voter, last in (await self._ask_voters()).items():
            # A voter whose totals have fallen has restarted.
            if (
                voter in first
                and last.now_s > first[voter].now_s
                and all(map(operator.ge, last[:-1], first[voter], strict=False))
            ):
                other = _Slowness.between(first[voter], last)
                if other.is_much_faster_than(own):
                    successors[voter] = other.worst
        if successors:
            sync_ms, share = 1000 * _SYNC_S_MAX * (own.disk or 0.0), _STARVED_SHARE_MAX * own.processor
            log.warning("event=slow_leader sync_ms=%.0f starved_share=%.2f", sync_ms, share)
            why = f"a sync took {sync_ms:.0f} ms, and it waited for a processor {share:.0%} of the time"
            self.on_handover(f"the leader was too slow: {why}")
        return min(successors, key=successors.__getitem__, default=None)

    async def _hand_over(self, successor: int) -> None:
        # A successful transfer cancels this task.
        _HANDOVERS.inc()
        self._paused_until_s = self._clock.monotonic() + _PAUSE_S
        try:
            await self._raft.transfer_leadership(successor, timeout_ms=_TRANSFER_MS)
        except StatusError as error:
            log.warning("event=slow_leader_stays reason=%r", error.message)

    async def _ask_voters(self) -> Mapping[int, WaitTotals]:
        status = self._raft.status()
        voters = [one for one in status.members if one.id != status.member_id and one.name and not one.learner]
        answers = await asyncio.gather(*(self._ask(one.name) for one in voters))
        return {one.id: totals for one, totals in zip(voters, answers, strict=True) if totals is not None}

    async def _ask(self, name: str) -> WaitTotals | None:
        try:
            answer = await self._raft.call(name, _CHANNEL, b"", timeout_ms=_CALL_MS)
        except StatusError:  # the member is down or slow
            return None
        return WaitTotals(*_WIRE.unpack_from(answer + bytes(_WIRE.size))) if len(answer) >= _WIRE_BYTES_MIN else None

    async def _answer(self, _peer: str, _payload: bytes) -> bytes:
        return _WIRE.pack(*self._totals())

    def _measured(self) -> WaitTotals:
        syncs, sync_s = log_syncs()
        starved = next(iter(LOOP_STARVED_SECONDS.collect())).samples[0]
        now_s = self._clock.monotonic()
        return WaitTotals(now_s, syncs, sync_s, starved.value, time.thread_time(), runnable_s(), slow_step_s(now_s))
