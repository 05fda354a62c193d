"""Notices when containers write to their plain logs, and records the times. See ``log_times``."""

from __future__ import annotations

import asyncio
import logging
from pathlib import Path
from typing import Final

from controlplane.base.clock import Clock
from controlplane.base.host.inotify import MODIFY, ONE_SHOT, Inotify
from controlplane.base.host.system import is_linux
from node.runtime import logs

__all__ = ["LogWatcher"]

log = logging.getLogger("quarterdeck.pods")

#: Report the next write, and then no more. Otherwise each line of a busy container would wake the agent.
_NEXT_WRITE: Final = MODIFY | ONE_SHOT
#: The minimum pause between two marks of a log, and the pause for each watched log. The latter limits the work of the
#: agent to 500 marks per second.
_PAUSE_S_MIN: Final = 0.02
_PAUSE_S_PER_LOG: Final = 0.002
#: The polling interval if the user has no inotify instance or watch left.
_POLL_S: Final = 0.5


class LogWatcher:
    """Watches the logs of all containers of a node with one inotify instance, which exists while any log is watched."""

    def __init__(self) -> None:
        self._inotify: Inotify | None = None
        self._users = 0
        self._written: dict[int, asyncio.Event] = {}

    async def watch(self, path: Path, clock: Clock) -> None:
        """Record the times of a log's output until this call is cancelled. Simulated containers may have no log."""
        if not is_linux():  # a simulated node on macOS; readers of the log add the times
            return
        if not path.exists():  # noqa: ASYNC240 - a local file
            return
        self._users += 1
        try:
            while True:
                is_noted = await self._note_next_write(path)
                await clock.sleep(max(_PAUSE_S_MIN, _PAUSE_S_PER_LOG * self._users) if is_noted else _POLL_S)
        finally:
            self._users -= 1
            if not self._users:
                self._close()

    async def _note_next_write(self, path: Path) -> bool:
        """Record the output so far, and then the next write. Return False at once if the log must be polled instead."""
        try:
            inotify = self._inotify or self._open()
            watch = inotify.add_watch(path, _NEXT_WRITE)
        except OSError:  # the log is gone, or the user has no instance or watch left
            _noted(path)
            return False
        self._written[watch] = asyncio.Event()
        try:
            if not _noted(path):
                return False
            await self._written[watch].wait()
        finally:
            self._written.pop(watch, None)
            inotify.remove_watch(watch)
        _noted(path)
        return True

    def _open(self) -> Inotify:
        self._inotify = Inotify()
        asyncio.get_running_loop().add_reader(self._inotify.descriptor, self._wake, self._inotify)
        return self._inotify

    def _close(self) -> None:
        if self._inotify is not None:
            asyncio.get_running_loop().remove_reader(self._inotify.descriptor)
            self._inotify.close()
            self._inotify = None

    def _wake(self, inotify: Inotify) -> None:
        for watch in inotify.read_watches():
            if watch in self._written:
                self._written[watch].set()


def _noted(path: Path) -> bool:
    try:
        return logs.note_growth(path)
    except OSError as error:  # a reader of the log adds the mark later
        log.debug("event=log_time_not_noted path=%s reason=%r", path, str(error))
        return False
