"""Run the controllers while this process may write. That is the case in the leading replica, and in the manager process
that it appoints.

:meth:`ControllerManager.lead` receives the fence of the current term: the keys that every write compares.

Nothing is written between ``stop_leading`` (or a refused fence) and the next ``lead``. Work of one term never writes
under the fence of another term, because it has stopped before the next term starts.

A term begins with the keys that changed last before it, because the previous term may have left them unfinished. The
pass over all other keys takes seconds in a large cluster, so it gives way to new events.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import partial

from controlplane.base.clock import Clock
from controlplane.base.event_loop.cancellation import TaskGroup
from controlplane.base.event_loop.work_marks import WorkMarks
from controlplane.base.rand import Rand
from controlplane.client.caches import Caches, EventSink, KindSource, TypedKinds
from controlplane.client.fenced import FencedClient
from controlplane.client.interface import ApiClient
from controlplane.client.workqueue import WorkQueue
from controlplane.controllers.base import Controller, Environment
from controlplane.controllers.cluster_time import ClusterTime
from controlplane.controllers.controller_choice import ControllerChoice
from controlplane.controllers.indexes import add_indexes
from controlplane.pb.quarterdeck.v1 import api_pb2

__all__ = ["ControllerFactory", "ControllerManager"]

log = logging.getLogger("quarterdeck.controllers")

ControllerFactory = Callable[[Environment], Controller]

#: In one iteration of the event loop, the first pass examines at most this many objects and enqueues this many keys.
_OBJECTS_PER_TURN = 256
_KEYS_PER_TURN = 4
#: After a fail-over, recent changes and reconnecting clients get the processor for this time.
_FIRST_PASS_DELAY_S = 1.0


class ControllerManager:
    """Start the controllers at the beginning of a term, and stop them at its end.

    Args:
        client: the API client. The manager adds the fence.
        caches: the shared informers. The manager adds its indexes and handlers, and the caller runs the informers.
        factories: the constructor of each controller: ``all_controllers()`` and any additional ones.
        events: where controllers record Events.
        clock: the source of time.
        rand: the source of randomness.
        kinds: the kinds that the API serves. None means all kinds that have a message type.
        indexes: adds to ``caches`` the indexes that the controllers need.
        choice: which controllers run. None means all.
        marks: tells other processes which object is being reconciled, and knows which objects are quarantined.
        is_large: whether the cluster is so large that the first pass of a term must wait for a moment.
        paces: whether objects with expensive reconciles rest between them (``pacing``).
        time: the time that the controllers share. None: a time that is not stored.
    """

    def __init__(
        self,
        client: ApiClient,
        caches: Caches,
        factories: Sequence[ControllerFactory],
        *,
        events: EventSink,
        clock: Clock,
        rand: Rand,
        kinds: KindSource | None = None,
        indexes: Callable[[Caches], None] = add_indexes,
        marks: WorkMarks | None = None,
        choice: ControllerChoice | None = None,
        is_large: Callable[[], bool] = lambda: False,
        paces: bool = False,
        time: ClusterTime | None = None,
    ) -> None:
        self._paces = paces
        self._is_large = is_large
        self._marks = marks or WorkMarks()
        self._caches = caches
        self._clock = clock
        self._client = FencedClient(client, self._fenced_off)
        indexes(caches)
        time = time or ClusterTime(clock)
        env = Environment(self._client, caches, events, clock, rand, kinds or TypedKinds(), time=time)
        choice = choice or ControllerChoice()
        self._controllers = [one for make in factories if choice.includes((one := make(env)).name)]
        self._queues: dict[str, WorkQueue[str]] = {c.name: WorkQueue(c.name, clock) for c in self._controllers}
        self._term: asyncio.Task[None] | None = None
        self._crash: BaseException | None = None
        self._crashed = asyncio.Event()
        #: Called when the store has refused the fence.
        self.on_fenced: Callable[[], None] = lambda: None

    async def run(self) -> None:
        """Wait until cancelled. If a controller fails outside of ``reconcile``, raise its exception. That is a bug, and
        the process must not continue without controllers."""
        await self._crashed.wait()
        if self._crash is not None:
            raise self._crash

    @property
    def leading(self) -> bool:
        """Whether controllers may write now."""
        return self._client.leading

    @property
    def is_working(self) -> bool:
        """Whether all controllers have their workers, apart from those that may still wait for custom kinds."""
        return all(self._queues[one.name].worker_count or one.reads_all_kinds for one in self._controllers)

    @property
    def queues(self) -> Mapping[str, WorkQueue[str]]:
        """The queue of each controller, by name."""
        return self._queues

    async def lead(self, fence: api_pb2.Fence) -> None:
        """Start a term under this fence. Returns at once; the controllers start when the caches are up to date."""
        await self.stop_leading()
        log.info("controllers are starting fence_revision=%d", fence.mod_revision)
        self._client.grant(fence)
        self._term = asyncio.get_running_loop().create_task(self._work(fence), name="controllers")
        self._term.add_done_callback(self._note_crash)

    async def stop_leading(self) -> None:
        """Stop all writes now, and return when all controllers have stopped."""
        self._client.revoke()
        term, self._term = self._term, None
        if term is not None:
            term.cancel()
            await asyncio.wait([term])
            log.info("controllers stopped")

    def _fenced_off(self) -> None:
        """End the term at once, because the store refused the fence."""
        log.warning("controllers stopped: another controller manager has taken over")
        self.on_fenced()
        if self._term is not None:
            self._term.cancel()

    def _note_crash(self, term: asyncio.Task[None]) -> None:
        if not term.cancelled() and term.exception() is not None:
            self._crash = term.exception()
            self._crashed.set()

    async def _work(self, fence: api_pb2.Fence) -> None:
        await self._caches.wait_for(fence.mod_revision)
        try:
            for controller in self._controllers:
                controller.on_lead()
                controller.attach(self._queues[controller.name].add_after)
            turn, is_large = asyncio.Lock(), self._is_large()
            async with TaskGroup() as group:
                for controller in self._controllers:
                    group.create_task(self._run_one(controller, turn, is_large=is_large))
        finally:
            for controller in self._controllers:
                controller.attach(None)
                controller.on_stop()

    async def _run_one(self, controller: Controller, turn: asyncio.Lock, *, is_large: bool) -> None:
        if controller.reads_all_kinds:
            await self._caches.wait_for_all_kinds()
        queue = self._queues[controller.name]
        async with TaskGroup() as group:
            group.create_task(queue.run_workers(partial(self._reconcile, controller), controller.workers))
            early = queue.waiting()
            if is_large:
                await self._clock.sleep(_FIRST_PASS_DELAY_S)
            group.create_task(_first_pass(controller, queue, turn, early))

    async def _reconcile(self, controller: Controller, key: str) -> float | None:
        name = f"{controller.name}|{key}"
        if (wait_s := max(self._marks.wait_s(name), controller.pacing.rest_s(key))) > 0:
            return wait_s
        work = controller.reconcile(key)
        again_s = await self._marks.run(name, controller.pacing.run(key, work) if self._paces else work)
        self._marks.went_well(name)
        return again_s


async def _first_pass(controller: Controller, queue: WorkQueue[str], turn: asyncio.Lock, early: frozenset[str]) -> None:
    """Enqueue all keys of a controller, a few at a time. So a new event waits for only a few of them.

    Args:
        turn: shared by all controllers, so that only one of them continues in each iteration of the event loop.
        early: keys that were enqueued at the beginning of the term. They are not enqueued again.
    """
    found = _in_portions(controller, early)
    while True:
        async with turn:
            keys = next(found, None)
            if keys is None:
                return
            for key in keys:
                queue.add(key)
            await asyncio.sleep(0)
        if keys:
            await queue.wait_until_taken(keys[-1])


def _in_portions(controller: Controller, early: frozenset[str]) -> Iterator[list[str]]:
    keys: list[str] = []
    for examined, key in enumerate(controller.search_keys(), start=1):
        if key is not None and key not in early:
            keys.append(key)
        if len(keys) == _KEYS_PER_TURN or examined % _OBJECTS_PER_TURN == 0:
            yield keys
            keys = []
    if keys:
        yield keys
