"""Runs thread jobs inline, for tests that advance a manual clock."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Any

import pytest


def run_thread_jobs_inline(monkeypatch: pytest.MonkeyPatch) -> None:
    """Make ``asyncio.to_thread`` call its function in the event loop's thread.

    A test that advances its clock in a loop needs this. On a busy machine, a virtual timeout can expire before a real
    thread has finished.
    """

    async def inline(function: Callable[..., Any], /, *arguments: Any, **options: Any) -> Any:
        return function(*arguments, **options)

    monkeypatch.setattr(asyncio, "to_thread", inline)
