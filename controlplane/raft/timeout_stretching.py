"""Stretches Raft's timeouts while a voter is slow, by the rule of ``base.timing.patience``.

Each replica measures the delay of its own event loop, and writes it into its messages. A replica stretches its timeouts
by its own delays, and by those of the voters that it hears. Followers hear each other only in an election, so a slow
follower does not make a quick one wait for a dead leader. A dead or frozen replica reports nothing, so its silence
stretches no timeout.

A quota of processor time predicts delays before the first one happens. A follower heeds its quota only as far as the
leader has one too. So a throttled leader is replaced as fast as ever if its followers can do better.

No safety depends on these timeouts: reads are confirmed by a majority, and the writes of controllers are fenced.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable
from typing import Final, NamedTuple

from controlplane.base.clock import Clock, until_tick_s
from controlplane.base.timing.patience import Patience, Stopwatch

__all__ = ["Lateness", "Processor", "Timeouts"]

#: The shortest election timeout grows to at most this time.
_LONGEST_S: Final = 10.0
#: Under a quota, that timeout is at least as long as this many slow steps.
_SLOW_STEPS: Final = 4
#: The interval at which a replica measures its delay, and the number of measurements that it considers.
_TICK_S: Final = 0.25
_TICKS: Final = 8
#: A timer may end this much later without showing that the process is late.
_JITTER_S: Final = 0.06


class Timeouts:
    """The factor of all timeouts of one replica.

    Args:
        usual_s: the shortest election timeout in the settings.
        on_change: called with the new factor.
    """

    def __init__(self, usual_s: float, on_change: Callable[[float], None]) -> None:
        self.usual_s = usual_s
        self._on_change = on_change
        self._own = Patience(longest_s=_LONGEST_S)
        self._peers = Patience(longest_s=_LONGEST_S)
        self.factor = 1.0
        #: The delay that this replica writes into its messages. 0 while all timeouts are the usual ones.
        self.delay_ms = 0
        #: The time of a step under this replica's quota, and under that of the last leader that it has followed.
        self.slow_step_ms = 0
        self.leaders_slow_step_ms = math.inf

    def measured(self, delay_s: float, slow_step_s: float, now_s: float, *, leads: bool) -> None:
        """Record this replica's own delay, and the time of a step under its quota."""
        self.slow_step_ms = round(1000 * min(slow_step_s, _LONGEST_S / _SLOW_STEPS))
        if leads:
            self.leaders_slow_step_ms = math.inf
        self._own.answered(delay_s, now_s)
        self._update(now_s)
        self.delay_ms = round(1000 * min(delay_s, _LONGEST_S)) if self.factor > 1 else 0

    def reported(self, delay_ms: int, now_s: float) -> None:
        """Record a voter's delay. It is never passed on, so timeouts cannot keep each other long."""
        self._peers.answered(delay_ms / 1000, now_s)
        self._update(now_s)

    def leader_silence_s(self, now_s: float) -> float:
        """Return the silence of its leader after which this replica supports another candidate. Its own past delays do
        not count, because a quick candidate may need its vote."""
        return max(self._peers.limit_s(self.usual_s, now_s), self._predicted_s()) + self.delay_ms / 1000

    def round_trip_s(self, usual_s: float, now_s: float) -> float:
        """Return the limit that replaces ``usual_s`` for an exchange in which both replicas may be delayed."""
        return 2 * max(self._observed_s(usual_s / 2, now_s), _SLOW_STEPS * self.slow_step_ms / 1000)

    def _observed_s(self, usual_s: float, now_s: float) -> float:
        return max(self._own.limit_s(usual_s, now_s), self._peers.limit_s(usual_s, now_s))

    def _predicted_s(self) -> float:
        return _SLOW_STEPS * min(self.slow_step_ms, self.leaders_slow_step_ms) / 1000

    def _update(self, now_s: float) -> None:
        factor = max(self._observed_s(self.usual_s, now_s), self._predicted_s()) / self.usual_s
        if factor != self.factor:
            self.factor = factor
            self._on_change(factor)


class Processor(NamedTuple):
    """What the kernel knows about a replica's processor time.

    Attributes:
        runnable_s: returns the seconds for which the event loop has run or waited for a processor.
        slow_step_s: see ``base.host.capacity.slow_step_s``.
    """

    runnable_s: Callable[[], float]
    slow_step_s: Callable[[float], float]


class Lateness:
    """Measures how late this replica's event loop is. Keep :meth:`run` running, and call :meth:`check` before a step.

    Args:
        excuse: called with the seconds for which this replica could not read its peers' messages.
    """

    def __init__(self, timeouts: Timeouts, processor: Processor, clock: Clock, excuse: Callable[[float], None]) -> None:
        self._timeouts = timeouts
        self._processor = processor
        self._clock = clock
        self._excuse = excuse
        self._began_s = clock.monotonic()
        self._stopwatch = Stopwatch(self._began_s, step_s=_TICK_S + _JITTER_S)
        self._excused_s = 0.0

    def check(self) -> None:
        """Excuse the time that the stopwatch has left out since the last call."""
        now_s = self._clock.monotonic()
        late_s = now_s - self._began_s - self._stopwatch.read(now_s) - self._excused_s
        if late_s > _JITTER_S:
            self._excused_s += late_s
            self._excuse(late_s)

    async def run(self, is_starting: Callable[[], bool], leads: Callable[[], bool]) -> None:
        """Measure until cancelled. The delays of a start do not count, because they end with it."""
        clock = self._clock
        processor = self._processor
        usual_s = self._timeouts.usual_s
        lags_s = deque([0.0] * _TICKS, maxlen=_TICKS)
        while True:
            now_s = clock.monotonic()
            second_s, longest_s = sorted(lags_s)[-2:]
            lag_s = longest_s if longest_s >= usual_s else second_s  # one short lag is an accident
            self._timeouts.measured(lag_s, processor.slow_step_s(now_s), now_s, leads=leads())
            pause_s = until_tick_s(clock, _TICK_S)
            runnable_s = processor.runnable_s()
            was_starting = is_starting()
            await clock.sleep(pause_s)
            self.check()
            lag_s = clock.monotonic() - now_s - pause_s
            if lag_s >= usual_s:  # a frozen process neither runs nor waits for a processor
                lag_s = min(lag_s, processor.runnable_s() - runnable_s)
            lags_s.append(0.0 if was_starting else max(0.0, lag_s))  # a timer may end early
