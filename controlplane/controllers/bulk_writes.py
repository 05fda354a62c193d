"""Write many objects at once, without flooding the replica.

Statuses, endpoints and verdicts on nodes wait in the replica behind the writes that were sent before them. So all
controllers share one limit for the writes that come in large numbers: those that create pods and delete objects. Each
caller may always have one write in flight, so a large or slow batch never stops the replacement of another pod.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterable
from typing import Final, TypeVar

from controlplane.base.errors import Code
from controlplane.base.event_loop.cancellation import TaskGroup
from controlplane.client.interface import ApiError, UnavailableError

__all__ = ["IN_FLIGHT_MAX", "BulkWrites"]

#: While this many writes are in flight, a caller starts a write only if it has no other.
IN_FLIGHT_MAX: Final = 32

T = TypeVar("T")


class BulkWrites:
    """The bulk writes of all controllers of a manager."""

    def __init__(self) -> None:
        self._in_flight: set[asyncio.Task[None]] = set()

    async def each(self, write: Callable[[T], Awaitable[object]], items: Iterable[T]) -> None:
        """Call ``write`` for each item, and then raise the first error. After a failure of the server, the remaining
        items are left out. Their writes would add to the replica's load, or each wait for the same hanging webhook."""
        own: set[asyncio.Task[None]] = set()
        errors: list[Exception] = []

        async def attempt(item: T) -> None:
            try:
                await write(item)
            except Exception as error:  # noqa: BLE001 - raised when the other writes have ended
                errors.append(error)

        async with TaskGroup() as group:
            for item in items:
                while own and len(self._in_flight) >= IN_FLIGHT_MAX:
                    await asyncio.wait(own, return_when=asyncio.FIRST_COMPLETED)
                if any(map(_is_server_failure, errors)):
                    break
                task = group.create_task(attempt(item))
                for tasks in (own, self._in_flight):
                    tasks.add(task)
                    task.add_done_callback(tasks.discard)
        if errors:
            raise errors[0]


def _is_server_failure(error: Exception) -> bool:
    return isinstance(error, UnavailableError) or (isinstance(error, ApiError) and error.code is Code.INTERNAL)
