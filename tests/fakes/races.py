"""Races whose winner the test chooses."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Any

import pytest


def before_next_call(
    monkeypatch: pytest.MonkeyPatch, owner: type, method: str, work: Callable[[], Awaitable[object]]
) -> None:
    """Run ``work`` to its end when an asynchronous method is called next, and only then the method."""
    original = getattr(owner, method)

    async def late(*args: Any, **options: Any) -> Any:
        monkeypatch.setattr(owner, method, original)
        await work()
        return await original(*args, **options)

    monkeypatch.setattr(owner, method, late)
