"""Turns the signals that end a command into the cancellation of its run."""

from __future__ import annotations

import asyncio
import os
import signal
import stat
from collections.abc import Coroutine
from typing import Any

from controlplane.qd.cli_common.common import err

__all__ = ["interruptible"]


async def interruptible[T](work: Coroutine[Any, Any, T]) -> T:
    """Run a coroutine that Ctrl-C, SIGTERM or SIGHUP cancels, so that its clean-up, which undoes the faults, can
    finish. A second Ctrl-C or SIGTERM also cancels the clean-up.

    Raises:
        KeyboardInterrupt: the coroutine was cancelled and has ended.
    """
    loop = asyncio.get_running_loop()
    task = loop.create_task(work)

    def interrupt() -> None:
        if not task.cancelling():
            err.print("stopping after all faults are undone (Ctrl-C again: leave them to the watchdog)")
        task.cancel()

    def hang_up() -> None:
        with open(os.devnull, "wb") as nowhere:  # a write to the closed terminal would raise, and end the clean-up
            for stream in (1, 2):
                if not stat.S_ISREG(os.fstat(stream).st_mode):
                    os.dup2(nowhere.fileno(), stream)
        if not task.cancelling():  # both the shell and the kernel send the signal
            task.cancel()

    handlers = {signal.SIGINT: interrupt, signal.SIGTERM: interrupt}
    if signal.getsignal(signal.SIGHUP) != signal.SIG_IGN:  # nohup
        handlers[signal.SIGHUP] = hang_up
    for signum, handler in handlers.items():
        loop.add_signal_handler(signum, handler)
    try:
        return await task
    except asyncio.CancelledError:
        raise KeyboardInterrupt from None
    finally:
        for signum in handlers:
            loop.remove_signal_handler(signum)
