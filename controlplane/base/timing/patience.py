"""How long to wait for another party. Slowness is no failure.

A short time limit finds a dead party quickly. But if the party is only slow, giving up discards its nearly finished
work, and the retry makes it slower still. Such an overload outlives its cause. So every limit that discards work or
accuses another party follows two rules:

1. The limit grows with the delays that were recently observed, and shrinks again (:class:`Patience`).
2. Time in which the waiting party was late itself does not count (:class:`Stopwatch`).

Neither rule changes a limit while all parties are quick, so a healthy cluster fails over as fast as with fixed limits.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable
from typing import Final

from controlplane.base.clock import Clock, wait_event

__all__ = ["Patience", "Stopwatch", "within"]

#: A limit is this many times the longest recent delay.
_MARGIN: Final = 4.0
#: A remembered delay halves in this time.
_HALF_LIFE_S: Final = 10.0
#: :func:`within` waits in this many steps, so that a pause of its own process uses up only one of them.
_STEPS: Final = 4


class Patience:
    """Stretches time limits by the recent delays of one kind of answer, but not beyond ``longest_s``. Rare answers
    need a longer ``half_life_s``."""

    def __init__(self, *, longest_s: float, half_life_s: float = _HALF_LIFE_S) -> None:
        self._longest_s = longest_s
        self._half_life_s = half_life_s
        self._stretched_s = 0.0
        self._stretched_at_s = 0.0

    def limit_s(self, usual_s: float, now_s: float) -> float:
        """Return the limit that replaces ``usual_s`` now. It is never shorter."""
        return max(usual_s, self._decayed_s(now_s))

    def answered(self, delay_s: float, now_s: float) -> None:
        """Record that an answer has taken ``delay_s``."""
        self._stretch_to(_MARGIN * delay_s, now_s)

    def missed(self, limit_s: float, now_s: float) -> None:
        """Record that a party that is probably alive has missed ``limit_s``. The next attempt gets twice as long."""
        self._stretch_to(2 * limit_s, now_s)

    def _stretch_to(self, limit_s: float, now_s: float) -> None:
        if limit_s > self._decayed_s(now_s):
            self._stretched_s = min(limit_s, self._longest_s)
            self._stretched_at_s = now_s

    def _decayed_s(self, now_s: float) -> float:
        age_s = max(0.0, now_s - self._stretched_at_s)
        return self._stretched_s * float(0.5 ** (age_s / self._half_life_s))


class Stopwatch:
    """Counts the time for which its owner was able to receive answers.

    The owner reads the stopwatch at least every ``step_s``. A longer gap shows that the owner was paused or overloaded,
    and counts only as ``step_s``. So the stopwatch of a late owner runs slowly, but it never stops.
    """

    def __init__(self, now_s: float, *, step_s: float) -> None:
        self.step_s = step_s
        self._read_at_s = now_s
        self._counted_s = 0.0

    def read(self, now_s: float) -> float:
        """Return the seconds counted since the start."""
        self._counted_s += min(now_s - self._read_at_s, self.step_s)
        self._read_at_s = now_s
        return self._counted_s


async def within[T](clock: Clock, limit_s: float, awaitable: Awaitable[T]) -> T:
    """Return the result of ``awaitable``. Time in which this process is late does not count towards ``limit_s``.

    Raises:
        TimeoutError: the limit has passed, and ``awaitable`` was cancelled.
    """
    done = asyncio.Event()
    work = asyncio.ensure_future(awaitable)
    work.add_done_callback(lambda _: done.set())
    try:
        for _ in range(_STEPS):
            if await wait_event(done, clock, limit_s / _STEPS):
                break
        if not work.done():
            raise TimeoutError
        return work.result()
    finally:
        if not work.cancel() and not work.cancelled():
            work.exception()  # otherwise asyncio would log it if this wait was cancelled
