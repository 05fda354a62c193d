"""Makes file calls that may block for as long as an NFS server is away."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable
from concurrent.futures import Future

__all__ = ["in_own_thread"]


async def in_own_thread[T](function: Callable[[], T]) -> T:
    """Call a function. Unlike with ``asyncio.to_thread``, blocked calls delay neither other calls nor the exit."""
    future: Future[T] = Future()

    def call() -> None:
        if future.set_running_or_notify_cancel():
            try:
                future.set_result(function())
            except Exception as error:  # noqa: BLE001 - the caller receives it
                future.set_exception(error)

    threading.Thread(target=call, name="slow-call", daemon=True).start()
    return await asyncio.wrap_future(future)
