"""Calls that never return, and an event loop in which their time limits pass at once."""

from __future__ import annotations

import asyncio
import subprocess
from collections.abc import Coroutine
from typing import Any, NoReturn

import aiohttp
import pytest

from tests.sim.volumes.clock import VirtualLoop


def in_virtual_time[T](work: Coroutine[Any, Any, T]) -> T:
    """Run a coroutine. If it waits without a time limit, the loop fails with "deadlock"."""
    return asyncio.run(work, loop_factory=VirtualLoop)


async def never(*_: Any, **__: Any) -> None:
    await asyncio.Event().wait()


def hung_program(command: Any, *, timeout: float, **_: Any) -> NoReturn:
    """Stand in for ``subprocess.run``, whose caller must give a time limit."""
    raise subprocess.TimeoutExpired(command, timeout)


def silence_http(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let each request of aiohttp wait until the time limit of its session. Nothing is sent."""

    async def request(session: aiohttp.ClientSession, *_: Any, **__: Any) -> None:
        await asyncio.wait_for(never(), session.timeout.total)

    monkeypatch.setattr(aiohttp.ClientSession, "_request", request)
