"""Marks the object that the current step of an event loop works on, in memory that another process can read.

A manager process that is stuck in an endless loop, or runs out of memory, cannot report what it was doing. Its replica
reads the mark after the manager has ended. If two managers in a row ended while they worked on the same object, the
object is quarantined: managers rarely work on it.

Only steps that never return to the event loop matter here. So the mark is set when a step begins and cleared when it
ends. Work that waits has no mark.
"""

from __future__ import annotations

import asyncio
import mmap
import os
import struct
from collections.abc import Callable, Coroutine, Generator, Iterable
from contextvars import ContextVar
from functools import partial
from types import coroutine
from typing import Any, Final, TypeVar

from controlplane.base.clock import Clock, SystemClock

__all__ = ["EXIT_OUT_OF_MEMORY", "EXIT_STALLED", "MARK_BYTES", "QUARANTINE_S", "WorkMarks", "in_steps", "read_mark"]

T = TypeVar("T")

#: Size of the shared memory.
MARK_BYTES: Final = 1024
_LENGTH: Final = struct.Struct("<H")
#: Exit code of a process that ran out of memory while it worked on the marked object.
EXIT_OUT_OF_MEMORY: Final = 77
#: Exit code of a manager that has noticed that it does no work.
EXIT_STALLED: Final = 78
#: Time between two attempts to work on a quarantined object.
QUARANTINE_S: Final = 600.0

#: The object that the current task works on. Tasks that it starts inherit the value.
_WORKING_ON: ContextVar[str] = ContextVar("working_on", default="")


class WorkMarks:
    """Sets the marks of one process.

    Args:
        memory: memory that is shared with the reader. None: there is no reader, and setting marks does nothing.
        quarantined: names of objects on which work starts only after :data:`QUARANTINE_S`.
    """

    def __init__(
        self, memory: mmap.mmap | None = None, quarantined: Iterable[str] = (), clock: Clock | None = None
    ) -> None:
        self._memory = memory
        self._clock = clock or SystemClock()
        #: The time at which work on each quarantined object may start, by name.
        self._quarantined: dict[str, float] = {}
        #: Quarantined objects on which the work has ended normally.
        self.recovered: set[str] = set()
        self.quarantine(quarantined)

    def quarantine(self, names: Iterable[str]) -> None:
        """Replace the quarantined objects, at the beginning of an appointment."""
        self._quarantined = dict.fromkeys(names, self._clock.monotonic() + QUARANTINE_S)
        self.recovered.clear()

    def set(self, name: str) -> None:
        """Mark the object that the current step works on."""
        if self._memory is not None:
            text = name.encode()[: MARK_BYTES - _LENGTH.size]
            self._memory[_LENGTH.size : _LENGTH.size + len(text)] = text
            _LENGTH.pack_into(self._memory, 0, len(text))

    def clear(self) -> None:
        """Remove the mark, because the step does not work on a particular object."""
        if self._memory is not None:
            _LENGTH.pack_into(self._memory, 0, 0)

    def wait_s(self, name: str) -> float:
        """Return the seconds until the process may work on this object. 0 if it is not quarantined."""
        due_s = self._quarantined.get(name)
        return 0.0 if due_s is None else max(0.0, due_s - self._clock.monotonic())

    def went_well(self, name: str) -> None:
        """Record that the work on this object has ended normally."""
        if name in self._quarantined:
            del self._quarantined[name]
            self.recovered.add(name)

    async def run(self, name: str, work: Coroutine[Any, Any, T]) -> T:
        """Await ``work``, and mark each of its steps."""
        if self._memory is None:
            return await work
        token = _WORKING_ON.set(name)
        try:
            return await self._marked(name, work)
        finally:
            _WORKING_ON.reset(token)

    def mark_tasks(self, loop: asyncio.AbstractEventLoop) -> None:
        """Also mark the steps of tasks that are started while the process works on an object."""

        def make(loop: asyncio.AbstractEventLoop, work: Any, **options: Any) -> asyncio.Task[Any]:
            name = _WORKING_ON.get()
            return asyncio.Task(self._marked(name, work) if name else work, loop=loop, **options)

        loop.set_task_factory(make)

    async def _marked(self, name: str, work: Coroutine[Any, Any, T]) -> T:
        return await in_steps(_exit_without_memory(work), partial(self.set, name), self.clear)


async def _exit_without_memory[T](work: Coroutine[Any, Any, T]) -> T:
    try:
        return await work
    except MemoryError:
        os._exit(EXIT_OUT_OF_MEMORY)


@coroutine
def in_steps[T](
    work: Coroutine[Any, Any, T], begin: Callable[[], None], end: Callable[[], None]
) -> Generator[Any, Any, T]:
    """Run ``work`` as ``await`` does. Call ``begin`` before each of its steps, and ``end`` after each."""
    sent: Any = None
    thrown: BaseException | None = None
    while True:
        begin()
        try:
            waits_for = work.send(sent) if thrown is None else work.throw(thrown)
        except StopIteration as done:
            result: T = done.value
            return result
        finally:
            end()
        sent = thrown = None
        try:
            sent = yield waits_for
        except GeneratorExit:
            work.close()
            raise
        except BaseException as error:  # noqa: BLE001 - passed on
            thrown = error


def read_mark(memory: mmap.mmap) -> str:
    """Return the object that the other process works on in its current step, or worked on when it ended. Empty if there
    is no mark."""
    (length,) = _LENGTH.unpack_from(memory, 0)
    return memory[_LENGTH.size : _LENGTH.size + length].decode(errors="replace")
