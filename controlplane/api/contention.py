"""Let the writers of one contended object take turns on this replica.

Writes are optimistic: of several that have read the same version, one commits and the others start again. Once a commit
takes longer than the interval between writes, these repetitions keep each other failing, even after the cause has gone.
So a writer that has lost a race opens a queue for its object, and later writers join it until it is empty.

The queue only saves work. The transaction's comparison keeps writes correct, also against other replicas.
"""

from __future__ import annotations

import asyncio
from collections import deque
from typing import Final

__all__ = ["ContendedObjects", "WriterTurn"]

#: The longest wait for a turn. The writer before may wait for a lost quorum, or for a write of the same object.
_WAIT_S_MAX: Final = 2.0

#: The resource, the namespace and the name of an object.
_Identity = tuple[str, str, str]


class ContendedObjects:
    """The queues of all contended objects. The first writer of each queue has the turn."""

    def __init__(self) -> None:
        self.queues: dict[_Identity, deque[asyncio.Future[None]]] = {}


class WriterTurn:
    """The position of one write in the queue of its object. Call :meth:`end` when the write has ended."""

    __slots__ = ("_identity", "_queues", "_turn")

    def __init__(self, contended: ContendedObjects, identity: _Identity) -> None:
        self._queues = contended.queues
        self._identity = identity
        self._turn: asyncio.Future[None] | None = None

    @property
    def is_contended(self) -> bool:
        """Whether the object has a queue."""
        return self._identity in self._queues

    async def wait(self) -> None:
        """Join the queue, and wait for the writers before this one. Later calls return at once."""
        if self._turn is None:
            self._turn = asyncio.get_running_loop().create_future()
            queue = self._queues.setdefault(self._identity, deque())
            queue.append(self._turn)
            if len(queue) > 1:
                await asyncio.wait((self._turn,), timeout=_WAIT_S_MAX)

    def end(self) -> None:
        """Leave the queue, and pass the turn on."""
        if self._turn is None:
            return
        queue = self._queues[self._identity]
        queue.remove(self._turn)
        self._turn = None
        if not queue:
            del self._queues[self._identity]
        elif not queue[0].done():
            queue[0].set_result(None)
