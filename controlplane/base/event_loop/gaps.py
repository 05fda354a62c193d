"""Leave a few iterations of the event loop to other work, between two slices of a backlog.

A write needs about twenty iterations on three replicas, most of them for a few microseconds. If a backlog took its
slice of each iteration, the write would wait for twenty slices. With gaps it waits for about four. An empty iteration
costs almost nothing, so the backlog is served as fast as before.
"""

from __future__ import annotations

from typing import Final

__all__ = ["GAP_ITERATIONS", "Gap"]

GAP_ITERATIONS: Final = 6
#: This is longer than the slices of all backlogs on half a core. Otherwise each backlog would end the others' gaps.
_LONGEST_S: Final = 0.04


class Gap:
    """The pause of one backlog. It ends after ``longest_s`` at the latest, so that a busy loop cannot starve it."""

    def __init__(self, longest_s: float = _LONGEST_S) -> None:
        self._longest_s = longest_s
        self._left = 0
        self._end_s = 0.0

    def begin(self, now_s: float) -> None:
        """Begin a gap, because a slice has ended and work remains."""
        self._left, self._end_s = GAP_ITERATIONS, now_s + self._longest_s

    def end(self) -> None:
        """End the gap early."""
        self._left = 0

    def lasts(self, now_s: float) -> bool:
        """Count an iteration, and return whether the backlog must still wait."""
        if self._left:
            self._left = self._left - 1 if now_s < self._end_s else 0
        return self._left > 0
