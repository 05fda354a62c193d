"""Helpers that ``test_store`` shares with other test files."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from types import SimpleNamespace


def a_disk(used: int) -> Callable[[Path], SimpleNamespace]:
    return lambda _: SimpleNamespace(total=100 << 30, used=used << 30, free=(100 - used) << 30)
