"""Lets the timeouts of the running event loop expire at once, in tests with real processes."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

import psutil


def skip_time(seconds: float) -> None:
    loop = asyncio.get_running_loop()
    time = loop.time
    loop.time = lambda: time() + seconds


async def skip_time_until_done(task: asyncio.Task, step_s: float = 30) -> None:
    """Call this only while the task waits for a process that cannot answer, because it expires all other timeouts."""
    for _ in range(100):
        skip_time(step_s)
        if (await asyncio.wait([task], timeout=0.02))[0]:
            return
    await asyncio.wait([task], timeout=60)
    assert task.done(), "the call hangs for ever"


async def child_process(word: str, is_wanted: Callable[[psutil.Process], bool] = lambda _: True) -> psutil.Process:
    """Wait for a descendant with this word in its command line."""
    async with asyncio.timeout(100):
        while True:
            for child in psutil.Process().children(recursive=True):
                try:
                    if word in " ".join(child.cmdline()) and is_wanted(child):
                        return child
                except psutil.NoSuchProcess:
                    continue
            await asyncio.sleep(0)
