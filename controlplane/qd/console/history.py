"""Measures how well the cluster has served recently, from a series of small writes and from the revisions of the store.

This module does no I/O. The caller reports each event with its time, and reads the data for the curves. A *pause* is
the time between two acknowledged writes. It includes the interval between the writes, so it is never 0.
"""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass
from typing import Final

__all__ = ["WINDOW_S", "ConsoleHistory"]

#: Length of the curves in seconds.
WINDOW_S: Final = 120
#: The cluster counts as not serving after this time without an acknowledged write. An election takes less time.
_SERVES_WITHIN_S: Final = 1.0
_MARKS_MAX: Final = 20
#: No cluster makes this many writes in a second. A restore raises the revision by more, or lowers it.
_RESTORE_REVISIONS_MIN: Final = 1_000_000
#: The clocks are checked more often than this. A longer gap means that the console itself was suspended, or the machine
#: slept. Measurements over such a gap say nothing about the cluster.
_OWN_PAUSE_S: Final = 1.0


@dataclass(frozen=True, slots=True)
class _Write:
    at_s: float
    took_s: float
    pause_s: float


class ConsoleHistory:
    """The measurements of one console. All times are in seconds of one monotonic clock."""

    def __init__(self) -> None:
        self._writes: deque[_Write] = deque()
        self._revisions: deque[tuple[float, int]] = deque()
        self._marks: deque[tuple[float, str]] = deque(maxlen=_MARKS_MAX)
        self._begun_s: float | None = None
        self._last_s: float | None = None
        self._longest: _Write | None = None
        #: The monotonic and the wall clock at the last check.
        self._clocks: tuple[float, float] | None = None

    def look(self, now_s: float, wall_s: float) -> bool:
        """Check the clocks. Call this several times a second. If the console itself was suspended, the measurement
        starts again.

        Args:
            wall_s: the wall clock, which continues while the machine sleeps.

        Returns:
            False if the console was suspended.
        """
        before, self._clocks = self._clocks, (now_s, wall_s)
        if before is None or max(now_s - before[0], wall_s - before[1]) < _OWN_PAUSE_S:
            return True
        if self._begun_s is not None:
            self.begin(now_s)
        self.mark(now_s, f"this console was suspended for {max(now_s - before[0], wall_s - before[1]):.0f} s")
        return False

    def begin(self, now_s: float) -> None:
        """Start measuring. The time before this call does not count as a pause."""
        self._begun_s, self._last_s = now_s, None

    def end(self) -> None:
        """Stop measuring, because no more writes are made or because the cluster refuses them."""
        self._begun_s = self._last_s = None
        self._clocks = None

    def acknowledged(self, now_s: float, took_s: float) -> None:
        """Record an acknowledged write that took ``took_s``. The first write only starts the first pause, because it
        also had to open a connection."""
        if self._last_s is not None:
            write = _Write(now_s, took_s, now_s - self._last_s)
            if self._longest is None or write.pause_s > self._longest.pause_s:
                self._longest = write
            self._writes.append(write)
            while self._writes[0].at_s < now_s - WINDOW_S - 1:
                self._writes.popleft()
        self._last_s = now_s

    def reached(self, now_s: float, revision: int) -> None:
        """Record the revision of the store. It increases with the writes of all clients."""
        self._revisions.append((now_s, revision))
        while self._revisions[0][0] < now_s - WINDOW_S - 2:
            self._revisions.popleft()

    def mark(self, now_s: float, what: str) -> None:
        """Add a mark that may explain the curves."""
        self._marks.append((now_s, what))

    def waiting_s(self, now_s: float, *, is_down: bool = False) -> float | None:
        """The time since the last acknowledged write if it is longer than in a healthy cluster, or if the cluster is
        known to be down. None if the cluster serves or nothing is known."""
        since_s = self._begun_s if self._last_s is None else self._last_s
        if since_s is None:
            return None
        return now_s - since_s if is_down or now_s - since_s >= _SERVES_WITHIN_S else None

    def serves(self, now_s: float) -> bool | None:
        """Whether a write was acknowledged recently, or None if this is not known yet."""
        if self.waiting_s(now_s) is not None:
            return False
        return None if self._last_s is None else True

    def longest(self, now_s: float) -> tuple[float, float | None] | None:
        """The longest pause and the time when it ended, or None as the time if it continues. Returns None if there were
        fewer than two writes."""
        lasting_s = 0.0 if self._last_s is None else now_s - self._last_s
        if self.waiting_s(now_s) is not None and lasting_s > (self._longest.pause_s if self._longest else 0.0):
            return lasting_s, None
        return (self._longest.pause_s, self._longest.at_s) if self._longest else None

    def marks(self, now_s: float) -> list[tuple[float, str]]:
        """The marks within the window, the oldest first."""
        return [(at_s, what) for at_s, what in self._marks if at_s > now_s - WINDOW_S]

    def curves(self, now_s: float) -> dict[str, list[float | None]]:
        """The values for each whole second of the window, the oldest first: the writes of all clients, the slowest of
        our writes, and the longest pause, which grows until it ends. None means that nothing is known about that
        second."""
        first = int(now_s) - WINDOW_S
        slowest: list[float | None] = [None] * WINDOW_S
        pauses: list[float | None] = [None] * WINDOW_S
        for write in self._writes:
            second = int(write.at_s) - first
            if 0 <= second < WINDOW_S:
                slowest[second] = max(slowest[second] or 0.0, round(write.took_s * 1000, 1))
                pauses[second] = max(pauses[second] or 0.0, round(write.pause_s, 3))
            _grow(pauses, first, write.at_s - write.pause_s, second)
        if self._last_s is not None:
            _grow(pauses, first, self._last_s, WINDOW_S)
        return {"writes": self._rates(first), "slowest_ms": slowest, "pause_s": pauses}

    def _rates(self, first: int) -> list[float | None]:
        """The writes per second. Each value compares the last revisions that were recorded in two successive
        seconds."""
        last = {int(at_s): (at_s, revision) for at_s, revision in self._revisions}
        found: list[float | None] = []
        for second in range(first, first + WINDOW_S):
            if second in last and second - 1 in last:
                (before_s, before), (at_s, revision) = last[second - 1], last[second]
                is_restore = not 0 <= revision - before < _RESTORE_REVISIONS_MIN
                found.append(None if is_restore else round((revision - before) / (at_s - before_s), 1))
            else:
                found.append(None)
        return found


def _grow(pauses: list[float | None], first: int, begun_s: float, until: int) -> None:
    """Record the length that a pause had reached at the end of each second before ``until``."""
    for second in range(max(0, int(begun_s) - first), min(until, len(pauses))):
        pauses[second] = max(pauses[second] or 0.0, round(first + second + 1 - begun_s, 3))
