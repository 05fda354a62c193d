"""Watches files with Linux's inotify(7)."""

from __future__ import annotations

import ctypes
import os
import struct
from pathlib import Path
from typing import Final

from controlplane.base.host.kernel import checked

__all__ = ["MODIFY", "ONE_SHOT", "OPEN", "Inotify"]

MODIFY: Final = 0x2
OPEN: Final = 0x20
#: Report only the next event, and then remove the watch.
ONE_SHOT: Final = 0x8000_0000
#: An event of a file: its watch, and three fields that do not matter here. Only events of directories have a name.
_EVENT: Final = struct.Struct("iIII")
#: The default length of the kernel's queue.
_EVENTS_MAX: Final = 16_384


class Inotify:
    """An inotify instance that watches files, but no directories. ``descriptor`` is readable while events wait.

    Raises:
        OSError: the user has no instance left.
    """

    def __init__(self) -> None:
        self._libc = ctypes.CDLL(None, use_errno=True)
        self.descriptor = checked(self._libc.inotify_init1(os.O_NONBLOCK | os.O_CLOEXEC))

    def add_watch(self, path: Path, events: int) -> int:
        """Watch a file, and return the watch's number. Raises OSError: the file is gone, or no watch is left."""
        return checked(self._libc.inotify_add_watch(self.descriptor, os.fsencode(path), events))

    def remove_watch(self, watch: int) -> None:
        """Remove a watch, unless the kernel has already done so."""
        self._libc.inotify_rm_watch(self.descriptor, watch)

    def read_watches(self) -> set[int]:
        """Return the watches that have had events since the last call, without waiting."""
        try:
            events = os.read(self.descriptor, _EVENTS_MAX * _EVENT.size)
        except BlockingIOError:
            return set()
        return {watch for watch, *_ in _EVENT.iter_unpack(events)}

    def close(self) -> None:
        os.close(self.descriptor)
