"""Runs the work that only the leading replica does, for one term at a time."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Coroutine
from typing import TYPE_CHECKING, Any, Final

from controlplane.api.access.token_algorithm import confirm_rs256, store_rs256
from controlplane.api.server import ApiServer
from controlplane.api.stored.relocation import Relocation
from controlplane.base.clock import Clock, SystemClock, run_until_first
from controlplane.base.errors import StatusError
from controlplane.base.event_loop.cancellation import keep_cancellation
from controlplane.client.fence import WAITED_OUT
from controlplane.pb.quarterdeck.v1 import api_pb2
from controlplane.replica.backend import Backend
from controlplane.replica.stand_in import StandIn
from controlplane.store.kv import KVStore

if TYPE_CHECKING:
    from controlplane.controllers.manager import ControllerManager

__all__ = ["LeaderWork", "Manage"]

log = logging.getLogger("quarterdeck.app")

_BOOTSTRAP_RETRY_S: Final = 0.5

#: Runs the controllers of a manager with the fence of a term, until cancelled.
Manage = Callable[[api_pb2.Fence], Coroutine[Any, Any, None]]


class LeaderWork:
    """The leader's work of one replica. Pass changes of leadership to :meth:`on_change`, and keep :meth:`run` running.

    Attributes:
        has_led: set when this replica leads for the first time.
        has_controllers: set by :meth:`use`.
    """

    def __init__(
        self, name: str, backend: Backend, kv: KVStore, api: ApiServer, stand_in: StandIn | None, clock: Clock
    ) -> None:
        self._name = name
        self._backend = backend
        self._api = api
        self._stand_in = stand_in
        self._clock = clock
        confirm_rs256(backend.group)
        self._relocation = Relocation(kv, backend.group, SystemClock())
        #: The term in which this replica leads, according to Raft. None: another replica leads.
        self._led_term: int | None = None
        self._leadership_changed = asyncio.Event()
        #: The leader's work for that term, until it has ended. It may continue for a moment after the term.
        self._leading: asyncio.Task[None] | None = None
        self._controllers: ControllerManager | None = None
        self._manage: Manage | None = None
        self.has_led = asyncio.Event()
        self.has_controllers = asyncio.Event()

    def leads(self) -> bool:
        return self._led_term is not None

    def use(self, controllers: ControllerManager, manage: Manage) -> None:
        """Set the controllers of this process, and the function that runs all others. Both are imported late."""
        self._controllers, self._manage = controllers, manage
        self.has_controllers.set()

    def on_change(self, term: int, leading: bool) -> None:
        """Handle a change of leadership: cancel the work for the previous term, and wake :meth:`run`."""
        self._led_term = term if leading else None
        self._leadership_changed.set()
        if leading:
            self.has_led.set()
        if self._leading is not None:
            self._leading.cancel()

    async def run(self) -> None:
        """Do the leader's work whenever this replica leads. The work for a term begins only when the work for the
        previous term has ended, even if leadership changes quickly."""
        while True:
            await self._leadership_changed.wait()
            self._leadership_changed.clear()
            term = self._led_term
            if term is None:
                continue
            self._leading = asyncio.get_running_loop().create_task(self._lead(term), name=f"leader-of-term-{term}")
            await asyncio.wait({self._leading})
            ended, self._leading = self._leading, None
            if not ended.cancelled():
                ended.result()  # a failure stops the replica

    async def _lead(self, term: int) -> None:
        """Do the leader's work for one term, until cancelled. The work restarts in the same term in two cases: the
        store refused requests, or a restore has replaced the state and with it the key that fences the writes."""
        while True:
            fence = await self._backend.begin_term(term)
            log.info("event=leading name=%s term=%d fence=%d", self._name, term, fence.mod_revision)
            try:
                if await self._bootstrap():
                    await self.has_controllers.wait()
                    assert self._controllers is not None
                    assert self._manage is not None
                    await self._controllers.lead(fence)
                    await run_until_first(
                        self._backend.run_leader_tasks(),
                        self._relocation.run(fence),
                        self._manage(fence),
                    )
            finally:
                with keep_cancellation():
                    if self._controllers is not None:
                        await self._controllers.stop_leading()

    async def _bootstrap(self) -> bool:
        """Create the objects that every cluster has. Return False after a pause if the store refuses at the moment.
        Then the caller must start again.

        Other refusals come from what users have stored or deleted, so they must not stop the leader. The next bootstrap
        creates the missing objects."""
        try:
            await self._api.bootstrap(defaults=self._stand_in is None)
            await store_rs256(self._api.store)
            await self._api.chain.newcomers.notice_stored()
            if self._stand_in is not None:
                await self._stand_in.create_first_objects()
        except StatusError as error:
            if error.code not in WAITED_OUT:
                log.error("event=bootstrap-incomplete reason=%s", error.message)
                return True
            log.warning("event=bootstrap-failed reason=%s", error.message)
            await self._clock.sleep(_BOOTSTRAP_RETRY_S)
            return False
        return True

    async def stop(self) -> None:
        """End the work of the current term, and wait for its end."""
        self._led_term = None
        leading = self._leading
        if leading is not None:
            leading.cancel()
            await asyncio.wait({leading})
