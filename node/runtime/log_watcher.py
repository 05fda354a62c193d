"""Notices when containers write to their plain logs, and records the times. See ``log_times``."""

from __future__ import annotations

import asyncio
import ctypes
import logging
import os
import struct
from pathlib import Path
from typing import Final

from controlplane.base.clock import Clock
from node.runtime import logs

__all__ = ["LogWatcher"]

log = logging.getLogger("quarterdeck.pods")

#: inotify(7): report the next write, and then no more. Otherwise each line of a busy container would wake the agent.
_NEXT_WRITE: Final = 0x2 | 0x8000_0000
#: An event of inotify for a file: the number of its watch, and three fields that do not matter here.
_EVENT: Final = struct.Struct("iIII")
#: The minimum pause between two marks of a log, and the pause for each watched log. The latter limits the work of the
#: agent to 500 marks per second.
_PAUSE_S_MIN: Final = 0.02
_PAUSE_S_PER_LOG: Final = 0.002
#: The polling interval if the user has no inotify instance or watch left.
_POLL_S: Final = 0.5


class LogWatcher:
    """Watches the logs of all containers of a node with one inotify instance, which exists while any log is watched."""

    def __init__(self) -> None:
        self._library = ctypes.CDLL(None)
        self._descriptor = -1
        self._users = 0
        self._written: dict[int, asyncio.Event] = {}

    async def watch(self, path: Path, clock: Clock) -> None:
        """Record the times of a log's output until this call is cancelled. Simulated containers may have no log."""
        if not hasattr(self._library, "inotify_init1"):  # a simulated node on macOS; readers of the log add the times
            return
        if not path.exists():  # noqa: ASYNC240 - a local file
            return
        self._open()
        number = -1
        try:
            while True:
                self._written.pop(number, None)
                number = self._library.inotify_add_watch(self._descriptor, os.fsencode(path), _NEXT_WRITE)
                written = self._written[number] = asyncio.Event()
                if not _noted(path) or number < 0:
                    await clock.sleep(_POLL_S)
                    continue
                await written.wait()
                _noted(path)
                await clock.sleep(max(_PAUSE_S_MIN, _PAUSE_S_PER_LOG * self._users))
        finally:
            self._written.pop(number, None)
            self._library.inotify_rm_watch(self._descriptor, number)
            self._close()

    def _open(self) -> None:
        self._users += 1
        if self._descriptor < 0:
            self._descriptor = self._library.inotify_init1(os.O_NONBLOCK | os.O_CLOEXEC)
            if self._descriptor >= 0:
                asyncio.get_running_loop().add_reader(self._descriptor, self._wake)

    def _close(self) -> None:
        self._users -= 1
        if not self._users and self._descriptor >= 0:
            asyncio.get_running_loop().remove_reader(self._descriptor)
            os.close(self._descriptor)
            self._descriptor = -1

    def _wake(self) -> None:
        for number, *_ in _EVENT.iter_unpack(os.read(self._descriptor, 256 * _EVENT.size)):
            if number in self._written:
                self._written[number].set()


def _noted(path: Path) -> bool:
    try:
        return logs.note_growth(path)
    except OSError as error:  # a reader of the log adds the mark later
        log.debug("event=log_time_not_noted path=%s reason=%r", path, str(error))
        return False
