"""Processes that take memory and keep it in use: at most half of the available memory, and for at most one hour.

Local runs and chaos agents both use this code. All functions here block.
"""

from __future__ import annotations

import sys
import time
from pathlib import Path
from typing import Final

import psutil

from chaos.cluster.undo import FaultError
from controlplane.local.processes import Processes

__all__ = ["HOG", "MIB", "MemoryHogs"]

MIB: Final = 1 << 20
#: Largest share of the available memory that is taken.
_SHARE_MAX: Final = 0.5
_FILLED_S: Final = 30.0
_POLL_S: Final = 0.1
#: The program writes to every page once a second, with a single slice assignment. A Python loop over half a gigabyte
#: would also use a whole processor, but this fault is about memory only.
HOG: Final = """
import os, sys, time
held = bytearray(int(sys.argv[1]))
ends = time.monotonic() + 3600
turn = 0
while time.monotonic() < ends and os.path.exists(sys.argv[2]):
    turn = (turn + 1) % 256
    held[::4096] = bytes([turn]) * len(range(0, len(held), 4096))
    print("filled", flush=True)
    time.sleep(1)
"""


class MemoryHogs:
    """The memory-consuming processes of one folder, by token. Another process can find them again. They end when the
    folder is deleted."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._processes = Processes(folder, folder)

    @staticmethod
    def refusal(mib: int) -> str | None:
        """Return the reason why this amount of memory cannot be taken now, or None if it can."""
        available = int(psutil.virtual_memory().available)
        if mib * MIB <= available * _SHARE_MAX:
            return None
        return f"{mib} MiB of memory: only {available // MIB} MiB are available, and at most half of that may be used"

    def take(self, token: str, mib: int) -> None:
        """Take memory, and return when it is in use.

        Raises:
            FaultError: the amount is too large, or the memory could not be allocated.
        """
        if (why := self.refusal(mib)) is not None:
            raise FaultError(why)
        argv = [sys.executable, "-c", HOG, str(mib * MIB), str(self._folder.resolve())]
        self._processes.start(token, argv, env={}, cwd=Path("/"))
        deadline_s = time.monotonic() + _FILLED_S
        while "filled" not in self._processes.log_tail(token):
            if time.monotonic() > deadline_s or self._processes.pid(token) is None:
                raise FaultError(f"allocating {mib} MiB of memory failed: {self._processes.log_tail(token)}")
            time.sleep(_POLL_S)

    def taken(self, token: str) -> int:
        """Return how many MiB the process holds now."""
        pid = self._processes.pid(token)
        try:
            return int(psutil.Process(pid).memory_info().rss) // MIB if pid is not None else 0
        except psutil.NoSuchProcess:
            return 0

    def release(self, token: str) -> None:
        """Free the memory. This can be repeated."""
        self._processes.stop([token])
        self._processes.log_path(token).unlink(missing_ok=True)
