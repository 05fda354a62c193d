"""The asyncio event loop of one simulated process, on the scheduler's virtual time.

This module manages a process's callbacks, timers and helper threads. A pause delays them all, and death discards them.
The loop's time is the process's own clock, whose rate may be wrong. Production code runs on it unchanged, with
asyncio's own tasks and futures.

Work takes no time, unless the processor is slow (``slowdown``). Then each callback takes a fixed time.

Helper threads (``run_in_executor``) are simulated by their effect: each operation happens as a whole, some time after
the request, and one at a time for each executor. :meth:`SimLoop.unfinished` returns those that death interrupts.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable, Coroutine
from contextvars import Context
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Protocol

from tests.sim.disk import PowerLoss
from tests.sim.scheduler import NodeClock, Scheduler

__all__ = ["Network", "SimLoop"]


#: The duration of one loop iteration, so that time also passes for tasks that only yield.
_ROUND_S = 0.00001
#: The processor time of one callback on a slow processor.
_CALLBACK_S = 0.0001
#: The maximum number of iterations without any waiting. No correct code here works for so long.
_SPINS_MAX = 5_000


class Network(Protocol):
    """The network that the loop's sockets use."""

    def listen(self, loop: SimLoop, host: str, port: int, factory: Callable[[], asyncio.Protocol]) -> Any: ...
    async def connect(self, loop: SimLoop, host: str, port: int, factory: Callable[[], asyncio.Protocol]) -> Any: ...


@dataclass(slots=True)
class _Job:
    operation: Callable[[], Any]
    future: asyncio.Future[Any]


if TYPE_CHECKING:
    _Loop = asyncio.BaseEventLoop  # this base class defines every method of the interface
else:
    _Loop = asyncio.AbstractEventLoop


class SimLoop(_Loop):
    """The event loop of one process. ``host`` is its address on the network."""

    def __init__(self, scheduler: Scheduler, clock: NodeClock, host: str, network: Network | None = None) -> None:
        self.host = host
        self.clock = clock
        self.dead = False
        #: Returns the duration of the next operation in a helper thread, in seconds.
        self.operation_s: Callable[[], float] = lambda: 0.0
        #: Called when the machine stops in the middle of a disk operation.
        self.on_power_loss: Callable[[], None] = lambda: None
        #: How many times as long as usual all work takes.
        self.slowdown = 1.0
        #: The time for which the process has run or waited for a processor. A pause does not count.
        self.runnable_s = 0.0
        self._s = scheduler
        self.network = network
        self._ready: deque[asyncio.Handle] = deque()
        self._armed = False
        self._spins = 0
        self._paused_until = 0.0
        self._jobs: list[_Job] = []
        self._busy_until: dict[Any, float] = {}

    # -- life of the process -----------------------------------------------------------------------------------

    def pause(self, until_s: float) -> None:
        """Pause the process, as with SIGSTOP, until this virtual time in seconds."""
        self._paused_until = max(self._paused_until, until_s)

    def work(self, processor_s: float) -> None:
        """Block the loop with a step that needs this much processor time."""
        self.runnable_s += processor_s * self.slowdown
        self.pause(max(self._s.now, self._paused_until) + processor_s * self.slowdown)

    @property
    def paused(self) -> bool:
        return self._s.now < self._paused_until

    def kill(self) -> None:
        """Stop the process for good."""
        self.dead = True
        self._s.bury(asyncio.all_tasks(self))
        self._ready.clear()

    def unfinished(self) -> list[Callable[[], Any]]:
        """Operations of helper threads that were requested and have not happened yet."""
        return [job.operation for job in self._jobs]

    # -- calls from outside the process ------------------------------------------------------------------------

    def post(self, callback: Callable[..., object], *args: Any) -> None:
        """Call the function inside the process, if the process is alive."""
        self.call_soon(callback, *args)

    def spawn(self, work: Callable[[], Coroutine[Any, Any, None]]) -> None:
        """Start a task inside the process."""
        self.post(lambda: self.create_task(work()))

    # -- callbacks and timers ----------------------------------------------------------------------------------

    def time(self) -> float:
        return self.clock.monotonic()

    def call_soon(self, callback: Any, *args: Any, context: Context | None = None) -> asyncio.Handle:  # type: ignore[override]
        handle = asyncio.Handle(callback, args, self, context)
        if not self.dead:
            self._ready.append(handle)
            self._arm()
        return handle

    def call_later(self, delay: float, callback: Any, *args: Any, **options: Any) -> asyncio.TimerHandle:  # type: ignore[override]
        return self.call_at(self.time() + delay, callback, *args, **options)

    def call_at(self, when: float, callback: Any, *args: Any, **options: Any) -> asyncio.TimerHandle:  # type: ignore[override]
        handle = asyncio.TimerHandle(when, callback, args, self, options.get("context"))
        self._s.at(self.clock.virtual(when), lambda: self._due(handle))
        return handle

    def _due(self, handle: asyncio.TimerHandle) -> None:
        if not self.dead and not handle.cancelled():
            self._ready.append(handle)
            self._arm()

    def _timer_handle_cancelled(self, handle: asyncio.TimerHandle) -> None:
        """Ignore the call: the scheduler discards the timer when it is due."""

    def _arm(self) -> None:
        if not self._armed:
            self._armed = True
            self._s.at(self._paused_until, self._run)

    def _run(self) -> None:
        if self.dead:
            return
        if self.paused:
            self._s.at(self._paused_until, self._run)
            return
        ready = self._ready
        if self.slowdown > 1:
            self.work(_CALLBACK_S * len(ready))
        outer = asyncio._get_running_loop()
        asyncio._set_running_loop(self)
        try:
            for _ in range(len(ready)):
                handle = ready.popleft()
                if not handle.cancelled():
                    handle._run()
                if self.dead:
                    return
        finally:
            asyncio._set_running_loop(outer)
        self._spins = self._spins + 1 if ready else 0
        if self._spins > _SPINS_MAX:
            raise AssertionError(f"livelock: {self.host} never waits for anything: {ready[0]}")
        self._armed = bool(ready)
        if ready:
            self._s.after(_ROUND_S, self._run)

    def run_inside(self, action: Callable[[], object]) -> None:
        """Call the function at once, as code of this process."""
        outer = asyncio._get_running_loop()
        asyncio._set_running_loop(self)
        try:
            action()
        finally:
            asyncio._set_running_loop(outer)

    # -- tasks -------------------------------------------------------------------------------------------------

    def create_future(self) -> asyncio.Future[Any]:
        return asyncio.Future(loop=self)

    def create_task(self, coro: Coroutine[Any, Any, Any], **options: Any) -> asyncio.Task[Any]:  # type: ignore[override]
        return asyncio.Task(coro, loop=self, **options)

    def run_in_executor(self, executor: Any, func: Callable[..., Any], *args: Any) -> asyncio.Future[Any]:  # type: ignore[override]
        future = self.create_future()
        job = _Job(lambda: func(*args), future)
        self._jobs.append(job)
        start = max(self._s.now, self._busy_until.get(executor, 0.0))
        self._busy_until[executor] = end = start + self.operation_s()
        self._s.at(end, lambda: self._finish(job))
        return future

    def _finish(self, job: _Job) -> None:
        if self.dead:
            return
        if self.paused:
            self._s.at(self._paused_until, lambda: self._finish(job))
            return
        self._jobs.remove(job)
        future = job.future
        try:
            result = job.operation()
        except PowerLoss:
            self.on_power_loss()
        except Exception as error:  # noqa: BLE001 - the caller that awaits the result gets the error
            if not future.done():
                future.set_exception(error)
        else:
            if not future.done():
                future.set_result(result)

    # -- sockets -----------------------------------------------------------------------------------------------

    async def create_connection(self, factory: Any, host: Any = None, port: Any = None, **options: Any) -> Any:  # type: ignore[override]
        assert self.network is not None
        return await self.network.connect(self, host, port, factory)

    # -- other methods that asyncio needs ----------------------------------------------------------------------

    def get_debug(self) -> bool:
        return False

    def is_running(self) -> bool:
        return True

    def is_closed(self) -> bool:
        return False

    def call_exception_handler(self, context: dict[str, Any]) -> None:
        """End the run: an exception in a callback is a bug in the code under test."""
        error = context.get("exception")
        if error is not None and "never retrieved" not in context.get("message", ""):
            self._s.fail(error)
