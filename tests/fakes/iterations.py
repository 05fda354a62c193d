"""Lets the other tasks of a test run."""

from __future__ import annotations

import asyncio


async def run_iterations(count: int) -> None:
    """Run this many iterations of the event loop, but skip those in which nothing can happen.

    Only for tests on a manual clock, whose code starts no threads other than those of ``asyncio.to_thread``.
    """
    loop = asyncio.get_running_loop()
    for _ in range(count):
        await asyncio.sleep(0)
        if _is_idle(loop):
            return


def _is_idle(loop: asyncio.AbstractEventLoop) -> bool:
    """Whether the loop has no callback, timer or thread, and no socket but its own. No public API tells this."""
    return (
        type(loop) is asyncio.SelectorEventLoop
        and not (loop._ready or loop._scheduled or loop._default_executor)
        and len(loop._selector.get_map()) == 1
    )
