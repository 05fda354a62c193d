"""Finds tracebacks and internal errors in logs. Each one shows a bug, even if no client has noticed it."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path
from typing import Final

__all__ = ["LogReader", "LogWatch", "summary", "unexpected_errors"]

_RECORD: Final = re.compile(r"\d{4}-\d\d-\d\dT")
_TRACEBACK: Final = re.compile(
    r"^(?:(?:  \+ Exception Group )?Traceback \(most recent call last\):$|Fatal Python error: )", re.MULTILINE
)
#: Python prints one of these lines between the tracebacks of an exception and of its cause.
_CHAIN: Final = ("During handling of the above exception", "The above exception was the direct cause")
#: Kubernetes' API also calls the failure of a user's webhook an internal error.
_INTERNAL_ERROR: Final = re.compile(r"internal error(?! occurred: failed calling webhook)", re.IGNORECASE)
#: Some releases of Python log a traceback if the handler of a stream server's connection is cancelled.
_PYTHON_BUG: Final = (
    r"\A.*Exception in callback StreamReaderProtocol\.connection_made\.<locals>\.callback\(<Task cancel"
)
_SUMMARY_CHARS_MAX: Final = 200


class LogReader:
    """Reads the text that is added to a log after the reader was created, or the whole log with ``from_start``. The
    log may be missing or get truncated."""

    #: This many bytes before the offset show whether the file still has the text that was read.
    _OVERLAP: Final = 256

    def __init__(self, path: Path, *, from_start: bool = False) -> None:
        self.path = path
        self._offset, self._last = 0, b""
        if path.is_file() and not from_start:
            self._offset = max(0, path.stat().st_size - self._OVERLAP)
            self.read()

    def read(self) -> str:
        """Return the text since the last call."""
        try:
            with self.path.open("rb") as log:
                log.seek(self._offset - len(self._last))
                if log.read(len(self._last)) != self._last:
                    self._last = b""
                    log.seek(0)
                added = log.read()
                self._offset = log.tell()
        except FileNotFoundError:
            return ""
        self._last = (self._last + added[-self._OVERLAP :])[-self._OVERLAP :]
        return added.decode(errors="replace")


class LogWatch:
    """Searches the logs of a cluster for new errors. ``paths`` lists the logs, which change with the processes."""

    def __init__(self, paths: Callable[[], Iterable[Path]]) -> None:
        self._paths = paths
        self._readers = {path: LogReader(path) for path in paths()}

    def errors(self, provoked: Iterable[str] = ()) -> list[tuple[Path, str]]:
        """Return the unexpected errors since the last call, each with its log."""
        for path in set(self._paths()) - self._readers.keys():
            self._readers[path] = LogReader(path, from_start=True)
        provoked = tuple(provoked)
        return [
            (log.path, error) for log in self._readers.values() for error in unexpected_errors(log.read(), provoked)
        ]


def unexpected_errors(log: str, provoked: Iterable[str] = ()) -> list[str]:
    """Return the records that have a traceback or an internal error, and match no regular expression in
    ``provoked``."""
    patterns = [re.compile(pattern) for pattern in (*provoked, _PYTHON_BUG)]
    errors = filter(_has_error, _records(log)) if _has_error(log) else ()
    return [error for error in errors if not any(pattern.search(error) for pattern in patterns)]


def summary(error: str) -> str:
    """Shorten a record to its first line and its exception."""
    lines = [line.lstrip(" |") for line in error.splitlines() if line.strip(" +-")]
    return " … ".join(line[:_SUMMARY_CHARS_MAX] for line in dict.fromkeys((lines[0], lines[-1])))


def _has_error(text: str) -> bool:
    return bool(_TRACEBACK.search(text) or _INTERNAL_ERROR.search(text))


def _records(log: str) -> Iterator[str]:
    """Split a log into records. A second traceback starts a new one, so that an expected error cannot hide a crash."""
    lines: list[str] = []
    has_traceback = False
    for line in filter(None, log.split("\n")):
        if _RECORD.match(line) or (has_traceback and _TRACEBACK.match(line) and not lines[-1].startswith(_CHAIN)):
            yield "\n".join(lines)
            lines, has_traceback = [], False
        lines.append(line)
        has_traceback = has_traceback or bool(_TRACEBACK.match(line))
    yield "\n".join(lines)
