"""Termination messages: the file in which a container says why it has ended, and the log lines that can replace it."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable
from pathlib import Path
from typing import Final

from controlplane.pb.k8s.core_v1_pb2 import Container
from node.runtime import logs
from node.runtime.base import Mount

__all__ = ["falls_back_to_logs", "make_last_words", "why_ended"]

#: Kubernetes' limits for a termination message, and for the log lines that replace a missing message.
_LAST_WORDS_BYTES_MAX: Final = 4096
_LAST_LINES_BYTES_MAX: Final = 2048
_LAST_LINES_MAX: Final = 80
_LOG_BYTES_MAX: Final = 1 << 20

_Chunks = AsyncIterator[bytes]


def make_last_words(path: Path, container: Container) -> Mount:
    """Create the empty file for the termination message of a run, and return its mount. Raises OSError."""
    path.parent.mkdir(parents=True, exist_ok=True)
    path.touch()
    path.chmod(0o666)  # containers of any user must be able to write to it
    return Mount(container.terminationMessagePath or "/dev/termination-log", path, relabel=True)


def falls_back_to_logs(container: Container) -> bool:
    """Return whether the end of the log replaces the missing termination message of a failed container."""
    return container.terminationMessagePolicy == "FallbackToLogsOnError"


async def why_ended(
    last_words: Path, log_path: Path, *, lines: bool, decode: Callable[[_Chunks], _Chunks] = aiter
) -> str:
    """Return the termination message of a container. If there is none and ``lines`` is true, return the end of its log.
    The result may be empty. ``decode`` converts the content of the log to the program's output."""
    said = b""
    try:
        if last_words.exists():  # noqa: ASYNC240 - a small local file
            with last_words.open("rb") as file:
                said = file.read(_LAST_WORDS_BYTES_MAX)
        if not said and lines:
            plan = logs.tail(logs.generations(log_path), _LAST_LINES_MAX)
            said = b"".join([chunk async for chunk in decode(_chunks(plan))])[-_LAST_LINES_BYTES_MAX:]
            said = said.replace(b"\r\n", b"\n")  # a terminal ends lines in this way
    except OSError:  # the files of an adopted container may be missing
        return ""
    return said.decode(errors="replace")


async def _chunks(plan: logs.Reading) -> _Chunks:
    for path, offset in plan:
        with path.open("rb") as file:
            file.seek(offset)
            yield file.read(_LOG_BYTES_MAX)
