"""A leader's cloud controllers run during its term and end with it, whatever the cloud provider does."""

from __future__ import annotations

import asyncio
from typing import Any, Self

import pytest

from controlplane.base.rand import SeededRand
from controlplane.client.shared import SharedInformers
from controlplane.cloud import leader
from controlplane.cloud.leader import CloudOfLeader
from controlplane.cloud.provider import CloudProvider
from controlplane.pb.k8s.core_v1_pb2 import Node
from controlplane.pb.quarterdeck.v1 import api_pb2
from tests.unit.cloud.manager_support import World, shown
from tests.unit.controllers.objects import node


class Rig:
    """A leader that uses these cloud providers, one after the other."""

    def __init__(self, *providers: Any) -> None:
        self.world = World()
        self.world.api.put(node("node-1"))
        clock, self._left = self.world.api.clock, list(providers)
        self._caches = SharedInformers(self.world.api, clock=clock, rand=SeededRand(1))
        self.cloud = CloudOfLeader(self._next, self.world.api, self._caches, events=self.world.events, clock=clock)

    def _next(self) -> CloudProvider:
        made: CloudProvider = self._left.pop(0)()
        return made

    async def __aenter__(self) -> Self:
        self._following = asyncio.create_task(self._caches.run())
        await self._caches.wait_synced()
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.cloud.stop_leading()
        self._following.cancel()
        await asyncio.wait([self._following])

    def known(self) -> bool:
        return bool(self.world.node("node-1").spec.providerID)


@pytest.mark.provokes("ConnectionError: no route")
async def test_a_provider_that_cannot_be_made_is_made_later() -> None:
    """Regression: if the cloud was unavailable when a leader's term began, the leader did not try again during the
    whole term."""

    def down() -> CloudProvider:
        raise ConnectionError("no route")

    async with Rig(down, shown()) as rig:
        await rig.cloud.lead(api_pb2.Fence())
        await rig.world.until(rig.known)


async def test_a_provider_that_does_not_let_go_ends_no_leader(monkeypatch: pytest.MonkeyPatch) -> None:
    """Regression: the replica waited for the provider for ever, and neither led again nor stopped."""
    monkeypatch.setattr(leader, "_END_S", 0.01)
    asked, free = asyncio.Event(), asyncio.Event()

    class Clinging(shown()):
        async def instance(self, node: Node) -> None:
            asked.set()
            while not free.is_set():
                try:
                    await free.wait()
                except asyncio.CancelledError:
                    continue
            raise asyncio.CancelledError

    async with Rig(Clinging, shown()) as rig:
        await rig.cloud.lead(api_pb2.Fence())
        await rig.world.until(asked.is_set)
        async with asyncio.timeout(60):
            await rig.cloud.stop_leading()
        await rig.cloud.lead(api_pb2.Fence())
        await rig.world.until(rig.known)
        free.set()
        await rig.world.pass_time(1)
