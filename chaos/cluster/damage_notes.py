"""Notes on disk that say which file of a replica a fault has damaged, so that any process can repair it."""

from __future__ import annotations

from pathlib import Path

__all__ = ["is_same_file", "write_note"]


def write_note(note: Path, text: str) -> None:
    """Write a note atomically, because this process may be killed at any moment."""
    temporary = note.with_suffix(".tmp")
    temporary.write_text(text)
    temporary.replace(note)


def is_same_file(path: Path, inode: str) -> bool:
    """Report whether the path is still the damaged file. The replica may have moved that file away and created a new
    one with its name."""
    return path.exists() and path.stat().st_ino == int(inode)
