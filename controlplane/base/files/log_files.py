"""Limits the log file of a process. The last ``LOG_BYTES_MAX`` of its output stay, unless the disk is full."""

from __future__ import annotations

import os
import shutil
import threading
from contextlib import suppress
from pathlib import Path
from typing import Final

__all__ = ["LOG_BYTES_MAX", "LOG_FILE_VARIABLE", "rotate", "rotate_own_log"]

LOG_BYTES_MAX: Final = 64 * 1024 * 1024
#: Names the log of a process that has no supervisor.
LOG_FILE_VARIABLE: Final = "QUARTERDECK_ROTATED_LOG"
_LOOK_S: Final = 60.0


def rotate(path: Path) -> bool:
    """Move the content of a long log to ``NAME.log.1``, and return whether that was necessary. Its writers must have
    opened it for appending. Raises OSError."""
    if not path.is_file() or path.stat().st_size <= LOG_BYTES_MAX:
        return False
    past = path.with_suffix(".log.1")
    try:
        shutil.copy(path, past)
    except OSError:  # the disk is full, so free space matters more than the copy
        past.unlink(missing_ok=True)
    os.truncate(path, 0)
    return True


def rotate_own_log() -> None:
    """Rotate the file that the environment names, if any, from a thread. Child processes leave it alone."""

    def keep_rotating(path: Path) -> None:
        while True:
            with suppress(OSError):  # a log that cannot be changed could not take a message about that either
                rotate(path)
            threading.Event().wait(_LOOK_S)

    if name := os.environ.pop(LOG_FILE_VARIABLE, ""):
        threading.Thread(target=keep_rotating, args=[Path(name)], name="log-rotation", daemon=True).start()
