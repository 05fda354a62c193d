"""Work for helper threads, in tests that advance a virtual clock."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Any

import pytest


def run_thread_jobs_inline(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let ``asyncio.to_thread`` call its function at once.

    A test that advances its clock in a loop needs this. On a busy machine, a virtual time limit would end before a real
    thread has started.
    """

    async def inline(function: Callable[..., Any], /, *arguments: Any, **options: Any) -> Any:
        return function(*arguments, **options)

    monkeypatch.setattr(asyncio, "to_thread", inline)
