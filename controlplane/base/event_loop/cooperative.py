"""The queue of an event loop's background work, which runs in short slices so that Raft and requests run in between.

All background work shares one budget in each iteration of the loop:

- **Short work** gets :data:`SHORT_US`. It is counted by estimates, so it behaves the same in virtual time. A task calls
  :func:`share_loop` before each step, such as a reconcile or one of a thousand bindings. :func:`wake_in_turn` wakes the
  watches that have events.
- **Long work** gets :data:`LONG_S`, and up to :data:`LONG_S_MAX` on a busy loop. It is timed, and one task continues
  in each slice. A loop uses :class:`CooperativeLoop`. A pure decision about many objects is a generator that yields
  after each object, for :func:`run_cooperatively`. A function on one large object runs in :func:`call_cooperatively`.

Raft applies log entries in a :class:`SlicedCall`, which has its own budget, because all writes wait for it.

Timed work begins as short work, so a small list never waits behind large ones. Caches change between two slices. So a
caller that writes according to a decision must check its expectations before it reads the caches, not after.
"""

from __future__ import annotations

import asyncio
import threading
from collections import deque
from collections.abc import Callable, Generator, Hashable, Iterable, Sequence
from contextvars import copy_context
from functools import partial
from itertools import chain
from typing import Any, Final, TypeVar
from weakref import WeakKeyDictionary

from greenlet import getcurrent, greenlet

from controlplane.base.clock import Clock, SystemClock
from controlplane.base.event_loop.gaps import Gap

__all__ = [
    "LONG_S", "LONG_S_MAX", "SHORT_US", "STEPS_A_PASS", "CooperativeLoop", "Parts", "SlicedCall", "call_cooperatively",
    "has_background_work", "in_steps", "is_cooperative", "let_others_run", "run_cooperatively", "share_loop",
    "steps_of", "wake_in_turn",
]  # fmt: skip

T = TypeVar("T")
#: Work that is divided into parts.
Parts = Generator[None, None, T]

#: The estimated time of all short work in one iteration, and of one step, in microseconds.
SHORT_US: Final = 4_000
_STEP_US: Final = 250
STEPS_A_PASS: Final = SHORT_US // _STEP_US
#: The time of all long work in one iteration. The last part may exceed it.
LONG_S: Final = 0.002
#: On a busy loop, long work gets this share of the time that other work has taken since the previous slice, up to the
#: maximum. Otherwise it would starve.
_BUSY_SHARE: Final = 1 / 2
LONG_S_MAX: Final = 0.02
_MACHINE: Final = SystemClock()


class _BackgroundQueue:
    """The waiting work of one event loop, and the rest of the budget of the current iteration."""

    def __init__(self) -> None:
        self.iteration = 0
        self.short_us = SHORT_US
        self.steps: deque[asyncio.Future[None]] = deque()
        self.wakes: dict[Hashable, deque[tuple[Callable[[], object], int]]] = {}
        self._long: deque[asyncio.Future[float]] = deque()
        #: Whether the time for long work belongs to the tasks that wait for it.
        self._is_long_taken = False
        #: When long and short timed work began in this iteration, by each clock in use. A test may control a clock.
        self._begun_s: dict[tuple[Callable[[], float], bool], float] = {}
        #: When the slice of this iteration ends, by the clock of the task that has waited for it.
        self.slice_end_s: dict[Callable[[], float], float] = {}
        #: The loop's time at which the latest slice should have ended. None: no slice is scheduled.
        self._ended_s: float | None = None
        self._gap = Gap()

    @property
    def is_scheduled(self) -> bool:
        """Whether another slice follows."""
        return self._ended_s is not None

    def schedule(self) -> float:
        """Renew the budget in the next iteration. Return when the latest slice should have ended."""
        if self._ended_s is None:
            loop = asyncio.get_running_loop()
            self._ended_s = loop.time()
            loop.call_soon(self._next_slice)
        return self._ended_s

    def spare_s(self, clock: Clock) -> float:
        """Return the time for long work that is left in this iteration for work that has not waited. So the next phase
        of a list continues in the slice of the previous phase."""
        self.schedule()
        if (end_s := self.slice_end_s.get(clock.monotonic)) is not None:
            return end_s - clock.monotonic()
        return 0.0 if self._is_long_taken else LONG_S - self.elapsed_s(clock, is_long=True)

    def elapsed_s(self, clock: Clock, *, is_long: bool) -> float:
        """Return the time since long or short timed work began in this iteration. It begins with the first call."""
        now_s = clock.monotonic()
        return now_s - self._begun_s.setdefault((clock.monotonic, is_long), now_s)

    def next_long_turn(self, *, has_worked: bool) -> asyncio.Future[float]:
        """Queue long work. The result of the future is the time for which the work may run. A gap follows only a caller
        that has run before, so that small lists pass quickly and do not depend on the machine's speed."""
        ended_s = self.schedule()
        if has_worked:
            self._gap.begin(ended_s)
        self._is_long_taken = True
        self._long.append(asyncio.get_running_loop().create_future())
        return self._long[-1]

    def _next_slice(self) -> None:
        """Renew the budget, and spend it on waiting work. The woken tasks run before the next call."""
        self.iteration += 1
        self.short_us, self._is_long_taken = SHORT_US, bool(self._long)
        self._begun_s.clear()
        self.slice_end_s.clear()
        if not (self.wakes or self.steps or self._long):
            self._ended_s = None
            return
        loop = asyncio.get_running_loop()
        now_s = loop.time()
        if not self._gap.lasts(now_s):
            others_s = now_s - self.schedule()
            if self.steps:  # or new work in the rest of this iteration would always use up the time of the woken tasks
                loop.call_soon(self._begun_s.clear)
            self._begin_steps(reserved_us=SHORT_US // 2)  # neither steps nor watches can starve the others
            self._wake_watches()
            self._begin_steps(reserved_us=0)
            self._ended_s = now_s + (SHORT_US - self.short_us) / 1e6 + self._continue_long_work(others_s)
            if self.wakes:
                self._gap.begin(self._ended_s)
        loop.call_soon(self._next_slice)

    def _wake_watches(self) -> None:
        groups = self.wakes
        while groups and self.short_us > 0:
            group = next(iter(groups))
            waiting = groups.pop(group)
            wake, work_us = waiting.popleft()
            if waiting:
                groups[group] = waiting
            self.short_us -= work_us
            wake()

    def _begin_steps(self, *, reserved_us: int) -> None:
        while self.steps and self.short_us > reserved_us:
            if not (turn := self.steps.popleft()).cancelled():
                self.short_us -= _STEP_US
                turn.set_result(None)

    def _continue_long_work(self, others_s: float) -> float:
        """Wake the next task with long work, and return the time that it gets."""
        while self._long:
            if not (turn := self._long.popleft()).cancelled():
                turn.set_result(min(LONG_S_MAX, max(LONG_S, _BUSY_SHARE * others_s)))
                return turn.result()
        return 0.0


_queues: Final[WeakKeyDictionary[asyncio.AbstractEventLoop, _BackgroundQueue]] = WeakKeyDictionary()


def _queue() -> _BackgroundQueue:
    loop = asyncio.get_running_loop()
    return _queues.get(loop) or _queues.setdefault(loop, _BackgroundQueue())


def has_background_work() -> bool:
    """Whether work that shares the loop runs in this iteration, or waits for its turn."""
    return _queue().is_scheduled


async def share_loop() -> None:
    """Call this before a step of less than a millisecond. It returns at once, or in a later iteration of the loop if
    the budget of this one is spent."""
    queue = _queue()
    queue.schedule()
    if queue.short_us > 0:
        queue.short_us -= _STEP_US
        return
    queue.steps.append(asyncio.get_running_loop().create_future())
    await queue.steps[-1]


def wake_in_turn(group: Hashable, wake: Callable[[], object], work_us: int) -> None:
    """Call ``wake`` in a later iteration of the loop. ``work_us`` estimates the work that it causes. Groups take turns,
    so that a large group does not delay the others."""
    queue = _queue()
    if not queue.wakes:
        queue.schedule()
    queue.wakes.setdefault(group, deque()).append((wake, work_us))


class CooperativeLoop:
    """Lets other tasks run during a long loop that never waits::

    turns = CooperativeLoop(clock)
    for part in parts:
        await turns.give()
        ...
    """

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._queue = _queue()
        #: The iteration in which this work last got time, and the end of that time.
        self._iteration, self._end_s = -1, 0.0

    @property
    def are_over(self) -> bool:
        """Whether this work has used its time."""
        return self._clock.monotonic() > self._end_s

    async def give(self) -> None:
        """Let other tasks run, if they have waited long enough. Call this before each part of the work."""
        if self._iteration == self._queue.iteration:
            if self.are_over:
                await self.pause()
        elif (spare_s := self._queue.spare_s(self._clock)) > 0:
            self._run_for(spare_s)
        else:
            await share_loop()
            while self._queue.elapsed_s(self._clock, is_long=False) > SHORT_US / 1e6:  # parts exceeded their estimate
                await share_loop()
            self._run_for(_STEP_US / 1e6)

    async def pause(self) -> None:
        """Let other tasks run now. Call this before a part that takes a whole slice: such parts run one at a time,
        however many tasks have one."""
        self._run_for(await self._queue.next_long_turn(has_worked=self._iteration >= 0))
        self._queue.slice_end_s[self._clock.monotonic] = self._end_s

    def _run_for(self, seconds: float) -> None:
        self._iteration, self._end_s = self._queue.iteration, self._clock.monotonic() + seconds


async def run_cooperatively[T](parts: Parts[T], clock: Clock) -> T:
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

#: Work on a smaller object takes only some milliseconds, which is as long as one slice.
_LARGE_BYTES: Final = 32 * 1024
#: The items between two calls of :func:`let_others_run`. Deleting this many keys takes about a millisecond.
_STEP_ITEMS = 128
#: Each thread's idle greenlet for a :class:`SlicedCall`, because a new one would slow down every small write.
_spare: Final = threading.local()
#: Each event loop's lock. The task that holds it runs a long call.
_long_calls: Final[WeakKeyDictionary[asyncio.AbstractEventLoop, asyncio.Lock]] = WeakKeyDictionary()


async def call_cooperatively[**P, T](size_bytes: int, function: Callable[P, T], *args: P.args, **kwargs: P.kwargs) -> T:
    """Call a pure function that works on an object of ``size_bytes``. If the object is large, the event loop continues
    whenever the function calls :func:`let_others_run`.

    The function then runs in a greenlet on the loop's thread. So it needs no locks, and the data that it reads changes
    only during :func:`let_others_run`. If the caller is cancelled, the function ends there. Each loop runs only one
    such call at a time, because processing a large object takes ten times its size in memory.
    """
    if size_bytes < _LARGE_BYTES:
        return function(*args, **kwargs)
    async with _long_calls.setdefault(asyncio.get_running_loop(), asyncio.Lock()):
        turns = CooperativeLoop(_MACHINE)
        call = _Call(partial(copy_context().run, function, *args, **kwargs))
        call.turns = turns
        try:
            while True:
                await turns.give()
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
    """Let the event loop run, if this is part of a :func:`call_cooperatively` or a :class:`SlicedCall`, and other tasks
    have waited long enough.

    Never call this while you hold a lock. The loop may need the same lock, and would wait forever.
    """
    call = getcurrent()
    if isinstance(call, _Call) and call.turns.are_over and call.parent is not None:
        call.parent.switch()


def steps_of[T](items: Sequence[T]) -> Iterable[Sequence[T]]:
    """Divide the items into steps, and call :func:`let_others_run` between two steps."""
    return (items,) if len(items) <= _STEP_ITEMS else _steps_of(items)


def _steps_of[T](items: Sequence[T]) -> Iterable[Sequence[T]]:
    for start in range(0, len(items), _STEP_ITEMS):
        if start:
            let_others_run()
        yield items[start : start + _STEP_ITEMS]


def in_steps[T](items: Sequence[T]) -> Iterable[T]:
    """Iterate over the items, and call :func:`let_others_run` from time to time."""
    return items if len(items) <= _STEP_ITEMS else chain.from_iterable(_steps_of(items))


class SlicedCall:
    """Calls a function that pauses at :func:`let_others_run` when its slice of time is over. The owner decides when the
    function continues, so no event loop is needed."""

    def __init__(self, function: Callable[[], None], clock: Clock) -> None:
        self.function = function
        self._clock = clock
        self._end_s = 0.0
        self._paused: _Call | None = None

    @property
    def is_paused(self) -> bool:
        return self._paused is not None

    @property
    def are_over(self) -> bool:
        """Whether the present slice is over."""
        return self._clock.monotonic() >= self._end_s

    def run_until(self, end_s: float) -> None:
        """Continue the paused call, or begin a new one. Exceptions of the function are passed on."""
        call = self._paused or vars(_spare).pop("call", None) or _Call(_call_repeatedly)
        self._paused = None
        self._end_s = end_s
        call.turns = self
        call.gr_context = getcurrent().gr_context
        has_returned = call.switch()
        if has_returned:
            del call.turns
            call.gr_context = None
            _spare.call = call
        else:
            self._paused = call

    def abandon(self) -> None:
        """End a paused call where it is."""
        if self._paused is not None:
            self._paused.throw()
            self._paused = None


def _call_repeatedly() -> None:
    call: Any = getcurrent()
    while True:
        call.turns.function()
        call.parent.switch(True)


class _Call(greenlet):
    """A function call that can pause."""

    turns: CooperativeLoop | SlicedCall
