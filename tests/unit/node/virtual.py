"""A clock that a test advances. Every sleeper wakes at its own time, in order, without real waiting."""

from __future__ import annotations

import asyncio

from controlplane.base.clock import ManualClock

__all__ = ["VirtualClock"]

#: Event loop iterations for the tasks that woke, before time advances.
_TURNS = 30


class VirtualClock(ManualClock):
    """A ManualClock with ``run_for``."""

    async def run_for(self, seconds: float) -> None:
        """Advance the clock by this time, and stop at every sleeper."""
        end_s = self._now + seconds
        await self.settle()
        while True:
            due_s = min((at for at, future in self._sleepers if not future.done()), default=end_s + 1)
            if due_s > end_s:
                break
            self.advance(max(0.0, due_s - self._now))
            await self.settle()
        self.advance(max(0.0, end_s - self._now))
        await self.settle()

    def jump(self, seconds: float) -> None:
        """Change only the wall clock."""
        self._wall_ms += round(seconds * 1000)

    async def settle(self) -> None:
        """Run all tasks until each of them waits."""
        for _ in range(_TURNS):
            await asyncio.sleep(0)
