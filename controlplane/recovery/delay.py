"""The delay between two attempts of a backup loop.

After a failure, a loop waits for up to half a minute. An operator who has repaired the place and asks for a backup
should neither wait that long, nor be told the old failure.
"""

from __future__ import annotations

import asyncio
from typing import Final

from controlplane.base.clock import Clock, wait_event

__all__ = ["AttemptDelay"]

#: This is enough for an attempt that times out and for the next one. An attempt that saves a snapshot may take longer.
_RESULT_S: Final = 120.0


class AttemptDelay:
    """The loop calls :meth:`sleep` after each attempt. One other task may call :meth:`skip`."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._requested = asyncio.Event()
        self._served = asyncio.Event()
        #: Whether the running attempt began after the last call of ``skip``.
        self._is_serving = False

    async def sleep(self, seconds: float) -> None:
        """Wait for this many seconds, unless the delay is skipped."""
        if self._is_serving:
            self._served.set()
        self._is_serving = await wait_event(self._requested, self._clock, seconds)
        self._requested.clear()

    async def skip(self) -> None:
        """Skip the next delay, and wait until an attempt that begins after this call has ended, or for two minutes."""
        self._is_serving = False
        self._served.clear()
        self._requested.set()
        await wait_event(self._served, self._clock, _RESULT_S)
