"""Keep a leader's log entries a few milliseconds apart while the processor, not the disk, limits concurrent writers.

An entry costs the replicas about the same however few writes it holds. A fast disk collects only two or three writes in
a sync, so a busy cluster would spend much of its time on small entries. The pause grows only while the leader stays
busy, and shrinks as soon as it has time to spare. A single writer never waits.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import Final

__all__ = ["Spacing", "runnable_s"]

#: The pause is adjusted once in this time.
_PERIOD_S: Final = 0.05
#: It grows by the step while the leader is busy for this share of the time. Otherwise it is halved.
_BUSY_SHARE: Final = 0.75
_STEP_S: Final = 0.001
_PAUSE_S_MAX: Final = 0.015
#: With fewer writes for each entry, the writes come one after another.
_CONCURRENT_WRITES: Final = 1.25


def runnable_s() -> float:
    """Return the seconds for which this thread has used a processor or, if the kernel reports it, waited for one."""
    try:
        with open("/proc/thread-self/schedstat", "rb", buffering=0) as file:
            return time.thread_time() + int(file.read(128).split()[1]) / 1e9
    except OSError:
        return time.thread_time()


class Spacing:
    """The pause between two entries. ``busy_s`` is a clock that runs while the leader has work."""

    def __init__(self, busy_s: Callable[[], float]) -> None:
        self._busy_s = busy_s
        self._pause_s = 0.0
        self._entries = self._writes = 0
        #: When the period began, and the busy time then. That is None unless the period before had concurrent writes.
        self._began_s = 0.0
        self._began_busy_s: float | None = None

    def after_entry(self, writes: int, now_s: float) -> float:
        """Record an entry with this number of writes, and return the pause before the next one in seconds."""
        self._entries += 1
        self._writes += writes
        if (period_s := now_s - self._began_s) >= _PERIOD_S:
            before_s = self._began_busy_s
            busy_s = self._busy_s() if self._writes >= _CONCURRENT_WRITES * self._entries else None
            if busy_s is not None and before_s is not None and busy_s - before_s >= _BUSY_SHARE * period_s:
                self._pause_s = min(self._pause_s + _STEP_S, _PAUSE_S_MAX)
            else:
                self._pause_s = self._pause_s / 2 if self._pause_s > _STEP_S else 0.0
            self._began_s, self._began_busy_s, self._entries, self._writes = now_s, busy_s, 0, 0
        return self._pause_s
