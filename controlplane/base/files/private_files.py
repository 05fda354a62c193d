"""Writes files that other accounts of this machine cannot read."""

from __future__ import annotations

import os
from pathlib import Path

__all__ = ["open_private", "write_private_text"]


def open_private(path: str, flags: int) -> int:
    """An ``opener`` for the built-in ``open``. Only the owner can read a file that it creates."""
    return os.open(path, flags, 0o600)


def write_private_text(path: Path, text: str) -> None:
    """Write a file that only its owner can read. The permissions of an existing file are corrected. Raises OSError."""
    # JSON can contain half of a surrogate pair, which UTF-8 cannot encode.
    with open(path, "w", encoding="utf-8", errors="replace", opener=open_private) as file:
        os.fchmod(file.fileno(), 0o600)
        file.write(text)
