"""Stores when the output in a plain log was written, for ``kubectl logs --timestamps`` and ``--since``.

The file ``0.log.times`` has records of two 64-bit numbers. The first record has the position at which ``0.log`` starts,
and flags. Each later one is a *mark*: the size that the log had reached, as a position, and its modification time in
nanoseconds. ``log_watcher`` adds a mark soon after each write. Output that was written while no agent ran gets the time
of its last write.

The bytes that a mark covers count as one nanosecond apart. So each line has its own time, and always the same one,
which log viewers need to resume a stream.
"""

from __future__ import annotations

import os
import struct
from bisect import bisect_left, bisect_right
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from datetime import UTC, datetime
from functools import lru_cache
from pathlib import Path
from typing import Final

from controlplane.base.files.whole_writes import write_at

__all__ = ["LogTimes", "time_text", "times_file"]

_RECORD: Final = struct.Struct("<qq")
_CUT_WITHIN_LINES: Final = 1
_SECOND_NS: Final = 1_000_000_000


class LogTimes:
    """The marks of one log. The caller must hold the lock of the log; see ``logs``.

    Attributes:
        base: the position at which the current file of the log starts.
        end: the position after the last byte of the log.
        is_cut_within_lines: whether a rotated file may end within a line.
    """

    def __init__(self, descriptor: int, log: os.stat_result) -> None:
        self._descriptor = descriptor
        self._count = max(os.fstat(descriptor).st_size // _RECORD.size - 1, 0) if descriptor >= 0 else 0
        self.base, flags = self._record(0)
        self.is_cut_within_lines = bool(flags & _CUT_WITHIN_LINES)
        last, last_ns = self._mark(self._count - 1) if self._count else (self.base, 0)
        self.end = self.base + log.st_size
        if self.end < last:  # the container has truncated its log, or a release before 0.5.0 has rotated it
            self.base, self.end = last, last + log.st_size
            self._write(0, self.base, flags)
        #: The first and the end position, and the time, of the mark that the last look-up has found.
        self._found = (0, 0, 0)
        #: The same for output whose mark cannot be stored, because the disk is full.
        self._unstored = (last, self.end, log.st_mtime_ns)
        if self.end > last:
            earliest_ns = last_ns + min(last - self._start_of(self._count - 1), _SECOND_NS)
            is_clock_set_back = log.st_mtime_ns < last_ns - _SECOND_NS
            time_ns = log.st_mtime_ns if is_clock_set_back else max(log.st_mtime_ns, earliest_ns)
            self._count += self._write(self._count + 1, self.end, time_ns)

    @classmethod
    @contextmanager
    def of(cls, log: Path) -> Iterator[LogTimes]:
        """Open the times of a log, and add a mark if the log has grown. Raises FileNotFoundError without the log."""
        status, descriptor = log.stat(), -1
        with suppress(OSError):  # a log must be readable on a full disk, too; it then has a single time
            descriptor = os.open(times_file(log), os.O_RDWR | os.O_CREAT | os.O_NOFOLLOW, 0o600)
        try:
            yield cls(descriptor, status)
        finally:
            if descriptor >= 0:
                os.close(descriptor)

    @property
    def size(self) -> int:
        """The bytes that the marks of the current file need. Many short writes need more than their output."""
        return (self._count - self._index_of(self.base)) * _RECORD.size

    def time_at(self, position: int) -> int:
        """Return when the byte at a position was written, in nanoseconds since 1970."""
        if not self._found[0] <= position < self._found[1]:
            index = self._index_of(position)
            self._found = (self._start_of(index), *self._mark(index)) if index < self._count else self._unstored
        return self._found[2] + position - self._found[0]

    def position_at(self, time_ns: int) -> int | None:
        """Return the position of the first output that was written at this time or later. None: all output."""
        index = bisect_left(range(self._count), time_ns, key=lambda one: self._mark(one)[1])
        return self._mark(index - 1)[0] if index else None

    def rotated(self, length: int, *, kept: int, is_within_line: bool) -> None:
        """Note that ``length`` bytes have left the current file, and that the rotated files have ``kept`` bytes."""
        self.base += length
        flags = _CUT_WITHIN_LINES if is_within_line or self.is_cut_within_lines else 0
        first = max(self._index_of(self.base - kept) - 1, 0)  # the mark before says where the oldest one starts
        marks = self._read(first + 1, self._count - first)
        if self._descriptor >= 0:
            os.ftruncate(self._descriptor, write_at(self._descriptor, _RECORD.pack(self.base, flags) + marks))

    def _index_of(self, position: int) -> int:
        """Return the index of the mark that covers the byte at a position."""
        return bisect_right(range(self._count), position, key=lambda one: self._mark(one)[0])

    def _start_of(self, index: int) -> int:
        return self._mark(index - 1)[0] if index > 0 else 0

    def _mark(self, index: int) -> tuple[int, int]:
        return self._record(index + 1)

    def _record(self, number: int) -> tuple[int, int]:
        first, second = _RECORD.unpack(self._read(number, 1).ljust(_RECORD.size, b"\0"))
        return first, second

    def _read(self, number: int, count: int) -> bytes:
        return os.pread(self._descriptor, count * _RECORD.size, number * _RECORD.size) if self._descriptor >= 0 else b""

    def _write(self, number: int, first: int, second: int) -> bool:
        """Write a record. Return False if the disk is full."""
        try:
            return os.pwrite(self._descriptor, _RECORD.pack(first, second), number * _RECORD.size) == _RECORD.size
        except OSError:
            return False


def times_file(log: Path) -> Path:
    """Return the file with the times of a log."""
    return log.with_name(f"{log.name}.times")


def time_text(time_ns: int) -> bytes:
    """Format a time as a kubelet does before each line: RFC 3339 with nine digits after the point."""
    seconds, rest_ns = divmod(time_ns, _SECOND_NS)
    return b"%s.%09dZ" % (_second_text(seconds), rest_ns)


@lru_cache(maxsize=16)
def _second_text(seconds: int) -> bytes:
    return f"{datetime.fromtimestamp(seconds, UTC):%Y-%m-%dT%H:%M:%S}".encode()
