"""Finds the nodes of a large cluster whose agents are between two replicas.

When a replica fails, hundreds of agents connect to the others, which takes seconds. Their nodes stay Ready meanwhile,
but start no pod. So the scheduler uses such a node only for a pod that fits no other.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Awaitable, Callable, Collection
from typing import Final

from controlplane.base.clock import Clock
from controlplane.base.timing.default_timeouts import NODE_HEARTBEAT_S, heartbeat_interval_s
from controlplane.client.interface import ApiError
from controlplane.pb.k8s.core_v1_pb2 import Node

__all__ = ["ConnectedNodes", "MovingNodes"]

log = logging.getLogger("quarterdeck.scheduler")

#: Returns the nodes whose agents are connected. It returns none if that is unknown. Raises ApiError.
ConnectedNodes = Callable[[], Awaitable[Collection[str]]]
_FRESH_S: Final = 0.5
#: A new leader at first knows only its own agents. Fewer nodes than this would be crowded with all new pods.
_CONNECTED_MIN: Final = 50


class MovingNodes:
    """``names`` has the result of the last :meth:`refresh`. It is empty in a small cluster, whose moves are quick."""

    def __init__(self, connected: ConnectedNodes | None, clock: Clock) -> None:
        self._connected, self._clock = connected, clock
        self._with_agent: set[str] = set()
        self._asked_s = -math.inf
        self.names: Collection[str] = ()

    def node_changed(self, old: Node | None, new: Node | None) -> None:
        """Follow the nodes that an agent keeps Ready. Kubelets have no session."""
        if new is not None and any(one.reason == "SessionOpen" for one in new.status.conditions):
            self._with_agent.add(new.metadata.name)
        elif old is not None:
            self._with_agent.discard(old.metadata.name)

    async def refresh(self) -> None:
        """Ask the replica again, unless its last answer is recent."""
        if self._connected is None or heartbeat_interval_s(len(self._with_agent)) <= NODE_HEARTBEAT_S:
            self.names = ()
        elif self._clock.monotonic() - self._asked_s >= _FRESH_S:
            try:
                connected = await self._connected()
            except ApiError as error:
                log.debug("event=sessions_unknown reason=%s", error)
                connected = ()
            self.names = self._with_agent.difference(connected) if len(connected) >= _CONNECTED_MIN else ()
            self._asked_s = self._clock.monotonic()
