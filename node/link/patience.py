"""How long an agent waits for replicas.

Short limits find a dead replica quickly. But if all replicas are overloaded, an agent that leaves one makes things
worse: a new session costs a handshake, a registration and all statuses. So the limits grow with the delay of recent
answers, as TCP's retransmission timeout does, and shrink again when answers are quick.
"""

from __future__ import annotations

from typing import Final

__all__ = ["FACTOR_MAX", "Patience"]

FACTOR_MAX: Final = 4.0
#: The factor for each second of the slowest recent answer. Answers within a third of a second change nothing.
_FACTOR_PER_S: Final = 3.0
_HALF_LIFE_S: Final = 10.0


class Patience:
    """The factor by which the time limits of a session are multiplied, between 1 and :data:`FACTOR_MAX`."""

    def __init__(self) -> None:
        self.factor = 1.0
        self._changed_s = 0.0
        self._silent: set[str] = set()

    def answered(self, delay_s: float, now_s: float) -> None:
        """Record that a replica has answered a heartbeat after ``delay_s``."""
        decayed = self.factor * 0.5 ** ((now_s - self._changed_s) / _HALF_LIFE_S)
        self._set(max(decayed, _FACTOR_PER_S * delay_s), now_s)
        self._silent.clear()

    def timed_out(self, endpoint: str, endpoints: int, now_s: float) -> None:
        """Record that a replica has not answered in time. If most have not, they are probably slow, not dead."""
        self._silent.add(endpoint)
        if 2 * len(self._silent) > endpoints:
            self._silent.clear()
            self._set(2 * self.factor, now_s)

    def _set(self, factor: float, now_s: float) -> None:
        self.factor, self._changed_s = min(FACTOR_MAX, max(1.0, factor)), now_s
