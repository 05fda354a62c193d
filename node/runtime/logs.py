"""Reads and rotates the logs of containers that run as processes.

A log is plain text. Its writer keeps the file open in append mode, so that the container can run without an agent.
For the run ``0``, these files exist::

    0.log              the newest output
    0.log.1, 0.log.2   older output; the highest number is the oldest
    0.log.times        when the output was written; see ``log_times``

A *position* counts the bytes since the start of the run, so it stays valid when the log is rotated.
"""

from __future__ import annotations

import asyncio
import ctypes
import fcntl
import os
import select
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Final

from controlplane.base.clock import Clock
from controlplane.base.errors import Code, StatusError
from node.runtime.log_times import LogTimes, time_text

__all__ = [
    "BYTES_MAX",
    "FOLLOW_POLL_S",
    "Reading",
    "follow",
    "generations",
    "head",
    "note_growth",
    "read",
    "rotate",
    "tail",
]

#: The default size at which a log is rotated.
BYTES_MAX: Final = 10 * 1024 * 1024
#: The polling interval for a log that is followed.
FOLLOW_POLL_S: Final = 0.1
_CHUNK_BYTES: Final = 64 * 1024
#: The pause of a reader while a log is being rotated.
_BUSY_S: Final = 0.01
#: The mode of fallocate(2) that removes blocks from a file, and moves the rest to their place.
_COLLAPSE_RANGE: Final = 0x08
#: How often, and at which interval, a rotation tries to get the lock of the writer.
_LOCK_TRIES: Final = 1_000
_LOCK_PAUSE_MS: Final = 1

#: The files to read and the offset to start at in each file, oldest file first.
Reading = list[tuple[Path, int]]


def generations(path: Path) -> list[Path]:
    """Return the existing log files of one run, oldest first. The current file is the last one."""
    rotated = []
    number = 1
    while (older := _numbered(path, number)).exists():
        rotated.append(older)
        number += 1
    current = [path] if path.exists() else []
    return rotated[::-1] + current


def _numbered(path: Path, number: int) -> Path:
    return path.with_name(f"{path.name}.{number}")


@contextmanager
def _locked(path: Path, *, wait: bool) -> Iterator[LogTimes]:
    """Keep other threads from rotating a log, and yield its times, which then cover all its output.

    Raises:
        BlockingIOError: ``wait`` is false, and another thread has the lock.
        FileNotFoundError: the log was removed.
    """
    with ExitStack() as opened:
        folder = os.open(path.parent, os.O_RDONLY | os.O_DIRECTORY)
        opened.callback(os.close, folder)
        fcntl.flock(folder, fcntl.LOCK_EX | (0 if wait else fcntl.LOCK_NB))
        # A child process that is being started shares the descriptor, so closing it may not release the lock.
        opened.callback(fcntl.flock, folder, fcntl.LOCK_UN)
        yield opened.enter_context(LogTimes.of(path))


def note_growth(path: Path) -> bool:
    """Record the time of a log's new output. Return False if that must be tried again. Raises OSError."""
    try:
        with _locked(path, wait=False):
            return True
    except BlockingIOError:
        return False


# -- rotation ----------------------------------------------------------------------------------------------------------


def rotate(path: Path, *, bytes_max: int, files_max: int) -> bool:
    """Rotate a log that is longer than ``bytes_max``, and keep ``files_max`` files in total. Return whether it was
    rotated. The function copies the file, so call it in a thread.

    On ext4 and XFS, the kernel removes the copied blocks from the start of the file, so no output is lost. Other file
    systems can only truncate the file. A writer that does not lock it may lose a write at that instant.
    """
    try:
        with _locked(path, wait=True) as times:
            if max(times.end - times.base, times.size) <= bytes_max:
                return False
    except FileNotFoundError:
        return False
    copied = path.with_name(f"{path.name}.new")
    try:
        with path.open("r+b", buffering=0) as log, open(copied if files_max > 1 else os.devnull, "wb") as copy:
            size, block = os.fstat(log.fileno()).st_size, os.fstatvfs(log.fileno()).f_bsize
            length = max(size - 1, 0) // block * block  # the kernel removes only whole blocks, and not the last one
            while data := log.read(min(length - log.tell(), 16 * _CHUNK_BYTES)):
                copy.write(data)
            copy.flush()
            with _locked(path, wait=True) as times:
                is_collapsed = length > 0 and _collapse(log.fileno(), length)
                if not is_collapsed:
                    with _writer_paused(log.fileno()):
                        while data := log.read(_CHUNK_BYTES):
                            copy.write(data)
                            copy.flush()
                        log.truncate(0)
                _shift(path, copied, files_max)
                kept = sum(one.stat().st_size for one in generations(path)[:-1])
                times.rotated(log.tell(), kept=kept, is_within_line=is_collapsed)
    finally:
        copied.unlink(missing_ok=True)  # if the disk is full, the older files stay
    return True


def _collapse(descriptor: int, length: int) -> bool:
    """Remove the first bytes of a file in one step. Return False if the file system cannot do that."""
    library = ctypes.CDLL(None)
    fallocate = getattr(library, "fallocate64", None) or library.fallocate
    return bool(fallocate(descriptor, _COLLAPSE_RANGE, ctypes.c_int64(0), ctypes.c_int64(length)) == 0)


@contextmanager
def _writer_paused(descriptor: int) -> Iterator[None]:
    """Take the lock that ``terminal_helper`` takes for each write. Do not wait long, since a container may hold it."""
    for _ in range(_LOCK_TRIES):
        with suppress(BlockingIOError):
            fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
            break
        select.poll().poll(_LOCK_PAUSE_MS)
    try:
        yield
    finally:
        fcntl.flock(descriptor, fcntl.LOCK_UN)


def _shift(path: Path, copied: Path, files_max: int) -> None:
    """Make ``copied`` the newest of the rotated files, and remove the oldest ones."""
    for number in range(len(generations(path)) - 1, 0, -1):
        if number + 1 < files_max:
            _numbered(path, number).rename(_numbered(path, number + 1))
        else:
            _numbered(path, number).unlink()
    if files_max > 1:
        copied.rename(_numbered(path, 1))


# -- reading -----------------------------------------------------------------------------------------------------------


def tail(files: list[Path], lines: int) -> Reading:
    """Return the parts of the files that contain the last ``lines`` lines. A line may continue in the next file."""
    if lines <= 0:
        return [(path, path.stat().st_size) for path in files[-1:]]
    plan: Reading = []
    missing, is_end = lines, True
    for path in reversed(files):
        with path.open("rb") as file:
            end = file.seek(0, os.SEEK_END)
            if is_end and end:  # no line starts after the last byte, even if that is a newline
                end, is_end = end - 1, False
            while end > 0:
                start = file.seek(max(0, end - _CHUNK_BYTES))
                chunk = file.read(end - start)
                if (found := chunk.count(b"\n")) >= missing:
                    return [(path, start + len(chunk.rsplit(b"\n", missing)[0]) + 1), *plan]
                missing, end = missing - found, start
        plan.insert(0, (path, 0))
    return plan


async def head(chunks: AsyncIterator[bytes], lines: int) -> AsyncGenerator[bytes]:
    """Yield the chunks up to the end of the first ``lines`` lines."""
    while lines > 0 and (chunk := await anext(chunks, None)) is not None:
        if chunk.count(b"\n") >= lines:
            chunk = chunk.removesuffix(chunk.split(b"\n", lines)[-1])
        lines -= chunk.count(b"\n")
        yield chunk


async def read(
    path: Path,
    *,
    ended: Callable[[], bool],
    clock: Clock,
    tail_lines: int | None = None,
    since_ms: int | None = None,
    timestamps: bool = False,
) -> AsyncGenerator[bytes]:
    """Yield the output in a log, and then new output, until ``ended()`` is true and everything was read.

    Args:
        tail_lines, since_ms: start with at most so many lines, and with none that is older.
        timestamps: whether each line begins with its time.
    """
    try:
        position = await asyncio.to_thread(_start, path, tail_lines, since_ms)
    except FileNotFoundError:
        return
    async for chunk in _Reader(path, position, timestamps=timestamps).chunks(ended, clock, FOLLOW_POLL_S):
        yield chunk


async def follow(
    path: Path, offset: int, *, ended: Callable[[], bool], clock: Clock, poll_s: float = FOLLOW_POLL_S
) -> AsyncGenerator[bytes]:
    """Like :func:`read`, but start at an offset in the current file, and poll every ``poll_s`` seconds."""
    async for chunk in _Reader(path, offset, is_offset=True).chunks(ended, clock, poll_s):
        yield chunk


def _start(path: Path, tail_lines: int | None, since_ms: int | None) -> int:
    """Return the position of the first line to send."""
    with _locked(path, wait=True) as times:
        starts = _starts(path, times)
        oldest = position = min(starts.values())
        if oldest > 0 and times.is_cut_within_lines:  # the beginning of the oldest line is gone
            position += _at(starts, oldest).find(b"\n") + 1
        if tail_lines is not None:
            file, offset = tail(list(starts), tail_lines)[0]
            position = max(position, starts[file] + offset)
        since = None if since_ms is None else times.position_at(since_ms * 1_000_000)
        if since is not None and since > position:
            back = max(position, since - _CHUNK_BYTES)  # a longer line is cut
            before = b""
            while len(before) < since - back and (more := _at(starts, back + len(before))):
                before += more
            position = back + before[: since - back].rfind(b"\n") + 1 if since < times.end else since
        return position


def _starts(path: Path, times: LogTimes) -> dict[Path, int]:
    """Return the position at which each file of a log starts, oldest file first."""
    starts = {path: times.base}
    for file in reversed(generations(path)[:-1]):
        starts = {file: min(starts.values()) - file.stat().st_size, **starts}
    return starts


def _at(starts: dict[Path, int], position: int) -> bytes:
    """Read a chunk at a position, up to the end of the file that contains it."""
    path = next(one for one in reversed(starts) if starts[one] <= position)
    with path.open("rb", buffering=0) as file:
        return os.pread(file.fileno(), _CHUNK_BYTES, position - starts[path])


class _Reader:
    """Reads a log from a position, or from an offset in its current file."""

    def __init__(self, path: Path, position: int, *, is_offset: bool = False, timestamps: bool = False) -> None:
        self._path = path
        self._position = position
        self._is_offset = is_offset
        self._timestamps = timestamps
        self._is_at_line_start = True
        #: The end of the log when the last chunk was read. 0 before the first one.
        self._known_end = 0

    async def chunks(self, ended: Callable[[], bool], clock: Clock, poll_s: float) -> AsyncGenerator[bytes]:
        """Raises StatusError if output is gone that the reader would have got next."""
        while True:
            is_last_round = ended()  # ask first, so that the output before the end is still read
            try:
                while chunk := self._next():
                    yield chunk
            except BlockingIOError:
                await clock.sleep(_BUSY_S)
                continue
            except FileNotFoundError:  # the run was removed, so ``ended`` will be true
                if self._position < self._known_end:
                    raise StatusError(Code.OUT_OF_RANGE, "the log was removed before it was read to its end") from None
            if is_last_round:
                return
            await clock.sleep(poll_s)

    def _next(self) -> bytes:
        with _locked(self._path, wait=False) as times:
            if self._is_offset:
                self._position, self._is_offset = times.base + self._position, False
            if self._position >= times.end:
                return b""
            starts = {self._path: times.base} if self._position >= times.base else _starts(self._path, times)
            start = max(self._position, min(starts.values()))
            if start > self._position and self._known_end:
                why = f"{start - self._position} bytes of the log were rotated away before they were read"
                raise StatusError(Code.OUT_OF_RANGE, f"{why}: read faster, or raise the agent's --log-max-bytes")
            self._known_end = times.end
            data = _at(starts, start)[: times.end - start]
            self._position = start + len(data)
            return self._stamped(data, start, times) if self._timestamps and data else data

    def _stamped(self, data: bytes, position: int, times: LogTimes) -> bytes:
        parts, at = list[bytes](), 0
        while at < len(data):
            end = data.find(b"\n", at) + 1 or len(data)
            if self._is_at_line_start:
                parts += (time_text(times.time_at(position + at)), b" ")
            parts.append(data[at:end])
            self._is_at_line_start, at = data.endswith(b"\n", at, end), end
        return b"".join(parts)
