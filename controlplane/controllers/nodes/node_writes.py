"""Run the writes about nodes in the background, so that slow writes never delay the next verdicts."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import Final

__all__ = ["Job", "NodeWrites"]

#: All writes about one node.
Job = Callable[[], Awaitable[None]]
#: The number of jobs that run at the same time. Writes that are in flight together share a log entry.
_PARALLEL: Final = 32


class NodeWrites:
    """A queue with at most one job for each node. A new plan replaces all jobs that have not begun."""

    def __init__(self) -> None:
        self._waiting: dict[str, Job] = {}
        self._running: dict[str, asyncio.Task[None]] = {}
        self._error: Exception | None = None

    def is_busy(self, node: str) -> bool:
        """Whether the job of a node runs."""
        return node in self._running

    def plan(self, jobs: dict[str, Job]) -> None:
        """Replace the waiting jobs. No node in ``jobs`` may be busy. Raises the error of a job that has failed since
        the last call."""
        if (error := self._error) is not None:
            self._error = None
            raise error
        self._waiting = jobs
        self._begin()

    def cancel(self) -> None:
        """Drop the waiting jobs, and cancel the running ones."""
        self._waiting = {}
        self._error = None
        for task in self._running.values():
            task.cancel()

    def _begin(self) -> None:
        while self._waiting and len(self._running) < _PARALLEL:
            self._start(next(iter(self._waiting)))

    def _start(self, node: str) -> None:
        self._running[node] = asyncio.create_task(self._run(self._waiting.pop(node)))
        self._running[node].add_done_callback(lambda _: self._ended(node))

    async def _run(self, job: Job) -> None:
        try:
            await job()
        except Exception as error:  # noqa: BLE001 - the next plan raises it
            self._error = self._error or error

    def _ended(self, node: str) -> None:
        del self._running[node]
        self._begin()
