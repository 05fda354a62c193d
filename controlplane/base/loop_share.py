"""Lets many short steps share an event loop with other tasks.

Checking an object that needs no change, or preparing one of a thousand writes, takes less than a millisecond. But a
thousand such steps in a row would delay heartbeats and requests. So only a few begin in one iteration of the loop:

- Controllers, the scheduler and a request with many bindings call :func:`share_loop` before each step.
- A replica calls :func:`admit_write` before each write over HTTP, write of its manager and pod status of an agent, so
  that floods of writes do not delay reads. A linearizable read needs several iterations.

The steps are counted, not timed. So the result is the same on a busy machine and in virtual time.
"""

from __future__ import annotations

import asyncio
from collections import OrderedDict, deque
from collections.abc import Hashable
from typing import Final
from weakref import WeakKeyDictionary

__all__ = ["STEPS_A_PASS", "WRITES_A_PASS", "admit_write", "share_loop"]

#: Number of steps that may begin in one iteration of the loop. A write takes about half a millisecond until it
#: waits for the store.
STEPS_A_PASS: Final = 16
#: Number of writes that a replica begins in one iteration. With its answer and its watch events, each takes one to
#: three milliseconds. Four would give a tenth more writes on busy processors, but make reads twice as slow.
WRITES_A_PASS: Final = 1


class _Share:
    """Lets at most ``steps`` steps begin in one iteration of an event loop. The lanes take turns, and the steps of one
    lane begin in the order of their arrival."""

    def __init__(self, steps: int) -> None:
        self._steps = steps
        self._begun = 0  # in this iteration
        self._lanes: OrderedDict[Hashable, deque[asyncio.Future[None]]] = OrderedDict()

    async def begin(self, lane: Hashable = None) -> None:
        if not self._begun:
            asyncio.get_running_loop().call_soon(self._renew)
        if self._begun < self._steps:
            self._begun += 1
            return
        turn: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._lanes.setdefault(lane, deque()).append(turn)
        await turn

    def _renew(self) -> None:
        """Begin the next iteration: continue the next tasks that wait."""
        self._begun = 0
        while self._lanes and self._begun < self._steps:
            lane, waiting = self._lanes.popitem(last=False)
            turn = waiting.popleft()
            if waiting:
                self._lanes[lane] = waiting
            if not turn.done():  # otherwise its task was cancelled
                turn.set_result(None)
                self._begun += 1
        if self._begun:
            asyncio.get_running_loop().call_soon(self._renew)


_Shares = WeakKeyDictionary[asyncio.AbstractEventLoop, _Share]
_steps: Final = _Shares()
_writes: Final = _Shares()


def _of_loop(shares: _Shares, steps: int) -> _Share:
    loop = asyncio.get_running_loop()
    share = shares.get(loop)
    if share is None:
        share = shares[loop] = _Share(steps)
    return share


async def share_loop() -> None:
    """Return at once, or in a later iteration of the loop if enough steps have begun in this one."""
    await _of_loop(_steps, STEPS_A_PASS).begin()


async def admit_write(lane: Hashable) -> None:
    """Return at once, or in a later iteration of the loop if enough writes have begun in this one. ``lane`` names the
    sort of write. Lanes take turns, so that a renewal of a Lease does not wait behind thousands of new pods."""
    await _of_loop(_writes, WRITES_A_PASS).begin(lane)
