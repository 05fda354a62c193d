"""The pause between two attempts of a backup loop.

After failures, a loop waits longer and longer. An operator who has repaired the place and asks for a backup should
neither wait for that, nor be told the old failure.
"""

from __future__ import annotations

import asyncio

from controlplane.base.clock import Clock, run_until_first

__all__ = ["AttemptPause"]


class AttemptPause:
    """The loop calls :meth:`sleep` after each attempt. One other task may call :meth:`skip`."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._skipped = asyncio.Event()
        self._attempted = asyncio.Event()

    async def sleep(self, seconds: float) -> None:
        """Wait for this many seconds, or until the pause is skipped."""
        self._attempted.set()
        self._skipped.clear()
        await run_until_first(self._clock.sleep(seconds), self._skipped.wait())

    async def skip(self) -> None:
        """End the pause, and wait for the end of the next attempt. If an attempt is running, wait for that one."""
        self._attempted.clear()
        self._skipped.set()
        await self._attempted.wait()
