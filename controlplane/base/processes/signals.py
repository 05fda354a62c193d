"""Handles signals that end a process, even while its event loop is busy.

The event loop calls the handlers that are registered with it. While a task runs an endless loop, these handlers are
never called. So this module also installs a Python signal handler, which runs between two instructions of that task and
sets a deadline. The deadline needs no Python code to run: after it, a thread of the interpreter writes the stack of
every thread to standard error, and ends the process with exit code 1.
"""

from __future__ import annotations

import asyncio
import faulthandler
import signal
from collections.abc import Callable, Mapping
from typing import Final

__all__ = ["STOP_S", "on_signals"]

#: How long a replica may take to stop, and how long the event loop of a stopping agent may be blocked.
STOP_S: Final = 15.0
_STANDARD_ERROR: Final = 2


def on_signals(
    actions: Mapping[signal.Signals, Callable[[], object]], *, limit_s: float, while_busy: bool = False
) -> None:
    """Call an action in the running event loop at each of these signals, and end the process by force if it does not
    stop in time.

    Call this in the main thread. The handlers are removed when the event loop is closed.

    Args:
        limit_s: the process ends at most this many seconds after the first signal.
        while_busy: the process may take longer, but its event loop must not be blocked for ``limit_s`` seconds.
    """
    loop = asyncio.get_running_loop()
    told = False

    def set_deadline() -> None:
        faulthandler.dump_traceback_later(limit_s, exit=True, file=_STANDARD_ERROR)

    def handle(_signum: int, _frame: object) -> None:
        nonlocal told
        if not told:
            told = True
            set_deadline()
            if while_busy:
                loop.call_soon_threadsafe(put_off)

    def put_off() -> None:
        set_deadline()
        loop.call_later(limit_s / 4, put_off)

    for signum, action in actions.items():
        loop.add_signal_handler(signum, action)  # the signal wakes the loop, whatever the Python handler does
        signal.signal(signum, handle)
        signal.siginterrupt(signum, False)
