"""Writes that store all their data, or raise OSError.

write(2) stores only a part, without an error, if the disk or a quota is full, or if a signal interrupts it. Python's
buffered files write the rest. File descriptors and unbuffered files do not.
"""

from __future__ import annotations

import io
import os
import sys

__all__ = ["buffer_stdout", "write_at"]


def write_at(descriptor: int, data: bytes, offset: int = 0) -> int:
    """Write all data at an offset of a file, and return the offset of its end. Raises OSError."""
    rest = memoryview(data)
    while rest:
        written = os.pwrite(descriptor, rest, offset)
        offset += written
        rest = rest[written:]
    return offset


def buffer_stdout() -> None:
    """Give the standard output a buffer if ``PYTHONUNBUFFERED`` has removed it. Lines still appear at once."""
    stream = sys.stdout
    if isinstance(stream, io.TextIOWrapper) and isinstance(stream.buffer, io.RawIOBase):
        buffered = io.BufferedWriter(io.FileIO(stream.fileno(), "w", closefd=False))
        sys.stdout = io.TextIOWrapper(buffered, stream.encoding, stream.errors, line_buffering=True)
