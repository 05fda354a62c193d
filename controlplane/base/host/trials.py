"""Repeats a test of what the machine allows. Its result is kept, so one slow run must not decide it."""

from __future__ import annotations

import subprocess
from collections.abc import Callable
from contextlib import suppress
from typing import Final

_ATTEMPTS: Final = 3


def despite_timeouts[T](trial: Callable[[], T]) -> T:
    """Return the result of the first attempt that ends in time. The last attempt raises TimeoutExpired."""
    for _ in range(_ATTEMPTS - 1):
        with suppress(subprocess.TimeoutExpired):
            return trial()
    return trial()
