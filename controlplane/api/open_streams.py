"""The long requests of a replica, and the rules by which the replica ends them. Every protocol registers them here.

- A stale replica ends its watches and refuses new ones, so that no client mistakes old data for the present.
- A replica that sends its clients away ends the streams that never end by themselves. Clients resume them elsewhere.
- Other streams may finish. If they take too long, they end with an error.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from enum import Enum, auto
from typing import Final

from controlplane.base.errors import Code, StatusError

__all__ = ["LeavingError", "OpenStream", "OpenStreams", "StaleError", "StreamKind"]

#: Streams end at this rate, so that their clients do not all return at once. All of them end within the time below.
_ENDS_PER_S: Final = 1_000
_SPREAD_S_MAX: Final = 0.8
_STEP_S: Final = 0.02


class StreamKind(Enum):
    #: Reports changes of the store.
    WATCH = auto()
    #: Another stream that never ends by itself, such as the renewals of a lease.
    ENDLESS = auto()
    #: Carries bytes from or to a pod, and cannot be resumed.
    TRANSFER = auto()


class StaleError(StatusError):
    """The replica may lack acknowledged writes."""

    def __init__(self, why: str) -> None:
        super().__init__(Code.UNAVAILABLE, f"this replica may be out of date ({why}): use another replica")


class LeavingError(StatusError):
    """The replica is about to stop."""

    def __init__(self) -> None:
        super().__init__(Code.UNAVAILABLE, "the control-plane replica is shutting down: try another replica")


class OpenStream:
    """One registered stream. It is interrupted wherever it waits, except between :meth:`hold` and :meth:`release`."""

    def __init__(self, limit: asyncio.Timeout) -> None:
        self._limit = limit
        self._is_held = False
        self.error: StatusError | None = None

    def hold(self) -> None:
        """Begin a part that the client must get completely. Raises the error of a stream that has been ended."""
        if not self._is_held:
            self.release()
            self._is_held = True

    def release(self) -> None:
        """Mark a point from which the client can resume. Raises the error of a stream that has been ended."""
        self._is_held = False
        if self.error is not None:
            raise self.error

    def end(self, error: StatusError) -> None:
        if self.error is None:
            self.error = error
            if not self._is_held:
                self._limit.reschedule(0)


class OpenStreams:
    """The streams of one replica.

    Attributes:
        stale: why the replica may lack acknowledged writes. Empty while it is up to date.
        is_leaving: whether the replica sends its clients away. New watches then end as soon as they are open.
    """

    def __init__(self) -> None:
        self.stale = ""
        self.is_leaving = False
        self._open: dict[OpenStream, StreamKind] = {}

    def check_fresh(self) -> None:
        """Raises StaleError."""
        if self.stale:
            raise StaleError(self.stale)

    @asynccontextmanager
    async def guard(self, kind: StreamKind) -> AsyncIterator[OpenStream]:
        """Register the block as a stream.

        Raises:
            StaleError, LeavingError: the replica has refused or ended the stream.
        """
        if kind is StreamKind.WATCH:
            self.check_fresh()
        stream = OpenStream(limit := asyncio.timeout(None))
        try:
            async with limit:
                self._open[stream] = kind
                if self.is_leaving and kind is not StreamKind.TRANSFER:
                    stream.end(LeavingError())
                yield stream
        except TimeoutError:
            if stream.error is None or not limit.expired():
                raise
            raise stream.error from None
        finally:
            del self._open[stream]

    async def set_stale(self, why: str) -> None:
        """Refuse new watches, and end the open ones. An empty reason lets watches begin again."""
        self.stale = why
        if why:
            await self._end({StreamKind.WATCH}, lambda: StaleError(why))

    async def leave(self) -> None:
        """End the streams that never end by themselves, also those that begin later."""
        self.is_leaving = True
        await self._end({StreamKind.WATCH, StreamKind.ENDLESS}, LeavingError)

    async def break_transfers(self) -> None:
        await self._end({StreamKind.TRANSFER}, LeavingError)

    async def _end(self, kinds: set[StreamKind], error: Callable[[], StatusError]) -> None:
        streams = [stream for stream, kind in self._open.items() if kind in kinds]
        at_once = int(_STEP_S * max(_ENDS_PER_S, len(streams) / _SPREAD_S_MAX)) + 1
        for number, stream in enumerate(streams):
            if number and not number % at_once:
                await asyncio.sleep(_STEP_S)
            if stream in self._open:
                stream.end(error())
