"""The pause between a leader's entries follows its load."""

from __future__ import annotations

import time

import pytest

from controlplane.raft.spacing import Spacing, runnable_s


class Leader:
    def __init__(self) -> None:
        self.now_s = self.busy_s = 0.0
        self.spacing = Spacing(lambda: self.busy_s)

    def run(self, seconds: float, *, writes: int, busy: float) -> float:
        """Append an entry every 10 ms, and return the last pause."""
        pause_s = 0.0
        for _ in range(round(100 * seconds)):
            self.now_s += 0.01
            self.busy_s += 0.01 * busy
            pause_s = self.spacing.after_entry(writes, self.now_s)
        return pause_s


@pytest.mark.parametrize(("writes", "busy", "pause_s"), [(1, 1.0, 0.0), (3, 0.6, 0.0), (3, 0.9, 0.015)])
def test_only_a_busy_leader_with_concurrent_writers_pauses(writes: int, busy: float, pause_s: float) -> None:
    assert Leader().run(5, writes=writes, busy=busy) == pause_s


@pytest.mark.parametrize(("writes", "busy"), [(1, 1.0), (3, 0.6)])
def test_the_pause_ends_soon_after_the_load(writes: int, busy: float) -> None:
    leader = Leader()
    leader.run(5, writes=3, busy=1.0)
    assert leader.run(0.4, writes=writes, busy=busy) == 0


def test_the_runnable_time_includes_the_processor_time() -> None:
    assert 0 < time.thread_time() <= runnable_s()
