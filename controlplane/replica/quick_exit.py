"""Make Linux close the sockets of a killed process before it frees the memory, so that peers notice the end at once.

The thread that exits last frees the memory and the context for asynchronous syncs, and only then closes its files. That
takes 40 ms in an empty replica, and 170 ms in a large and busy one. So each processor gets a sleeping thread without
files and with a lower priority. One of these threads usually exits last; otherwise the sockets merely close later.

The lock of the data directory is also released earlier. That is safe, because every thread that can write has exited.
"""

from __future__ import annotations

import ctypes
import logging
import os
import signal
import threading
from typing import Final

from controlplane.base.processes.process import uncollected

__all__ = ["close_sockets_early_at_exit"]

_log = logging.getLogger("quarterdeck")

#: With this flag, close_range(2) first gives the calling thread its own table of files.
_CLOSE_RANGE_UNSHARE: Final = 2
#: A much lower priority would delay the end of the process on a busy machine.
_NICE: Final = 5
_THREADS_MAX: Final = 16


def close_sockets_early_at_exit() -> None:
    """Start the threads. This has no effect before Linux 5.9 or glibc 2.34."""
    libc = ctypes.CDLL(None)
    if not hasattr(libc, "close_range"):
        return
    with uncollected():  # a finalizer must not run in a thread that has no files
        for processor in sorted(os.sched_getaffinity(0))[:_THREADS_MAX]:
            (starting := threading.Lock()).acquire()
            threading.Thread(
                target=_exit_last, args=(libc, processor, starting), name="exits-last", daemon=True
            ).start()
            starting.acquire()


def _exit_last(libc: ctypes.CDLL, processor: int, starting: threading.Lock) -> None:
    never = threading.Lock()
    never.acquire()
    try:
        signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())  # a handler writes to the event loop's socket
        os.sched_setaffinity(0, {processor})
        os.sched_setscheduler(0, os.SCHED_BATCH, os.sched_param(0))
        os.nice(_NICE)
        if libc.close_range(0, -1, _CLOSE_RANGE_UNSHARE) < 0:
            return
    except OSError as error:
        _log.debug("event=sockets_close_late reason=%s", error)
        return
    finally:
        starting.release()
    never.acquire()
