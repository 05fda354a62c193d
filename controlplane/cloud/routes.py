"""Keeps a route of the cloud to the pods of each node. The failure of one route does not affect the others."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Mapping
from dataclasses import dataclass
from functools import partial
from typing import Final

from controlplane.base.clock import Clock
from controlplane.base.errors import Code
from controlplane.base.timing.backoff import doubled
from controlplane.client.caches import Cache, EventSink
from controlplane.client.interface import UnavailableError
from controlplane.cloud.machines import call_provider, describe_failure
from controlplane.cloud.provider import CALL_S, RETRY_S_MAX, Routes
from controlplane.cloud.status import CloudStatus
from controlplane.pb.k8s.core_v1_pb2 import Node

__all__ = ["RouteKeeper"]

log = logging.getLogger("quarterdeck.cloud")

#: The interval of the comparisons, and the first pause before a change is repeated.
_LOOK_S: Final = 5.0


@dataclass(frozen=True, slots=True)
class _Change:
    """The creation or the deletion of the route to a node's pods."""

    node: str
    cidr: str
    creates: bool


class RouteKeeper:
    """The routes during one term."""

    def __init__(
        self, routes: Routes, nodes: Cache[Node], status: CloudStatus, *, events: EventSink, clock: Clock
    ) -> None:
        self._routes = routes
        self._nodes = nodes
        self._status = status
        self._events = events
        self._clock = clock
        #: For each change that the cloud's list does not show yet: the number of attempts, and when the next is due.
        #: A successful attempt counts too, because the list may lag.
        self._attempts: dict[_Change, tuple[int, float]] = {}

    async def reconcile(self) -> float:
        """Make the changes that are due, and return the seconds until the next call.

        Raises:
            UnavailableError: the routes cannot be listed.
        """
        try:
            async with asyncio.timeout(CALL_S):
                listed = dict(await self._routes.list())
        except Exception as error:
            why = describe_failure(error)
            self._status.event("Warning", "FailedToListRoutes", f"Could not list the routes of the cloud: {why}")
            raise UnavailableError(Code.UNAVAILABLE, why) from error
        self._attempts = {change: self._attempts.get(change, (0, 0.0)) for change in self._changes(listed)}
        # New changes come first, because a change that has failed may take the whole time limit again.
        for change, (count, due_s) in sorted(self._attempts.items(), key=lambda one: one[1]):
            if due_s <= self._clock.monotonic():
                await self._make(change)
                self._attempts[change] = count + 1, self._clock.monotonic() + doubled(_LOOK_S, count, RETRY_S_MAX)
        return _LOOK_S

    def _changes(self, listed: Mapping[str, str]) -> list[_Change]:
        """A node gets its new route only after the old one has left the list, because ``remove`` takes only a name."""
        wanted = {node.metadata.name: node.spec.podCIDR for node in self._nodes.list() if node.spec.podCIDR}
        stale = [_Change(name, cidr, creates=False) for name, cidr in listed.items() if wanted.get(name) != cidr]
        return stale + [_Change(name, cidr, creates=True) for name, cidr in wanted.items() if name not in listed]

    async def _make(self, change: _Change) -> None:
        node = self._nodes.get(change.node)
        if not change.creates:
            why = await call_provider(partial(self._routes.remove, change.node))
        elif node is not None:
            why = await call_provider(partial(self._routes.add, node))
        else:
            return  # the node was deleted during an earlier call
        if not why:
            return
        verb = "create" if change.creates else "delete"
        reason = f"FailedTo{verb.title()}Route"
        message = f"Could not {verb} route {change.cidr} for node {change.node}: {why}"
        log.warning("event=routes_failed node=%s reason=%s", change.node, why)
        if node is None:
            self._status.event("Warning", reason, message)
        else:
            self._events.event(node, "Warning", reason, message)
