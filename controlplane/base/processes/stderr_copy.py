"""Copies the standard error of every process to the file that ``QD_STDERR_COPY`` names.

Tests and drills search this file for tracebacks. They cannot rely on the logs, which are deleted with their cluster,
lie on a disk that a fault destroys, or go to a pipe.
"""

from __future__ import annotations

import os
import sys
from contextlib import suppress

__all__ = ["VARIABLE", "install"]

VARIABLE = "QD_STDERR_COPY"


def install() -> None:
    """Start to copy, if the variable is set. The file must exist."""
    if not (path := os.environ.get(VARIABLE)) or sys.stderr is None:
        return
    write = sys.stderr.write

    def write_twice(text: str) -> int:
        written = write(text)
        # The file is opened for each write, because forked helpers close all descriptors. It is gone if this process
        # has outlived its test.
        with suppress(OSError), open(os.open(path, os.O_WRONLY | os.O_APPEND), "wb") as copy:
            copy.write(text.encode(errors="backslashreplace"))
        return written

    sys.stderr.write = write_twice  # type: ignore[method-assign]
