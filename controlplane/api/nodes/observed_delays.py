"""The delays that the leader observes, and the time that they add to every limit for the silence of a node.

One pause says nothing about the next answer, and one slow agent says nothing about the others. So a delay counts only
if it repeats: twice in one process, or for three agents.
"""

from __future__ import annotations

from collections.abc import Hashable
from typing import Final

from controlplane.base.timing.patience import Patience

__all__ = ["NEGLIGIBLE_S", "ObservedDelays"]

#: Shorter delays are ignored, and timers on a healthy machine may be late by half of this.
NEGLIGIBLE_S: Final = 0.125
#: The usual limits leave this much room for delays.
_ROOM_S: Final = 1.0
_LONGEST_S: Final = 600.0
#: Delays confirm each other if less than this time lies between them.
_RECENT_S: Final = 10.0
#: An agent that connects needs several turns of a replica's event loop, and each turn is late.
_TURNS: Final = 4
_PAUSES: Final = 2
_AGENTS: Final = 3


class ObservedDelays:
    """All times are seconds of the leader's monotonic clock."""

    def __init__(self) -> None:
        self._patience = Patience(longest_s=_LONGEST_S)
        #: The end and the length of the last delays, the oldest first.
        self._of_agents: dict[Hashable, tuple[float, float]] = {}
        self._of_processes: dict[str, dict[Hashable, tuple[float, float]]] = {}

    def patience_s(self, now_s: float) -> float:
        """Return the time to add to a limit. It is 0 while all parties are quick."""
        return self._patience.limit_s(_ROOM_S, now_s) - _ROOM_S

    def process_was_late(self, name: str, delay_s: float, now_s: float) -> None:
        """Record that periodic work of a replica has begun ``delay_s`` too late."""
        if delay_s > NEGLIGIBLE_S:
            move_s = _TURNS * (delay_s - NEGLIGIBLE_S / 2)
            self._note(self._of_processes.setdefault(name, {}), now_s, move_s, now_s, _PAUSES)

    def agent_was_late(self, node: str, delay_s: float, now_s: float) -> None:
        """Record that an agent was heard ``delay_s`` later than in a healthy cluster."""
        self._note(self._of_agents, node, delay_s, now_s, _AGENTS)

    def _note(
        self, last: dict[Hashable, tuple[float, float]], witness: Hashable, delay_s: float, now_s: float, needed: int
    ) -> None:
        last.pop(witness, None)
        last[witness] = now_s, delay_s
        if len(last) < needed:
            return
        shortest_s = min(length_s for _, length_s in last.values())
        oldest_end_s, _ = last.pop(next(iter(last)))
        if now_s - delay_s - oldest_end_s < _RECENT_S:
            self._patience.answered(shortest_s, now_s)
