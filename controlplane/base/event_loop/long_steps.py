"""Finds steps of the event loop that take too long, and logs what they worked on.

While one step runs, everything else on the loop waits: heartbeats, elections and requests. uvloop has no hook at the
end of a step, and measuring each step would cost more time than most steps take. So a separate thread queues a
callback on the loop, and checks later whether it has run. The thread sleeps by the processor time of the loop's thread,
and so hardly ever wakes up in an idle process. This finds every step of 0.11 s or longer, and some shorter ones.

A long call into C, such as parsing JSON, holds the interpreter lock, so the thread cannot queue its callback. To find
such steps too, the loop announces when its next timer is due.
"""

from __future__ import annotations

import asyncio
import contextlib
import ctypes
import errno
import logging
import sys
import threading
import time
from collections.abc import Callable, Iterator, Mapping
from functools import lru_cache
from types import CodeType, FrameType
from typing import Any, Final, Self, TypeVar

from prometheus_client import Counter

from controlplane.base.clock import Clock

__all__ = ["LONG_S", "LONG_STEPS", "LongSteps", "work_of", "works_on"]

log = logging.getLogger("quarterdeck.loop")

#: A step is too long if it delays the loop by this time, and also uses this much processor time.
LONG_S: Final = 0.05
#: Processor time of the loop between two checks.
_LOOK_S: Final = 1.02 * LONG_S
_NEVER_S: Final = float("inf")
_LIBC: Final = ctypes.CDLL(None)
_OURS: Final = ("controlplane.", "node.")
_NOT_THE_WORK: Final = frozenset({"controlplane.base.event_loop.cooperative", __name__})

LONG_STEPS: Final = Counter(
    "quarterdeck_loop_long_steps_total", "Steps that blocked the event loop for more than 50 ms of processor time."
)

FunctionT = TypeVar("FunctionT", bound=Callable[..., Any])
#: Returns a description of a function's work for the log, given its arguments and other local variables.
Describe = Callable[[Mapping[str, Any]], str]
_descriptions: Final[dict[CodeType, Describe]] = {}


def works_on(describe: Describe) -> Callable[[FunctionT], FunctionT]:
    """Mark a function that handles a request or an object, so that the log of a long step names it. The description is
    computed only if there is such a step::

        @works_on(lambda said: said["request"].path)
        async def answer(request): ...
    """

    def mark(function: FunctionT) -> FunctionT:
        _descriptions[function.__code__] = describe
        return function

    return mark


class LongSteps:
    """Watches the event loop of the current thread. Use it in a ``with`` block."""

    def __init__(self, clock: Clock, spent_s: Callable[[], float] = time.process_time) -> None:
        """``spent_s`` returns the processor time that this process has used so far."""
        self._clock = clock
        self._spent_s = spent_s
        self._thread_id = threading.get_ident()
        self._ended = threading.Event()
        #: The time when the loop will be back, and the processor time used when the loop announced it.
        self._expected = (_NEVER_S, 0.0)
        self._told = self._expected
        #: The time that the loop announced last.
        self._due_s = _NEVER_S

    def __enter__(self) -> Self:
        has_clock = hasattr(time, "pthread_getcpuclockid") and hasattr(_LIBC, "clock_nanosleep")  # macOS has neither
        arguments = asyncio.get_running_loop(), time.pthread_getcpuclockid(self._thread_id) if has_clock else None
        threading.Thread(target=self._run, args=arguments, name="long-steps", daemon=True).start()
        return self

    def __exit__(self, *_: object) -> None:
        self._ended.set()

    def expect(self, due_s: float) -> None:
        """Announce that the loop will call this method again soon after ``due_s``, unless a long step delays it."""
        self._due_s = due_s
        self._expected = due_s, self._spent_s()

    def _came_back(self) -> None:
        self.expect(self._due_s)

    def _run(self, loop: asyncio.AbstractEventLoop, processor_clock: int | None) -> None:
        while not self._ended.is_set():
            self.look()
            if self._expected[0] > (now_s := self._clock.monotonic()):
                self._expected = now_s, self._spent_s()
                with contextlib.suppress(RuntimeError):  # the loop was closed a moment ago
                    loop.call_soon_threadsafe(self._came_back)
            if processor_clock is None or not _sleep_by(processor_clock, _LOOK_S):
                self._ended.wait(_LOOK_S)

    def look(self) -> None:
        """Count and log the current step once, if it is too long."""
        expected = self._expected
        due_s, spent_s = expected
        is_late = self._clock.monotonic() - due_s > LONG_S
        if expected is self._told or not is_late or self._spent_s() - spent_s < LONG_S:
            return  # the process was paused, or waited for a processor, so no step is too long
        self._told = expected
        LONG_STEPS.inc()
        _log(*work_of(self._thread_id))


def _sleep_by(clock_id: int, seconds: float) -> bool:
    """Sleep for less than a second of this clock. Returns False if the system cannot sleep by the clock."""
    timespec = (ctypes.c_long * 2)(0, round(seconds * 1e9))
    return _LIBC.clock_nanosleep(clock_id, 0, timespec, None) in (0, errno.EINTR)


def work_of(thread_id: int) -> tuple[str, str]:
    """Return what a thread works on, and which function of this project does the work. Unknown values are empty."""
    subject = place = ""
    for one in _outwards(sys._current_frames().get(thread_id)):
        describe, module = _descriptions.get(one.f_code), one.f_globals.get("__name__", "")
        if describe is not None:
            subject = describe(one.f_locals)  # the outermost function overrides the others, because it has the request
        if not place and module.startswith(_OURS) and module not in _NOT_THE_WORK:
            place = f"{module}.{one.f_code.co_qualname}"
    return subject, place


def _outwards(frame: FrameType | None) -> Iterator[FrameType]:
    while frame is not None:
        yield frame
        frame = frame.f_back


@lru_cache(maxsize=1_000)  # the cache prevents repeated log messages
def _log(subject: str, place: str) -> None:
    log.warning(
        "event=long_step subject=%r in=%s: the step blocked the event loop", subject or "unknown", place or "a library"
    )
