"""Informers that are shared by all components of a process, with one informer for each kind.

Informers of typed kinds must be requested before ``run``. Informers of custom kinds can be added and removed at any
time. Each component can add its own handlers and indexes.
"""

from __future__ import annotations

import asyncio
from collections.abc import Coroutine
from typing import Any, cast

from controlplane.base.clock import Clock, wait_event
from controlplane.base.event_loop.cancellation import TaskGroup
from controlplane.base.rand import Rand
from controlplane.client import metrics
from controlplane.client.informer import Informer
from controlplane.client.interface import ApiClient
from controlplane.kube.kinds import KindInfo, info_of
from controlplane.kube.objects import ObjT

__all__ = ["CATCH_UP_S", "SharedInformers"]

#: Maximum time that a new leader waits until its caches show all changes from before its term.
CATCH_UP_S = 0.1
_CATCH_UP_STEP_S = 0.01
#: A kind that cannot be listed, for example because its conversion webhook is down, delays others only this long.
_ALL_KINDS_S = 30.0


class SharedInformers:
    """The informers of a process. Implements :class:`~controlplane.client.caches.Caches`."""

    def __init__(self, client: ApiClient, *, clock: Clock, rand: Rand) -> None:
        self._client = client
        self._clock = clock
        self._rand = rand
        self._informers: dict[Any, Informer[Any]] = {}
        self._tasks: TaskGroup | None = None
        self._running: dict[Any, asyncio.Task[None]] = {}

    def of(self, kind: type[ObjT]) -> Informer[ObjT]:
        """The informer of a kind for all namespaces. It is created on first use.

        Raises:
            RuntimeError: a new typed kind was requested while the informers are running.
        """
        informer = self._informers.get(kind)
        if informer is None:
            if self._tasks is not None and not isinstance(kind, KindInfo):
                raise RuntimeError(f"there is no informer of {kind.__name__}: request all kinds before run()")
            informer = Informer(self._client, kind, clock=self._clock, rand=self._rand)
            self._informers[kind] = informer
            self._start(kind)
        return cast("Informer[ObjT]", informer)

    async def run(self) -> None:
        """Keep all caches up to date until cancelled. An exception of a handler is raised here. A later call continues
        where this one has ended."""
        async with TaskGroup() as self._tasks:
            try:
                for kind in self._informers:
                    self._start(kind)
                await asyncio.Event().wait()
            finally:
                self._tasks = None  # a group that waits for its cancelled tasks refuses new ones

    def all(self) -> list[tuple[KindInfo, Informer[Any]]]:
        """All informers with their kinds."""
        return [(info_of(kind), informer) for kind, informer in self._informers.items()]

    def _start(self, kind: Any) -> None:
        if self._tasks is not None:
            name = f"informer-{info_of(kind).resource}"
            self._running[kind] = self._tasks.create_task(self._informers[kind].run(), name=name)

    def spawn(self, work: Coroutine[Any, Any, None], name: str) -> None:
        """Start a task on behalf of a handler. The task is cancelled when the informers stop. If it fails, the
        informers stop too, as they do when a handler fails."""
        if self._tasks is None:
            raise RuntimeError("the informers are not running")
        self._tasks.create_task(work, name=name)

    def forget(self, kind: KindInfo) -> None:
        """Stop the informer of a kind that no longer exists."""
        self._informers.pop(kind, None)
        metrics.INFORMER_RELISTS.remove(kind.resource)
        metrics.INFORMER_WATCHES.remove(kind.resource)
        task = self._running.pop(kind, None)
        if task is not None:
            task.cancel()

    async def wait_synced(self) -> None:
        """Wait until the caches of all typed kinds have their first list. Other kinds are not included, because no
        urgent decision depends on them. Deferred informers are not started."""
        for informer in self._typed():
            if not informer.is_deferred:
                await informer.wait_synced()

    async def wait_for_all_kinds(self) -> None:
        """Wait until the caches of all kinds have their first list, but at most for 30 s."""
        deadline = self._clock.monotonic() + _ALL_KINDS_S
        for kind, informer in list(self._informers.items()):
            if kind in self._informers:
                await wait_event(informer.synced, self._clock, deadline - self._clock.monotonic())

    def revision(self) -> int:
        """The revision up to which the caches of all typed kinds have delivered all events."""
        return min((informer.resource_version for informer in self._typed()), default=0)

    def _typed(self) -> list[Informer[Any]]:
        return [informer for kind, informer in self._informers.items() if not isinstance(kind, KindInfo)]

    async def wait_for(self, revision: int) -> None:
        """Wait until the caches have their first list and show all changes up to ``revision``.

        A new leader calls this with the revision at which its term began. If a watch receives no events, its progress
        may be unknown, so this returns after CATCH_UP_S anyway. A manager process has caught up exactly before
        (``manager.standby``). Deferred informers are started.
        """
        for informer in self._typed():
            await informer.wait_synced()
        deadline = self._clock.monotonic() + CATCH_UP_S
        while self.revision() < revision and self._clock.monotonic() < deadline:
            await self._clock.sleep(_CATCH_UP_STEP_S)
