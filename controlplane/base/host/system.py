"""What differs between operating systems: which programs need Linux, and how data reaches the disk.

Clients, ``qd envtest`` and clusters with simulated pods use only calls that macOS has too, or fall back to them.
``tests/fakes/macos.py`` imitates that system.
"""

from __future__ import annotations

import errno
import fcntl
import os
import subprocess
import sys
from typing import Final

__all__ = ["FULL_SYNC", "exit_unless_linux", "is_linux", "is_shutting_down", "linux_refusal", "sync_to_disk"]

#: On macOS, fsync leaves data in the cache of the drive, and only this command of fcntl flushes it. Elsewhere None.
FULL_SYNC: Final[int | None] = getattr(fcntl, "F_FULLFSYNC", None)
#: The errors of a file system without that command, such as a network share.
_UNSUPPORTED: Final = frozenset({errno.ENOTSUP, errno.ENOTTY, errno.EINVAL})
_EXIT_USAGE: Final = 2
_SYSTEMD_S: Final = 2.0


def is_linux() -> bool:
    return sys.platform == "linux"


def linux_refusal(subject: str) -> str | None:
    """Return the line that says that ``subject`` needs Linux, or None on Linux."""
    if is_linux():
        return None
    system = {"darwin": "macOS"}.get(sys.platform, sys.platform)
    return f"{subject} needs Linux, but this system is {system}; use a Linux virtual machine or container"


def exit_unless_linux(program: str) -> None:
    """On another system, print one line and exit. Call this before importing modules that need Linux."""
    if (refusal := linux_refusal(program)) is not None:
        sys.stderr.write(f"error: {refusal}\n")
        sys.exit(_EXIT_USAGE)


def is_shutting_down() -> bool:
    """Whether systemd is shutting down this machine."""
    if not os.path.isdir("/run/systemd/system"):  # sd_booted(3)
        return False
    command = ["systemctl", "is-system-running"]
    try:
        state = subprocess.run(command, capture_output=True, text=True, check=False, timeout=_SYSTEMD_S).stdout
    except OSError, subprocess.TimeoutExpired:
        return False
    return state.strip() == "stopping"


def sync_to_disk(descriptor: int) -> None:
    """Make a file or a directory survive a loss of power. Raises OSError."""
    if FULL_SYNC is not None:
        try:
            fcntl.fcntl(descriptor, FULL_SYNC)
            return
        except OSError as error:
            if error.errno not in _UNSUPPORTED:  # after a real failure, a second sync could report a false success
                raise
    os.fsync(descriptor)


def sync_directory(path: os.PathLike[str]) -> None:
    """Make the names in a directory survive a power failure. Raises OSError."""
    descriptor = os.open(path, os.O_RDONLY | os.O_DIRECTORY)
    try:
        sync_to_disk(descriptor)
    finally:
        os.close(descriptor)
