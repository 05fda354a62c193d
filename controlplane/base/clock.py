"""Clocks that are passed in as arguments. Only this module reads a clock of the machine.

``monotonic`` is for durations and deadlines, and is never sent to another process. ``wall_ms`` is for timestamps that
people read. No decision depends on it.
"""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import Awaitable, Coroutine
from typing import Any, Protocol


class Clock(Protocol):
    """A source of time. Monotonic time is in seconds (float), and wall time in milliseconds since 1970."""

    def monotonic(self) -> float:
        """Return seconds since an arbitrary origin. Never decreases."""
        ...

    def wall_ms(self) -> int:
        """Milliseconds since 1970-01-01 UTC."""
        ...

    async def sleep(self, seconds: float) -> None:
        """Wait for this many seconds of this clock."""
        ...


class SystemClock:
    """The machine's clock."""

    #: This is the function itself, without a method around it. A write reads the clock about forty times, and a method
    #: would double the time of each call.
    monotonic = staticmethod(time.monotonic)

    def wall_ms(self) -> int:
        return time.time_ns() // 1_000_000

    async def sleep(self, seconds: float) -> None:
        await asyncio.sleep(seconds)


class ManualClock:
    """A clock for tests and the simulator. It moves only when :meth:`advance` is called."""

    def __init__(self, start_s: float = 1_000.0, wall_ms: int = 1_700_000_000_000) -> None:
        self._now = start_s
        self._wall_ms = wall_ms - int(start_s * 1000)
        self._sleepers: list[tuple[float, asyncio.Future[None]]] = []

    def monotonic(self) -> float:
        return self._now

    def wall_ms(self) -> int:
        return self._wall_ms + int(self._now * 1000)

    async def sleep(self, seconds: float) -> None:
        if seconds <= 0:
            await asyncio.sleep(0)
            return
        future: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._sleepers.append((self._now + seconds, future))
        await future

    def advance(self, seconds: float) -> None:
        """Move time forward, and wake all tasks whose sleep ends by then."""
        self._now += seconds
        due = [s for s in self._sleepers if s[0] <= self._now]
        self._sleepers = [s for s in self._sleepers if s[0] > self._now]
        for _, future in sorted(due, key=lambda s: s[0]):
            if not future.done():
                future.set_result(None)


def until_tick_s(clock: Clock, period_s: float) -> float:
    """Return the seconds until the wall time is next a multiple of ``period_s``.

    Periodic writes of all processes use these moments, so that an idle cluster archives them in one file. Periodic
    checks use them, so that an idle process wakes up once for all of them. Wrong wall clocks cost only these savings.
    A tick within 50 ms counts as past, because a timer may end a little early.
    """
    period_ms = round(period_s * 1000)
    return (period_ms + 50 - (clock.wall_ms() + 50) % period_ms) / 1000


def next_tick(clock: Clock, period_s: float) -> Awaitable[None]:
    """Sleep for :func:`until_tick_s`."""
    return clock.sleep(until_tick_s(clock, period_s))


async def wait_event(event: asyncio.Event, clock: Clock, timeout_s: float) -> bool:
    """Wait until ``event`` is set or ``timeout_s`` seconds of ``clock`` have passed. Return whether the event is set.

    The standard library's timeouts use the loop's own clock. This function also works in virtual time.
    """
    if event.is_set() or timeout_s <= 0:
        return event.is_set()
    if type(clock) is SystemClock:  # this needs no further tasks, and a third of the processor time
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(timeout_s):
                await event.wait()
        return event.is_set()
    waiter = asyncio.ensure_future(event.wait())
    sleeper = asyncio.ensure_future(clock.sleep(timeout_s))
    try:
        await asyncio.wait({waiter, sleeper}, return_when=asyncio.FIRST_COMPLETED)
    finally:
        waiter.cancel()
        sleeper.cancel()
    return event.is_set()


async def run_until_first(*coroutines: Coroutine[Any, Any, object]) -> None:
    """Run the coroutines together until one ends, then cancel the others and wait for them.

    Raises:
        the exception of the first coroutine that failed, not wrapped in an exception group, or CancelledError if this
        function is cancelled.
    """
    tasks = [asyncio.ensure_future(coroutine) for coroutine in coroutines]
    try:
        await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
    finally:
        ended = [task for task in tasks if task.done()]
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
    for task in ended:
        task.result()
