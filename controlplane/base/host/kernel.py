"""Linux system calls that some builds of Python lack, such as conda-forge's, which support old C libraries.

The numbers below are valid since Linux 5.3, and are the same on all processors.
"""

from __future__ import annotations

import ctypes
import fcntl
import os
import select
import signal
import struct
from typing import Final

__all__ = ["checked", "memfd_create", "pidfd_exit_status", "pidfd_open", "pidfd_send_signal"]

_SEND_SIGNAL: Final = 424
_OPEN: Final = 434
_CLOSE_ON_EXEC: Final = 1
#: The ioctl PIDFD_GET_INFO, its flag for the exit status, and the first and last field of its structure.
_GET_INFO, _INFO_EXIT, _INFO = 0xC040FF0B, 8, struct.Struct("=Q52xi")
_REAPED_MS: Final = 2_000


def memfd_create(name: str) -> int:
    """Create a file in memory. Return its descriptor, which is closed on exec."""
    if hasattr(os, "memfd_create"):
        return os.memfd_create(name)
    return checked(_library().memfd_create(name.encode(), _CLOSE_ON_EXEC))


def pidfd_open(pid: int) -> int:
    """Return a descriptor of a process. Raises ProcessLookupError: the process does not exist."""
    if hasattr(os, "pidfd_open"):
        return os.pidfd_open(pid)
    return checked(_library().syscall(_OPEN, pid, 0))  # the descriptor is closed on exec


def pidfd_send_signal(descriptor: int, signum: int) -> None:
    """Send a signal to the process of a descriptor. It cannot reach another process with the same PID. Raises
    ProcessLookupError."""
    if hasattr(signal, "pidfd_send_signal"):
        signal.pidfd_send_signal(descriptor, signum)
    else:
        checked(_library().syscall(_SEND_SIGNAL, descriptor, int(signum), None, 0))


def pidfd_exit_status(descriptor: int) -> int | None:
    """Return the wait status of an ended process that is no child of this one. None before Linux 6.15.

    The kernel knows it once the parent has reaped the process. This function waits for that, so call it in a thread.
    """
    for _ in range(2):
        try:
            found, status = _INFO.unpack(fcntl.ioctl(descriptor, _GET_INFO, _INFO.pack(_INFO_EXIT, 0)))
        except OSError:
            return None
        if found & _INFO_EXIT:
            return int(status)
        poll = select.poll()
        poll.register(descriptor, select.POLLHUP)
        if not poll.poll(_REAPED_MS):
            break
    return None


def _library() -> ctypes.CDLL:
    return ctypes.CDLL(None, use_errno=True)


def checked(answer: int) -> int:
    """Return the result of a C function that was loaded with ``use_errno``. Raises OSError if it is negative."""
    if answer < 0:
        number = ctypes.get_errno()
        raise OSError(number, os.strerror(number))
    return answer
