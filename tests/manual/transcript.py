"""Reads the commands of a tutorial with their output, and compares that output with the output of a run.

In a ``console`` block, a line that starts with ``$`` is a command, and the lines after it are its output. A command for
one of several machines starts with a prompt such as ``m1#``. The page may leave lines out, which it shows as ``…``.
Names, addresses and times differ in each run. So a word with a digit matches any other such word, unless it is a count,
such as ``6/6`` or a number that is alone on its line.
"""

from __future__ import annotations

import re
from dataclasses import dataclass, field

_BLOCK = re.compile(r"^```console\n(.*?)^```$", re.MULTILINE | re.DOTALL)
_COMMAND = re.compile(r"(?:\$|(m\d)#) (.*)")
_OMISSION = "…"


@dataclass
class Step:
    command: str
    shown: list[str] = field(default_factory=list)
    #: Empty for the reader's own computer.
    machine: str = ""

    def missing_in(self, output: str) -> list[str]:
        """Return the lines that the page shows and the output lacks."""
        printed = [_without_variable_words(line) for line in output.splitlines()]
        return [line for line in self.shown if not any(map(_pattern(line).fullmatch, printed))]


def steps_of(page: str) -> list[Step]:
    steps: list[Step] = []
    for line in (line for block in _BLOCK.findall(page) for line in block.splitlines()):
        if typed := _COMMAND.fullmatch(line):
            steps.append(Step(typed[2], machine=typed[1] or ""))
        elif line.strip() not in ("", _OMISSION):
            steps[-1].shown.append(line)
    return steps


def _pattern(shown: str) -> re.Pattern[str]:
    return re.compile(re.escape(_without_variable_words(shown)).replace(_OMISSION, ".*"))


def _without_variable_words(line: str) -> str:
    words = line.split()
    if len(words) == 1 and words[0].isdigit():
        return words[0]
    return " ".join("#" if re.search(r"\d", word) and not re.fullmatch(r"\d+/\d+", word) else word for word in words)
