"""Finds the error in the output of an operator that has failed."""

from __future__ import annotations

import re
import tempfile
from typing import Final

__all__ = ["explain_output"]

_LINES_MAX: Final = 8
_LINE_CHARS_MAX: Final = 600
_COLOUR: Final = re.compile(r"\x1b\[[0-9;]*m")
#: A heading of the help that Go's flag, cobra and argparse print, with the indented lines below it.
_USAGE: Final = re.compile(
    r"^(?:usage\b.*|(?:global )?flags:|available commands:|aliases:|examples:|options:)\n(?:[ \t].*\n|\n)*",
    re.IGNORECASE | re.MULTILINE,
)
#: The frames in the stack traces of Go, Java and Python.
_FRAME: Final = re.compile(
    r"^(?:\S.*\n\t\S+\.(?:go|s):\d+.*\n|goroutine \d+ .*\n|\s+at \S.*\n|Traceback \(.*\n| +File \".*\n(?: {4}.*\n)*)",
    re.MULTILINE,
)
_ERROR: Final = re.compile(
    r"(?i:error|fatal|panic|exception|failed|unable to|cannot|invalid|unknown (?:flag|command)|not defined)|^[EF]\d{4} "
)
_HARMLESS: Final = re.compile(r"\b(?:INFO|DEBUG)\b|level\W{1,3}(?:info|debug)|^I\d{4} ")


def explain_output(log: str) -> str:
    """Return the lines to append to the message about a failure. If they leave out a part of the log, the whole log is
    written to a temporary file, which they name."""
    whole = [line for line in _COLOUR.sub("", log).splitlines() if line.strip()]
    if not whole:
        return ""
    text = "".join(f"{line[:_LINE_CHARS_MAX]}\n" for line in whole)
    if len(whole) <= _LINES_MAX and max(map(len, whole)) <= _LINE_CHARS_MAX:
        return f"\nThe operator's output is:\n{text.rstrip()}"
    lines = _FRAME.sub("", _USAGE.sub("", text)).splitlines() or text.splitlines()
    errors = list(dict.fromkeys(line for line in lines if _ERROR.search(line) and not _HARMLESS.search(line)))
    if len(errors) > _LINES_MAX:  # the first error is often the cause, and the last one has ended the operator
        errors[_LINES_MAX // 2 : -_LINES_MAX // 2] = ["..."]
    heading = "The errors in the operator's output are:" if errors else "The operator's output ends with:"
    return "\n".join(["", heading, *(errors or lines[-_LINES_MAX:]), _keep(log)])


def _keep(log: str) -> str:
    try:
        with tempfile.NamedTemporaryFile(prefix="quarterdeck-operator-", suffix=".log", delete=False) as file:
            file.write(log.encode(errors="backslashreplace"))
    except OSError as error:
        return f"The whole output could not be saved: {error.strerror}"
    return f"The whole output is in {file.name}"
