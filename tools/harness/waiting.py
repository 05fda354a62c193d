"""Polls a condition with a time limit."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable
from typing import Any, Final

from controlplane.base.errors import QuarterdeckError

__all__ = ["PATIENCE_S", "HarnessError", "until"]

#: The default limit of a wait. It only detects hangs, because the machine may be busy.
PATIENCE_S: Final = 180.0


class HarnessError(QuarterdeckError):
    """The cluster under test did not do what a test, a drill or a benchmark expects."""


async def until(what: str, look: Callable[[], object], period_s: float = 0.2, *, timeout_s: float = PATIENCE_S) -> Any:
    """Return the first true result of ``look``, which may be a coroutine function.

    Raises:
        HarnessError: there is no such result within ``timeout_s``. The message ends with ``what``.
    """
    deadline_s = time.monotonic() + timeout_s
    while True:
        found = look()
        if result := await found if isinstance(found, Awaitable) else found:
            return result
        if time.monotonic() > deadline_s:
            raise HarnessError(f"timed out after {timeout_s:g} s while waiting until {what}")
        await asyncio.sleep(period_s)
