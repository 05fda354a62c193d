"""Limit the share of a manager's time that the reconciles of one object use.

A reconcile examines all pods of its object. If one followed each change of a pod, the work would grow with the square
of the number of pods. So an object whose reconciles keep the manager busy rests between them, and each one handles more
changes. Waiting for answers does not count. A small or quiet object never rests, unless the manager itself is slow.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Coroutine
from typing import Any, Final, TypeVar

from controlplane.base.clock import Clock
from controlplane.base.event_loop.work_marks import in_steps

__all__ = ["Pacing"]

#: One key may use this share of the time, after a burst of work of this duration.
_SHARE: Final = 0.1
_BURST_S: Final = 0.25
_REST_S_MIN: Final = 0.001
_REST_S_MAX: Final = 10.0

T = TypeVar("T")


class Pacing:
    """The rests of one controller's keys."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        #: Key → the time at which its whole burst is available again. The key that has worked last comes last.
        self._refilled_s: OrderedDict[str, float] = OrderedDict()
        self._step_began_s = 0.0

    def rest_s(self, key: str) -> float:
        """Return the seconds until the key may be reconciled again."""
        if key not in self._refilled_s:
            return 0.0
        rest_s = self._refilled_s[key] - _BURST_S / _SHARE - self._clock.monotonic()
        return rest_s if rest_s >= _REST_S_MIN else 0.0

    def end_rest(self, key: str) -> None:
        """Let the key be reconciled at once."""
        self._refilled_s.pop(key, None)

    async def run(self, key: str, reconcile: Coroutine[Any, Any, T]) -> T:
        """Await ``reconcile``, and charge the key with the time of its steps."""
        return await in_steps(reconcile, self._begin_step, lambda: self._charge(key))

    def _begin_step(self) -> None:
        self._step_began_s = self._clock.monotonic()

    def _charge(self, key: str) -> None:
        now_s = self._clock.monotonic()
        busy_s = min(now_s - self._step_began_s, _BURST_S)  # one pause of the process causes no rest
        refilled_s = max(self._refilled_s.pop(key, now_s), now_s) + busy_s / _SHARE
        while self._refilled_s and next(iter(self._refilled_s.values())) <= now_s:
            self._refilled_s.popitem(last=False)
        self._refilled_s[key] = min(refilled_s, now_s + _BURST_S / _SHARE + _REST_S_MAX)
