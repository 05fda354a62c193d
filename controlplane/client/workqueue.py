"""A queue of keys to reconcile, with deduplication, delays, retries with back-off, and limited concurrency.

It has the same guarantees as the work queue of client-go:

* A key is in the queue at most once, even if it is added several times.
* A key is never processed by two workers at the same time. If it is added while it is being processed, it is processed
  again afterwards.
* If processing a key fails or is cancelled, the key returns to the queue.

So event handlers can add keys at any time. The work function must read the current state instead of relying on the
events.

Two rules prevent the queues from blocking the event loop:

* The workers of all queues together let other tasks run every few milliseconds (:func:`share_loop`).
* The work function may add keys, including the one it processes. If keys only add each other in a loop, without any
  event from outside, they are delayed for longer and longer times.
"""

from __future__ import annotations

import asyncio
import heapq
import logging
from collections import deque
from collections.abc import Awaitable, Callable, Hashable
from contextvars import ContextVar
from typing import Any, Final, TypeVar

from controlplane.base.clock import Clock, wait_event
from controlplane.base.event_loop.cancellation import TaskGroup
from controlplane.base.event_loop.cooperative import share_loop
from controlplane.base.event_loop.long_steps import works_on
from controlplane.base.timing.backoff import doubled
from controlplane.client import metrics
from controlplane.client.fenced import NotLeadingError
from controlplane.client.interface import ApiError, ConflictError, FencedError, UnavailableError, UnreadableError

__all__ = ["CURRENT_QUEUE", "WorkFn", "WorkQueue"]

log = logging.getLogger("quarterdeck.workqueue")

KeyT = TypeVar("KeyT", bound=Hashable)
#: Processes one key. Returns the number of seconds after which to process it again, or None. If it raises, the
#: key is retried with back-off.
WorkFn = Callable[[KeyT], Awaitable[float | None]]

#: The name of the queue whose worker is the current task, or has started it.
CURRENT_QUEUE: ContextVar[str] = ContextVar("current_queue", default="")

#: Maximum wait in seconds when no delayed key is due.
_IDLE_S = 3600.0
#: Length of a chain of keys, each added while the previous one was processed, above which the next key is delayed.
_ROUNDS_FREE: Final = 10


class WorkQueue[KeyT: Hashable]:
    """A named queue of keys.

    Args:
        name: the label of the queue in metrics.
        clock: the clock for delays and durations.
        base_delay_s: the delay after the first failure of a key. It doubles with each further failure.
        max_delay_s: the maximum delay between two attempts.
    """

    def __init__(self, name: str, clock: Clock, *, base_delay_s: float = 0.01, max_delay_s: float = 10.0) -> None:
        self._name = name
        self._clock = clock
        self._base_delay_s = base_delay_s
        self._max_delay_s = max_delay_s
        self._waiting: deque[KeyT] = deque()
        self._dirty: dict[KeyT, float] = {}  # key to process -> since when; a superset of _waiting
        self._processing: dict[KeyT, float] = {}  # key in progress -> since when
        self._failures: dict[KeyT, int] = {}
        self._delayed: dict[KeyT, float] = {}  # key -> when it is due
        self._heap: list[tuple[float, int, KeyT]] = []  # heap of _delayed; outdated entries are skipped
        self._rounds: dict[KeyT, int] = {}  # dirty or delayed key -> length of the chain of keys that led to it
        self._workers: dict[asyncio.Task[Any], int] = {}  # active worker -> chain length of its key
        self._awaited: dict[KeyT, asyncio.Event] = {}  # dirty key -> set when a worker takes it
        self._sequence = 0
        #: The number of workers while :meth:`run_workers` runs, otherwise 0.
        self.worker_count = 0
        self._ready = asyncio.Event()
        self._delays_changed = asyncio.Event()
        self._adds = metrics.QUEUE_ADDS.labels(name)
        self._retries = metrics.QUEUE_RETRIES.labels(name)
        self._depth = metrics.QUEUE_DEPTH.labels(name)
        self._wait = metrics.QUEUE_WAIT.labels(name)
        self._work = metrics.QUEUE_WORK.labels(name)
        metrics.QUEUE_UNFINISHED.labels(name).set_function(self.unfinished_s)
        metrics.QUEUE_LONGEST.labels(name).set_function(self.longest_s)

    def add(self, key: KeyT) -> None:
        """Add a key, unless it is already waiting.

        Keys that only add each other in a loop are delayed.
        """
        rounds = self._rounds_of_caller()
        if rounds <= _ROUNDS_FREE or key in self._dirty:
            self._add(key, rounds)
            return
        if rounds == _ROUNDS_FREE + 1:
            log.warning(
                "key delayed queue=%s key=%s reason=processing the key adds it again and again", self._name, key
            )
        self._rounds[key] = min(rounds, self._rounds.get(key, rounds))
        self.add_after(key, doubled(self._base_delay_s, rounds - _ROUNDS_FREE - 1, self._max_delay_s))

    async def wait_until_taken(self, key: KeyT) -> None:
        """Return when a worker has begun to process ``key``, or at once if the key is not in the queue."""
        if key in self._dirty:
            await self._awaited.setdefault(key, asyncio.Event()).wait()

    def _rounds_of_caller(self) -> int:
        """The chain length for a key that the current task adds. It is 0 if that task is not a worker of this queue."""
        worker = asyncio.current_task() if self._workers else None
        return 0 if worker is None else self._workers.get(worker, -1) + 1

    def _add(self, key: KeyT, rounds: int) -> None:
        self._rounds[key] = min(rounds, self._rounds.get(key, rounds))
        if key in self._dirty:
            return
        self._adds.inc()
        self._dirty[key] = self._clock.monotonic()
        if key not in self._processing:
            self._enqueue(key)

    def add_after(self, key: KeyT, delay_s: float) -> None:
        """Add ``key`` after ``delay_s`` seconds. If it already has a delay, the earlier time counts."""
        if delay_s <= 0:
            self.add(key)
            return
        due = self._clock.monotonic() + delay_s
        if self._delayed.get(key, float("inf")) <= due:
            return
        self._delayed[key] = due
        self._sequence += 1
        heapq.heappush(self._heap, (due, self._sequence, key))
        self._delays_changed.set()

    def retry(self, key: KeyT) -> None:
        """Add ``key`` again after a back-off. The delay doubles with every retry until :meth:`forget` is called."""
        failures = self._failures.get(key, 0)
        self._failures[key] = failures + 1
        self._retries.inc()
        self.add_after(key, doubled(self._base_delay_s, failures, self._max_delay_s))

    def forget(self, key: KeyT) -> None:
        """Reset the back-off of a key after a success."""
        self._failures.pop(key, None)

    def failures(self, key: KeyT) -> int:
        """The number of retries of ``key`` since it was last forgotten."""
        return self._failures.get(key, 0)

    def waiting(self) -> frozenset[KeyT]:
        """The keys that wait for a worker. Keys that are delayed or in progress are not included."""
        return frozenset(self._waiting)

    def __len__(self) -> int:
        """The number of waiting keys. Keys that are delayed or in progress do not count."""
        return len(self._waiting)

    def blockers(self) -> tuple[tuple[KeyT, float], ...]:
        """If keys wait because all workers are occupied: the keys in progress with their start times, oldest first."""
        return tuple(self._processing.items()) if self._waiting and len(self._processing) == self.worker_count else ()

    def unfinished_s(self) -> float:
        """The total time in seconds that all workers have spent on their current keys."""
        now = self._clock.monotonic()
        return sum(now - since for since in self._processing.values())

    def longest_s(self) -> float:
        """The longest time in seconds that a worker has spent on its current key."""
        now = self._clock.monotonic()
        return max((now - since for since in self._processing.values()), default=0.0)

    async def run_workers(self, fn: WorkFn[KeyT], n: int) -> None:
        """Process keys with ``fn`` until cancelled, at most ``n`` at a time.

        After cancellation, waiting keys and keys in progress stay in the queue for the next call. If ``fn`` raises, the
        exception is logged and the key is retried with back-off.

        Raises:
            RuntimeError: other code has cancelled one of the queue's tasks.
        """
        stopped = asyncio.Event()
        async with TaskGroup() as group:
            tasks = [group.create_task(self._release_delayed(), name=f"{self._name}-delays")]
            tasks += [group.create_task(self._worker(fn, stopped), name=f"{self._name}-worker-{i}") for i in range(n)]
            self.worker_count = n
            try:
                await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
            finally:
                self.worker_count = 0
                stopped.set()
            ended = next(task for task in tasks if task.done())
            raise RuntimeError(f"the task {ended.get_name()} was cancelled while its queue was running")

    async def _worker(self, fn: WorkFn[KeyT], stopped: asyncio.Event) -> None:
        worker = asyncio.current_task()
        assert worker is not None
        CURRENT_QUEUE.set(self._name)
        while not stopped.is_set():  # ``fn`` may have lost the cancellation
            key = await self._take()
            self._workers[worker] = self._rounds.pop(key, 0)
            finished = False
            try:
                await self._work_one(fn, key)
                finished = True
            finally:
                del self._workers[worker]
                self._done(key, again=not finished)

    @works_on(lambda said: f"{said['self']._name} {said['key']}")
    async def _work_one(self, fn: WorkFn[KeyT], key: KeyT) -> None:
        try:
            again_s = await fn(key)
        except (ConflictError, UnreadableError) as error:  # the API already reports objects that it cannot read
            log.debug("processing failed, trying again queue=%s key=%s reason=%s", self._name, key, error)
            self.retry(key)
        except (FencedError, NotLeadingError, UnavailableError) as error:
            log.info("processing not possible now, trying again queue=%s key=%s reason=%s", self._name, key, error)
            self.retry(key)
        except ApiError as error:
            log.warning(
                "processing failed, trying again queue=%s key=%s code=%s reason=%s",
                self._name,
                key,
                error.code.name,
                error,
            )
            self.retry(key)
        except Exception:  # a bug that affects one key must not stop the other keys
            log.exception("processing raised an exception, trying again queue=%s key=%s", self._name, key)
            self.retry(key)
        else:
            self.forget(key)
            if again_s is not None:
                self.add_after(key, again_s)

    async def _take(self) -> KeyT:
        await share_loop()
        while not self._waiting:
            self._ready.clear()
            await self._ready.wait()
            await share_loop()
        key = self._waiting.popleft()
        now = self._clock.monotonic()
        self._wait.observe(now - self._dirty.pop(key))
        self._processing[key] = now
        if (taken := self._awaited.pop(key, None)) is not None:
            taken.set()
        self._depth.set(len(self._waiting))
        return key

    def _done(self, key: KeyT, *, again: bool) -> None:
        self._work.observe(self._clock.monotonic() - self._processing.pop(key))
        if again and key not in self._dirty:
            self._dirty[key] = self._clock.monotonic()
        if key in self._dirty:
            self._enqueue(key)

    def _enqueue(self, key: KeyT) -> None:
        self._waiting.append(key)
        self._depth.set(len(self._waiting))
        self._ready.set()

    async def _release_delayed(self) -> None:
        while True:
            self._delays_changed.clear()
            now = self._clock.monotonic()
            while self._heap and self._heap[0][0] <= now:
                due, _, key = heapq.heappop(self._heap)
                if self._delayed.get(key) == due:
                    del self._delayed[key]
                    self._add(key, self._rounds.get(key, 0))
            wait_s = self._heap[0][0] - now if self._heap else _IDLE_S
            await wait_event(self._delays_changed, self._clock, wait_s)
