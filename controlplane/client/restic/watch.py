"""Follows the progress of a run of restic, and ends a run that may have lost its lock.

restic renews its lock every five minutes, and other machines remove a lock that is not renewed. Release 0.14 does not
notice that. Its backup could then refer to data that a prune has deleted, and its prune could delete the data of a new
backup.
"""

from __future__ import annotations

import json
import socket
from collections.abc import Callable
from contextlib import suppress
from typing import Final

import psutil

from controlplane.base.clock import Clock
from controlplane.base.formats.times import time_s
from controlplane.base.limits import MIB
from controlplane.base.processes.tether import TetheredProgram

__all__ = ["ABANDONED_LOCK_S", "STALE_LOCK_S", "ResticWatch", "names_other_program"]

#: The owner of an exclusive lock of this age has missed two renewals.
ABANDONED_LOCK_S: Final = 630
#: ``restic unlock`` removes every lock of this age.
STALE_LOCK_S: Final = 1800
#: Each limit ends before the command's lock can be removed. For the shared lock of a backup, that takes 30 minutes.
_STALL_S_MAX: Final = {"prune": 300, "backup": 900}
_LOOK_S: Final = 0.5


def names_other_program(lock_json: str, now_ms: int) -> bool:
    """Whether the PID in a lock now belongs to a program other than restic, which ``restic unlock`` would end.

    That command tests the owner of each recent lock of this host with SIGHUP, which only restic ignores.
    """
    try:
        lock = json.loads(lock_json)
        age_s = now_ms / 1000 - time_s(lock["time"])
        is_tested = lock["hostname"] == socket.gethostname() and age_s <= STALE_LOCK_S
        return is_tested and psutil.Process(lock["pid"]).name() != "restic"
    except psutil.NoSuchProcess:
        return False
    except ValueError, KeyError, TypeError, psutil.AccessDenied:  # the lock or the process is unknown
        return True


class ResticWatch:
    """Watches one run. ``progress`` receives a new text whenever restic has advanced.

    Attributes:
        step: what restic has last said about its work, without times. The reader of the output sets it.
        doubt: why the lock may have been lost; empty if it was not.
    """

    def __init__(self, verb: str, program: TetheredProgram, progress: Callable[[str], object], clock: Clock) -> None:
        self._stall_s_max = _STALL_S_MAX.get(verb)
        self._program = program
        self._progress = progress
        self._clock = clock
        self._advanced_ms = clock.wall_ms()  # the monotonic clock stops while a machine sleeps
        self._read_bytes = 0
        self._text = ""
        self.step = ""
        self.doubt = ""

    async def run(self) -> None:
        while not self.doubt:
            await self._clock.sleep(_LOOK_S)
            self.look()
        self._program.interrupt()

    def look(self) -> None:
        now_ms = self._clock.wall_ms()
        stall_s = (now_ms - self._advanced_ms) // 1000
        if self._stall_s_max is not None and stall_s > self._stall_s_max:
            self.doubt = f"it was suspended or made no progress for {stall_s} s"
        if any("unable to refresh lock" in line for line in self._program.errors):
            self.doubt = "it could not renew its lock"
        # restic 0.14 prints nothing while it restores files or loads its index, so ask the kernel.
        with suppress(psutil.Error, AttributeError):  # restic has ended, or the kernel does not count
            for process in psutil.Process(self._program.helper_pid).children():
                self._read_bytes = process.io_counters().read_chars
        text = ", ".join(filter(None, (self.step, f"read {self._read_bytes // MIB} MiB")))
        if text != self._text:
            self._text, self._advanced_ms = text, now_ms
            self._progress(text)
