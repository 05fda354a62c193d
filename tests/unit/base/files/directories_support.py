"""Helpers that ``test_directories`` shares with other test files."""

from __future__ import annotations

import os
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path


@contextmanager
def deep_tree(place: Path) -> Iterator[None]:
    """A tree that is deeper than Python's recursion limit. Each directory has a file, and the last one has 10,000
    bytes.

    The fixture removes the tree at the end, because pytest cannot."""
    top = place.resolve()
    descriptor = os.open(top, os.O_RDONLY)
    for _ in range(1100):
        os.mkdir("d", dir_fd=descriptor)
        inner = os.open("d", os.O_RDONLY, dir_fd=descriptor)
        os.close(os.open("file", os.O_CREAT | os.O_WRONLY, dir_fd=inner))
        os.close(descriptor)
        descriptor = inner
    os.write(file := os.open("file", os.O_WRONLY, dir_fd=descriptor), b"x" * 10_000)
    os.close(file)
    os.close(descriptor)
    try:
        yield
    finally:
        subprocess.run(["rm", "-rf", str(top / "d")], check=True)
