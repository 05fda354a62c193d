"""A token bucket."""

from __future__ import annotations


class TokenBucket:
    """A rate limiter that allows ``burst`` units at once and refills ``per_s`` units a second. It starts full. Callers
    pass the current monotonic time in seconds."""

    __slots__ = ("_at_s", "_burst", "_level", "_per_s")

    def __init__(self, burst: float, per_s: float) -> None:
        self._burst = burst
        self._per_s = per_s
        self._level = burst
        self._at_s = 0.0

    def take(self, now_s: float) -> bool:
        """Take one unit if there is one. Return whether there was."""
        self._fill(now_s)
        if self._level < 1.0:
            return False
        self._level -= 1.0
        return True

    def spend(self, amount: float, now_s: float) -> float:
        """Take an amount, even if the bucket contains less. Return the seconds until the bucket is no longer
        overdrawn.
        """
        self._fill(now_s)
        self._level -= amount
        return max(0.0, -self._level / self._per_s)

    def _fill(self, now_s: float) -> None:
        self._level = min(self._burst, self._level + (now_s - self._at_s) * self._per_s)
        self._at_s = now_s
