"""Decide whether a patient write waits for other writes, with which it then shares a log entry and a sync.

Waiting must not limit the rate of a caller that sends its next write only after the last answer. Such a write arrives
right after a log entry was applied, on whichever replica. A caller with many of them in a row does not wait.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

__all__ = ["CallerScores"]

#: A write that arrives within this time after an applied entry may have waited for an answer.
_FOLLOWS_S: Final = 0.015
#: Each such write adds one to its caller's score, and any other write halves it. From this score on, no write waits.
_HURRIED: Final = 4
_SCORE_MAX: Final = 2 * _HURRIED
#: A caller is forgotten after one to two periods without a write. This limits the number of scores.
_PERIOD_S: Final = 1.0


class CallerScores:
    """The scores of the recent callers of one replica."""

    def __init__(self) -> None:
        self._scores: dict[str, int] = {}
        self._older_scores: dict[str, int] = {}
        self._period_end_s = float("-inf")

    def waits(self, names: Sequence[str], now_s: float, applied_s: float) -> bool:
        """Record a patient write, and return whether it should wait. It does not if there was no other one recently.

        Args:
            names: the names under which the caller is scored. One high score is enough to prevent the wait.
            applied_s: when this replica last applied a log entry.
        """
        if now_s >= self._period_end_s:
            self._older_scores = self._scores if now_s < self._period_end_s + _PERIOD_S else {}
            self._scores, self._period_end_s = {}, now_s + _PERIOD_S
        waits = bool(self._scores or self._older_scores)
        for name in names:
            score = self._scores.get(name, self._older_scores.get(name))
            if score is None:
                score = _HURRIED - 1
            else:
                score = min(score + 1, _SCORE_MAX) if now_s - applied_s < _FOLLOWS_S else score // 2
            self._scores[name] = score
            waits = waits and score < _HURRIED
        return waits
