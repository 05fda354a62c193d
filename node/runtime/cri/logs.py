"""Reads and rotates container logs in the CRI format. Each line has the form ``TIME STREAM TAG TEXT``.

``TIME`` has the format of RFC 3339 with nanoseconds. ``TAG`` begins with ``F`` if the line of the program ends here,
and with ``P`` if it continues in the next line of the log. Runtimes split lines of more than 16 KiB.

The runtime writes the log, and the agent rotates it. The agent renames the file, and asks the runtime to open a new
one. Until then, the runtime continues to write to the renamed file.
"""

from __future__ import annotations

import asyncio
import os
import re
from collections.abc import AsyncGenerator, AsyncIterator, Callable
from contextlib import suppress
from datetime import datetime
from functools import lru_cache
from pathlib import Path
from typing import BinaryIO, Final

from controlplane.base.clock import Clock
from node.runtime import logs
from node.runtime.log_times import time_text

__all__ = ["finish_rotation", "follow", "move_aside", "read"]

#: A longer line is forwarded in parts. Container runtimes do not write such lines.
_LINE_BYTES_MAX: Final = 1 << 20
_CHUNK_BYTES: Final = 64 * 1024
_TIME: Final = re.compile(rb"([\d-]+T[\d:]+)(?:\.(\d{1,9}))?(Z|[-+][\d:]+)")


async def follow(
    path: Path, tail_lines: int | None, *, ended: Callable[[], bool], clock: Clock
) -> AsyncGenerator[bytes]:
    """Yield the content of a log's files, and then appended data, until ``ended()`` is true and everything was read."""
    file = await asyncio.to_thread(_open_at_tail, path, tail_lines)
    try:
        while True:
            # Ask both first: the runtime has finished with a file only once a newer one exists.
            is_last_round, newer = ended(), _open_after(path, file)
            older, file = file, newer or file
            try:
                while older is not None and (chunk := older.read(_CHUNK_BYTES)):
                    yield chunk
            finally:
                if older is not None and newer is not None:
                    older.close()
            if newer is None:
                if is_last_round:
                    return
                await clock.sleep(logs.FOLLOW_POLL_S)
    finally:
        if file is not None:
            file.close()


def _files(path: Path) -> list[Path]:
    """Return the files of a log, oldest first, including one that is being rotated."""
    rotated = [one for one in logs.generations(path) if one != path]
    return rotated + [one for one in (_aside(path), path) if one.exists()]


def _open_at_tail(path: Path, lines: int | None) -> BinaryIO | None:
    """Open the file with the first line to send, at that line. None if the log has no file yet."""
    while files := _files(path):
        with suppress(FileNotFoundError):  # the log was rotated meanwhile
            first, offset = (files[0], 0) if lines is None else logs.tail(files, lines)[0]
            file = first.open("rb", buffering=0)
            file.seek(offset)
            return file
    return None


def _open_after(path: Path, file: BinaryIO | None) -> BinaryIO | None:
    """Open the file that follows an open file of a log, whatever its name is now. None if there is none."""
    with suppress(FileNotFoundError):
        if file is not None and os.path.samestat(os.fstat(file.fileno()), path.stat()):
            return None
    with suppress(FileNotFoundError):  # the run was removed
        files = _files(path)
        is_open = [file is not None and os.path.samestat(os.fstat(file.fileno()), one.stat()) for one in files]
        later = files[is_open.index(True) + 1 :] if True in is_open else files
        return later[0].open("rb", buffering=0) if later else None
    return None


async def read(chunks: AsyncIterator[bytes], *, timestamps: bool = False, since_ms: int = 0) -> AsyncGenerator[bytes]:
    """Yield the output of the program from the content of its log.

    Args:
        chunks: the content of the log file.
        timestamps: whether each line begins with its time.
        since_ms: older lines are left out; 0: all lines are included.
    """
    rest, begins = b"", True
    async for chunk in chunks:
        *lines, rest = (rest + chunk).split(b"\n")
        if len(rest) > _LINE_BYTES_MAX:
            lines.append(rest)
            rest = b""
        printed = []
        for line in lines:
            text, ends = _text(line, timestamps=timestamps and begins, since_ns=since_ms * 1_000_000)
            begins = ends
            printed.append(text)
        if found := b"".join(printed):
            yield found


def _text(line: bytes, *, timestamps: bool, since_ns: int) -> tuple[bytes, bool]:
    """Return the text of a log line, and whether a line of the program ends with it."""
    time, _, after = line.partition(b" ")
    _, _, after = after.partition(b" ")
    tag, separator, text = after.partition(b" ")
    if not separator:
        return (line + b"\n" if line else b""), True  # the line has another format, so return it unchanged
    ends = not tag.startswith(b"P")
    time_ns = _parse_time(time) if timestamps or since_ns else None
    if time_ns is not None and time_ns < since_ns:
        return b"", ends
    stamp = (time if time_ns is None else time_text(time_ns)) + b" " if timestamps else b""
    return stamp + text + (b"\n" if ends else b""), ends


def _parse_time(time: bytes) -> int | None:
    """Return a time in nanoseconds since 1970. None if it is invalid."""
    found = _TIME.fullmatch(time)
    try:
        return _seconds(found[1] + found[3]) * 10**9 + int((found[2] or b"").ljust(9, b"0")) if found else None
    except ValueError:
        return None


@lru_cache(maxsize=16)
def _seconds(time: bytes) -> int:
    return int(datetime.fromisoformat(time.decode()).timestamp())


def move_aside(path: Path, bytes_max: int) -> bool:
    """Rename a log that is longer than ``bytes_max``. Return whether the runtime must open a new one. Raises
    OSError."""
    if path.stat().st_size <= bytes_max:
        return False
    path.replace(_aside(path))
    return True


def finish_rotation(path: Path, files_max: int) -> None:
    """Keep the renamed log as the newest rotated file, with ``files_max`` files in total. If the runtime has not opened
    a new log, undo the renaming. If there is no renamed log, do nothing. Raises OSError."""
    aside = _aside(path)
    if not aside.exists():
        return
    if not path.exists():
        aside.replace(path)
        return
    for number in range(files_max - 1, 0, -1):
        younger = path.with_name(f"{path.name}.{number - 1}")
        if younger.exists():
            younger.replace(path.with_name(f"{path.name}.{number}"))
    aside.unlink(missing_ok=True)  # this file still exists only if ``files_max`` is 1


def _aside(path: Path) -> Path:
    return path.with_name(f"{path.name}.0")
