"""Waits for what no event announces. The time limits only detect hangs, because the machine may be busy."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable
from typing import TypeVar

_T = TypeVar("_T")


async def settle(iterations: int = 60) -> None:
    """Run this many iterations of the event loop. The default lets most tasks run until they wait."""
    for _ in range(iterations):
        await asyncio.sleep(0)


async def eventually[T](condition: Callable[[], _T], *, timeout_s: float = 60.0, period_s: float = 0.01) -> _T:
    """Return the first true result, and let other tasks run meanwhile. Raises AssertionError after the timeout."""
    loop = asyncio.get_running_loop()
    deadline_s = loop.time() + timeout_s
    while not (result := condition()):
        assert loop.time() < deadline_s, f"not within {timeout_s:g} s"
        await asyncio.sleep(period_s)
    return result


def wait_until[T](condition: Callable[[], _T], timeout_s: float = 60.0, *, period_s: float = 0.02) -> _T:
    """Like ``eventually``, but block the thread."""
    deadline_s = time.monotonic() + timeout_s
    while not (result := condition()):
        assert time.monotonic() < deadline_s, f"not within {timeout_s:g} s"
        time.sleep(period_s)
    return result
