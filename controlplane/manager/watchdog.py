"""Notices that a manager does no work although its event loop runs. The replica notices a loop that does not run.

Before each report, the manager lists its unfinished steps, each with a measure of its progress. A step has stalled if
that measure stays the same for :data:`STALL_S`. Waiting for an answer of the replica counts as progress, because
another manager would wait for the same webhook or store.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from typing import Final

from controlplane.base.clock import Clock
from controlplane.base.errors import QuarterdeckError
from controlplane.base.host.capacity import slow_step_s
from controlplane.base.timing.patience import Patience

__all__ = ["STALL_S", "PendingStep", "StalledError", "Watchdog"]

#: Longer than every pause between two attempts of a request.
STALL_S: Final = 5.0
#: Under a quota, the limit grows so that this many slow steps of the manager and its replica fit well into it.
_SLOW_STEPS: Final = 10
_STALL_S_MAX: Final = 60.0
#: Checks are half a second apart. After a longer interval than this, the process was busy, suspended or short of
#: processor time. Such an interval counts only as ``_LATE_COUNTS_S``.
_LATE_S: Final = 0.8
_LATE_COUNTS_S: Final = 0.1


class StalledError(QuarterdeckError):
    """The manager does no work. Its tasks may ignore cancellations, so the process must not wait for them."""


@dataclass(frozen=True, slots=True)
class PendingStep:
    """Something that a manager has to finish.

    Attributes:
        failure: describes the stall of this step to an operator.
        progress: changes whenever the step advances.
        works_on: the object that the step works on, as CONTROLLER|KEY. Empty if there is none.
    """

    failure: str
    progress: object = None
    works_on: str = ""


class Watchdog:
    """Measures how long each step has made no progress."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._checked_s = clock.monotonic()
        self._unchanged_s: dict[PendingStep, float] = {}
        self._patience = Patience(longest_s=_STALL_S_MAX)

    def stalled(self, unfinished: Iterable[PendingStep]) -> PendingStep | None:
        """Note the steps that are unfinished now, and return one that has stalled."""
        now_s, before = self._clock.monotonic(), self._unchanged_s
        passed_s, self._checked_s = now_s - self._checked_s, now_s
        if passed_s > _LATE_S:
            passed_s = _LATE_COUNTS_S
        self._unchanged_s = {step: before[step] + passed_s if step in before else 0.0 for step in unfinished}
        self._patience.answered(_SLOW_STEPS * slow_step_s(now_s), now_s)
        limit_s = self._patience.limit_s(STALL_S, now_s)
        return next((step for step, seconds in self._unchanged_s.items() if seconds >= limit_s), None)
