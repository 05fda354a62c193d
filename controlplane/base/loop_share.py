"""Lets many short steps share an event loop with other tasks.

Checking an object that needs no change, or preparing one of a thousand writes, takes less than a millisecond. But a
thousand such steps in a row would delay heartbeats and requests. So only a few begin in one iteration of the loop:
controllers, the scheduler and a request with many bindings call :func:`share_loop` before each step.

The steps are counted, not timed. So the result is the same on a busy machine and in virtual time.
"""

from __future__ import annotations

import asyncio
from collections import deque
from typing import Final
from weakref import WeakKeyDictionary

__all__ = ["STEPS_A_PASS", "share_loop"]

#: Number of steps that may begin in one iteration of the loop. A write takes about half a millisecond until it
#: waits for the store.
STEPS_A_PASS: Final = 16


class _Share:
    """Lets at most :data:`STEPS_A_PASS` steps begin in one iteration of an event loop, in the order of their
    arrival."""

    def __init__(self) -> None:
        self._begun = 0  # in this iteration
        self._waiting: deque[asyncio.Future[None]] = deque()

    async def begin(self) -> None:
        if not self._begun:
            asyncio.get_running_loop().call_soon(self._renew)
        if self._begun < STEPS_A_PASS:
            self._begun += 1
            return
        turn: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._waiting.append(turn)
        await turn

    def _renew(self) -> None:
        """Begin the next iteration: continue the next tasks that wait."""
        self._begun = 0
        while self._waiting and self._begun < STEPS_A_PASS:
            turn = self._waiting.popleft()
            if not turn.done():  # otherwise its task was cancelled
                turn.set_result(None)
                self._begun += 1
        if self._begun:
            asyncio.get_running_loop().call_soon(self._renew)


_shares: Final = WeakKeyDictionary[asyncio.AbstractEventLoop, _Share]()


async def share_loop() -> None:
    """Return at once, or in a later iteration of the loop if enough steps have begun in this one."""
    loop = asyncio.get_running_loop()
    share = _shares.get(loop)
    if share is None:
        share = _shares[loop] = _Share()
    await share.begin()
