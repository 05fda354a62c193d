"""Run the cloud controllers in a replica while it leads. Their writes carry the fence of the current term."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from typing import Final

from controlplane.base.clock import Clock, run_until_first
from controlplane.base.errors import QuarterdeckError
from controlplane.client.caches import Caches, EventSink
from controlplane.client.fenced import FencedClient
from controlplane.client.interface import ApiClient
from controlplane.cloud.manager import CloudControllers
from controlplane.cloud.provider import CloudProvider
from controlplane.controllers.cluster_time import ClusterTime
from controlplane.pb.quarterdeck.v1 import api_pb2

__all__ = ["CloudOfLeader"]

log = logging.getLogger("quarterdeck.cloud")

#: Delay before the controllers start again after a failure, for example if the provider could not be created.
_RETRY_S: Final = 30.0
#: How long a provider may take to end its calls after the term has ended.
#: It is shorter than the time after which a manager counts as stalled.
_END_S: Final = 4.0


class CloudOfLeader:
    """The cloud controllers of a replica. The arguments are those of :class:`CloudControllers`, but the client must
    have no fence."""

    def __init__(
        self,
        provider: Callable[[], CloudProvider],
        client: ApiClient,
        caches: Caches,
        *,
        events: EventSink,
        clock: Clock,
        time: ClusterTime | None = None,
    ) -> None:
        self._caches = caches
        self._clock = clock

        def make() -> tuple[FencedClient, CloudControllers]:
            fenced = FencedClient(client)
            return fenced, CloudControllers(provider, fenced, caches, events=events, clock=clock, time=time)

        self._make = make
        self._client, self._controllers = make()
        self._term: asyncio.Task[None] | None = None

    async def lead(self, fence: api_pb2.Fence) -> None:
        """Start the controllers. Returns at once."""
        await self.stop_leading()
        self._client.grant(fence)
        self._term = asyncio.get_running_loop().create_task(self._work(fence), name="cloud")

    async def stop_leading(self) -> None:
        """Stop the controllers, if they are running."""
        self._client.revoke()
        term, self._term = self._term, None
        if term is not None:
            term.cancel()
            if (await asyncio.wait([term], timeout=_END_S))[1]:
                # The provider does not stop. The client of that term has no fence any more, so it cannot write.
                log.error("event=cloud_controllers_abandoned")
                self._client, self._controllers = self._make()

    async def _work(self, fence: api_pb2.Fence) -> None:
        await self._caches.wait_for(fence.mod_revision)
        while True:
            try:
                await run_until_first(self._controllers.run())  # its own task: a provider may lose a cancellation
            except Exception as error:  # an error in a provider must not stop the replica
                is_bug = not isinstance(error, QuarterdeckError)
                log.error("event=cloud_controllers_ended reason=%s", error, exc_info=is_bug)
            await self._clock.sleep(_RETRY_S)
