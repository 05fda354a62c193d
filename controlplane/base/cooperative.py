"""Runs long work on the event loop in short steps, so that other tasks such as requests and elections can run in
between.

A decision that examines many objects is written as a generator, which yields after each object and returns the
decision. So the decision stays pure, and its caller gives other tasks time to run. The caches change in the meantime.
So a caller that writes according to the decision must check its expectations before it reads the caches, not after.

A function that works on one large object, such as the validation of a definition of one megabyte, is called with
:func:`call_cooperatively`. Other tasks can run whenever the function calls :func:`let_others_run`, directly or
indirectly.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable, Generator
from contextvars import copy_context
from functools import partial
from typing import Any, Final, ParamSpec, TypeVar
from weakref import WeakKeyDictionary

from greenlet import getcurrent, greenlet

from controlplane.base.clock import Clock, SystemClock
from controlplane.base.gaps import Gap

__all__ = ["CooperativeLoop", "Parts", "call_cooperatively", "is_cooperative", "let_others_run", "run_cooperatively"]

P = ParamSpec("P")
T = TypeVar("T")
#: Work that is divided into parts.
Parts = Generator[None, None, T]

#: The usual time for which all such work together may run before other tasks run. The last part may exceed it.
_STEP_S: Final = 0.002
#: On a busy loop, a step lasts for this share of the time since the previous one. Otherwise long work would starve.
_BUSY_SHARE: Final = 1 / 3
#: The most time that this adds to a step.
_EXTRA_S_MAX: Final = 0.018
#: The longest gap between two steps.
_GAP_S: Final = 0.004
_MACHINE: Final = SystemClock()


class _Crowd:
    """All tasks with long work on one event loop. They share one step in each iteration of the loop. Between
    iterations, the loop handles timers and sockets."""

    def __init__(self) -> None:
        self._begun_s: float | None = None
        self._extra_s = 0.0
        #: When the latest step ended that left work undone.
        self._paused_s = float("-inf")
        self._gap = Gap(_GAP_S)
        #: The clock of the task that began the gap. In virtual time, a gap must not depend on the machine's speed.
        self._gap_clock: Clock = _MACHINE
        #: Futures of the tasks that wait to continue. The first one continues in the next iteration.
        self._waiting: deque[asyncio.Future[None]] = deque()

    def step_is_over(self, now_s: float) -> bool:
        """Return whether the step of this iteration has used its time."""
        return now_s - self._begin(now_s) > _STEP_S + self._extra_s

    def resume(self, now_s: float, waiting_since_s: float) -> None:
        """Begin the step of a task that has waited. The longer other work has run meanwhile, the longer the step."""
        self._begin(now_s)
        share_s = _BUSY_SHARE * (now_s - max(waiting_since_s, self._paused_s))
        self._extra_s = min(_EXTRA_S_MAX, max(0.0, share_s - _STEP_S))

    def _begin(self, now_s: float) -> float:
        """Return when the step of this iteration began. It begins with the first call."""
        if self._begun_s is None:
            self._begun_s = now_s
            asyncio.get_running_loop().call_soon(self._end)
        return self._begun_s

    def _end(self) -> None:
        self._begun_s, self._extra_s = None, 0.0

    def __len__(self) -> int:
        return len(self._waiting)

    async def wait(self, clock: Clock, *, has_worked: bool) -> None:
        """Wait until the caller may continue. A gap follows only a caller that has used a step, so that thousands of
        callers with little work pass quickly."""
        loop = asyncio.get_running_loop()
        turn = loop.create_future()
        self._waiting.append(turn)
        if has_worked:
            self._gap_clock, self._paused_s = clock, clock.monotonic()
            self._gap.begin(self._paused_s)
        if len(self._waiting) == 1:
            loop.call_soon(self._next)
        await turn

    def _next(self) -> None:
        while self._waiting and self._waiting[0].done():  # the task has already run, or was cancelled
            self._waiting.popleft()
        if self._waiting:
            if not self._gap.lasts(self._gap_clock.monotonic()):
                self._waiting[0].set_result(None)
            asyncio.get_running_loop().call_soon(self._next)


_crowds: Final[WeakKeyDictionary[asyncio.AbstractEventLoop, _Crowd]] = WeakKeyDictionary()


class CooperativeLoop:
    """Lets other tasks run during a long loop that never waits::

    turns = CooperativeLoop(clock)
    for part in parts:
        await turns.give()
        ...
    """

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._crowd = _crowds.setdefault(asyncio.get_running_loop(), _Crowd())
        self._has_waited = False

    @property
    def are_over(self) -> bool:
        """Whether other tasks have waited long enough."""
        return self._crowd.step_is_over(self._clock.monotonic())

    async def give(self) -> None:
        """Let other tasks run, if they have waited long enough. Call this before each part of the work."""
        if self.are_over or (self._crowd and not self._has_waited):
            await self.pause()

    async def pause(self) -> None:
        """Let other tasks run now. Call this before a part that takes a whole step: such parts run one at a time,
        however many tasks have one."""
        since_s = self._clock.monotonic()
        await self._crowd.wait(self._clock, has_worked=self._has_waited)
        self._crowd.resume(self._clock.monotonic(), since_s)
        self._has_waited = True


async def run_cooperatively(parts: Parts[T], clock: Clock) -> T:
    """Run all parts of some work, and return its result."""
    turns = CooperativeLoop(clock)
    while True:
        await turns.give()
        try:
            next(parts)
        except StopIteration as done:
            result: T = done.value
            return result


# -- one long call --------------------------------------------------------------------------------------------------

#: Work on a smaller object takes only some milliseconds, which is as long as one step.
_LARGE_BYTES: Final = 32 * 1024
#: Each event loop's lock. The task that holds it runs a long call.
_long_calls: Final[WeakKeyDictionary[asyncio.AbstractEventLoop, asyncio.Lock]] = WeakKeyDictionary()


async def call_cooperatively(size_bytes: int, function: Callable[P, T], *args: P.args, **kwargs: P.kwargs) -> T:
    """Call a pure function that works on an object of ``size_bytes``. If the object is large, the event loop continues
    whenever the function calls :func:`let_others_run`.

    The function then runs in a greenlet on the loop's thread. So it needs no locks, and the data that it reads changes
    only during :func:`let_others_run`. If the caller is cancelled, the function ends there. Each loop runs only one
    such call at a time, because processing a large object takes ten times its size in memory.
    """
    if size_bytes < _LARGE_BYTES:
        return function(*args, **kwargs)
    async with _long_calls.setdefault(asyncio.get_running_loop(), asyncio.Lock()):
        call = _Call(partial(copy_context().run, function, *args, **kwargs), CooperativeLoop(_MACHINE))
        try:
            while True:
                await call.turns.give()
                result: T = call.switch()
                if call.dead:
                    return result
        finally:
            while call:  # it has started and not ended
                call.throw()


def is_cooperative() -> bool:
    """Whether other tasks can run during the current function, because it is part of a :func:`call_cooperatively` with
    a large object."""
    return isinstance(getcurrent(), _Call)


def let_others_run() -> None:
    """Let the event loop run, if this is part of a :func:`call_cooperatively` and other tasks have waited long enough.

    Never call this while you hold a lock. The loop may need the same lock, and would wait forever.
    """
    call = getcurrent()
    if isinstance(call, _Call) and call.turns.are_over and call.parent is not None:
        call.parent.switch()


class _Call(greenlet):
    """A function call that can pause."""

    def __init__(self, function: Callable[[], Any], turns: CooperativeLoop) -> None:
        super().__init__(function)
        self.turns = turns
