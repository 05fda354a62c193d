"""Derive the number of seats of a replica from the lag of its event loop.

Raft's messages and timers wait for the end of an iteration of the loop, and each executing request can add a step to
that iteration. So the seats shrink while iterations are long, and grow while they are short and requests wait for
seats. A fixed number would be too large for a small machine or for expensive requests, and too small for slow webhooks.
"""

from __future__ import annotations

from typing import Final

from controlplane.api.flow.schemas import SEATS_MAX

__all__ = ["LAG_S_MAX", "SEATS_MIN", "Capacity"]

#: An iteration that takes longer is too long. A write needs about eight iterations on two replicas.
LAG_S_MAX: Final = 0.01
SEATS_MIN: Final = 8
_SEATS_AT_FIRST: Final = 64.0
#: The seats change at most once in this time, so that a change takes effect before the next one.
_PERIOD_S: Final = 0.025
_SHRINK, _GROW = 0.7, 1.15
#: The loop lags if two iterations within this time were too long. A single one has another cause, such as a snapshot.
_RECENT_S: Final = 1.0


class Capacity:
    """The number of seats, and the longest iteration since it was last adjusted.

    Attributes:
        is_lagging: whether several recent iterations were too long.
    """

    def __init__(self) -> None:
        self.seats = _SEATS_AT_FIRST
        self.is_lagging = False
        self._lag_s = 0.0
        self._adjusted_s = float("-inf")
        #: When the last two long iterations ended.
        self._earlier_long_s = self._last_long_s = float("-inf")

    def observe(self, now_s: float, lag_s: float, *, in_use: float, is_short: bool) -> bool:
        """Record the length of an iteration, and return whether the number of seats has changed.

        Args:
            in_use: the seats that executing requests have.
            is_short: whether a request waits for a seat.
        """
        self._lag_s = max(self._lag_s, lag_s)
        if lag_s > LAG_S_MAX:
            self._earlier_long_s, self._last_long_s = self._last_long_s, now_s
        self.is_lagging = now_s - self._earlier_long_s < _RECENT_S
        if now_s - self._adjusted_s < _PERIOD_S:
            return False
        before = self.seats
        # With few requests, the lag has another cause, such as a snapshot.
        if self._lag_s > LAG_S_MAX and in_use >= SEATS_MIN:
            self.seats = max(SEATS_MIN, min(self.seats, in_use) * _SHRINK)
        elif self._lag_s <= LAG_S_MAX and is_short:
            self.seats = min(SEATS_MAX, self.seats * _GROW)
        self._lag_s, self._adjusted_s = 0.0, now_s
        return self.seats != before
