"""Ages of stored times that a jump of the wall clock cannot increase.

A running process can prove that time has passed, because its monotonic clock has moved as far as the wall clock. Any
other period is a *gap*: the wall clock has jumped over it, or no process has run. Ages leave the gaps out, so a limit
may end late, but not early.
"""

from __future__ import annotations

import json
from dataclasses import dataclass
from typing import Final, Self

from controlplane.base.clock import Clock

__all__ = ["ClockWatch", "Gaps", "WitnessedTime", "is_future", "known_ms"]

#: The first and the last wall time of each gap, the oldest gap first.
Gaps = tuple[tuple[int, int], ...]

#: The clocks of two machines may differ by this much.
_SKEW_MS: Final = 5_000
#: A running process stores its time at this interval. Its successor allows twice as much before it sees a gap.
_STORE_EVERY_MS: Final = 300_000
#: A clock that has run for this time since a gap is taken to be right.
_SETTLE_MS: Final = 6 * 3_600_000
_GAPS_MAX: Final = 200


def is_future(time_ms: int, now_ms: int) -> bool:
    """Whether a stored time proves that a clock is wrong, or was."""
    return time_ms > now_ms + _SKEW_MS


def known_ms(time_ms: int, now_ms: int) -> int:
    """Return a stored time, or 0 for an unknown time if it lies in the future."""
    return 0 if is_future(time_ms, now_ms) else time_ms


@dataclass(frozen=True, slots=True)
class WitnessedTime:
    """A wall time, and the gaps before it."""

    now_ms: int
    gaps: Gaps = ()

    def age_ms(self, time_ms: int) -> int:
        """Return a lower bound for the age of a stored time."""
        skipped_ms = sum(last_ms - max(first_ms, time_ms) for first_ms, last_ms in self.gaps if last_ms > time_ms)
        return max(0, self.now_ms - time_ms - skipped_ms)

    @property
    def settled_ms(self) -> int:
        """The present time, or the time before the recent gaps, whose jumps may still be corrected."""
        recent = (first_ms for first_ms, last_ms in self.gaps if self.age_ms(last_ms) < _SETTLE_MS)
        return next(recent, self.now_ms)

    def advanced(self, now_ms: int, elapsed_ms: int) -> Self:
        """Return the state at a new wall time. At most ``elapsed_ms`` have really passed."""
        gaps = [(first_ms, min(last_ms, now_ms)) for first_ms, last_ms in self.gaps if first_ms < now_ms]
        if is_future(now_ms, self.now_ms + elapsed_ms):
            gaps.append((self.now_ms + elapsed_ms, now_ms))
        if len(gaps) > _GAPS_MAX:
            gaps[:2] = [(gaps[0][0], gaps[1][1])]
        return type(self)(now_ms, tuple(gaps))

    def encode(self) -> str:
        return json.dumps({"nowMs": self.now_ms, "gaps": self.gaps})

    @classmethod
    def decode(cls, text: str) -> Self | None:
        """Return None if the text is empty or invalid."""
        try:
            values = json.loads(text)
            return cls(int(values["nowMs"]), tuple((int(first), int(last)) for first, last in values["gaps"]))
        except ValueError, TypeError, KeyError, OverflowError, RecursionError:
            return None


class ClockWatch:
    """Finds the gaps of a clock. Without :meth:`resume`, it trusts the time before its creation."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._time = WitnessedTime(clock.wall_ms())
        self._read_s = clock.monotonic()

    def resume(self, stored: WitnessedTime) -> None:
        """Continue from the state that an earlier process has stored."""
        self._time = stored.advanced(self._clock.wall_ms(), 2 * _STORE_EVERY_MS)
        self._read_s = self._clock.monotonic()

    def read(self) -> WitnessedTime:
        now_s = self._clock.monotonic()
        self._time = self._time.advanced(self._clock.wall_ms(), round(1000 * (now_s - self._read_s)))
        self._read_s = now_s
        return self._time

    def is_outdated(self, stored: WitnessedTime | None) -> bool:
        """Whether the state must be stored again for the next process."""
        time = self.read()
        return stored is None or stored.gaps != time.gaps or abs(time.now_ms - stored.now_ms) >= _STORE_EVERY_MS
