"""The stories in ``transcripts/`` are true.

A line of a story is a comment, a command, or an indented result of the command above it. ``QD_REWRITE=1`` writes the
present results into the files; then read the difference, and correct the comments.
"""

from __future__ import annotations

import os
from contextlib import closing
from pathlib import Path

import pytest

from tests.unit.raft.transcript import SHORTCUTS, Story

pytestmark = pytest.mark.interpreted
_FILES = sorted(Path(__file__).with_name("transcripts").glob("*.txt"))


def played(text: str) -> str:
    lines = []
    with closing(Story()) as story:
        for line in (one for one in text.splitlines() if not one.startswith(" ")):
            is_command = bool(line) and not line.startswith("#")
            lines += [line, *(f"    {result}" for result in (story.play(line) if is_command else ()))]
    return "\n".join(lines) + "\n"


@pytest.mark.parametrize("file", _FILES, ids=lambda file: file.stem)
def test_playing_a_transcript_reproduces_its_text(file: Path) -> None:
    told = file.read_text()
    happened = played(told)
    if os.environ.get("QD_REWRITE"):
        file.write_text(happened)
    else:
        assert happened == told


@pytest.mark.parametrize("name", SHORTCUTS)
def test_a_transcript_shows_each_shortcut(name: str) -> None:
    assert any(f"takes the shortcut {name}\n" in file.read_text() for file in _FILES)
