"""Our manager shares work with Kubernetes' own programs through the Leases that those programs acquire."""

from __future__ import annotations

import asyncio
import json
from datetime import UTC, datetime

import pytest

from controlplane.base.rand import SeededRand
from controlplane.client.fenced import FencedClient
from controlplane.client.inprocess import InProcessClient
from controlplane.manager.leases import CONTROLLERS, SCHEDULER, work_while_held
from controlplane.pb.quarterdeck.v1 import api_pb2
from tests.unit.api.support import Cluster

MANIFEST = """
apiVersion: coordination.k8s.io/v1
kind: Lease
metadata: {name: kube-scheduler, namespace: kube-system}
spec: {holderIdentity: HOLDER, leaseDurationSeconds: 15, renewTime: "2026-01-01T00:00:00.000000Z"}
"""


class Site:
    """One replica, and a fake scheduler that only records whether it runs."""

    def __init__(self) -> None:
        self.cluster = Cluster()
        self.clock = self.cluster.clock
        self.works = False

    async def start(self, lease: str = SCHEDULER) -> asyncio.Task[None]:
        client = FencedClient(InProcessClient(self.cluster.api, clock=self.clock, rand=SeededRand(1)))
        client.grant(api_pb2.Fence())

        async def work() -> None:
            self.works = True
            try:
                await asyncio.Event().wait()
            finally:
                self.works = False

        task = asyncio.create_task(work_while_held(lease, client, "r1/7", self.clock, work))
        await self.pass_time(0)
        return task

    async def hold(self, holder: str) -> None:
        renewed = datetime.fromtimestamp(self.clock.wall_ms() / 1000, UTC)
        text = renewed.strftime("%Y-%m-%dT%H:%M:%S.%fZ")
        await self.cluster.apply(MANIFEST.replace("HOLDER", holder).replace("2026-01-01T00:00:00.000000Z", text))

    async def holder(self) -> str:
        lease = await self.cluster.get("leases", SCHEDULER, "kube-system")
        return lease.fields.text.decode()

    async def pass_time(self, seconds: float) -> None:
        for _ in range(round(seconds / 0.5) + 1):
            for _ in range(60):
                await asyncio.sleep(0)
            if seconds:
                self.clock.advance(0.5)


@pytest.fixture
async def site():
    made = Site()
    await made.cluster.start()
    return made


async def test_the_lease_shows_who_works_and_is_renewed(site):
    task = await site.start()
    assert site.works
    first = await site.holder()
    assert '"holderIdentity":"quarterdeck/r1/7"' in first.replace(" ", "")
    await site.pass_time(11)
    assert await site.holder() != first
    task.cancel()


@pytest.mark.parametrize("started_s", [0.5, 4, 9.5])
async def test_renewals_fall_on_multiples_of_ten_seconds_whenever_the_manager_starts(site, started_s):
    site.clock.advance(started_s)
    task = await site.start()
    await site.pass_time(21)
    spec = json.loads(await site.holder())["spec"]
    assert datetime.fromisoformat(spec["renewTime"]).timestamp() % 10 == 0
    assert spec["leaseDurationSeconds"] == 20
    task.cancel()


async def test_a_lease_of_another_manager_of_ours_is_not_waited_for(site):
    await site.hold("quarterdeck/r2/3")
    task = await site.start()
    assert site.works
    task.cancel()


async def test_a_program_of_kubernetes_is_waited_for_until_its_lease_ends(site):
    await site.hold("host-1_5f0c")
    task = await site.start()
    await site.pass_time(10)
    assert not site.works
    await site.hold("host-1_5f0d")  # the holder has renewed the Lease
    await site.pass_time(10)
    assert not site.works
    await site.pass_time(8)
    assert site.works
    task.cancel()


async def test_the_work_stops_when_a_program_of_kubernetes_has_taken_the_lease(site):
    task = await site.start()
    await site.hold("host-1_5f0c")
    await site.pass_time(6)
    assert not site.works
    task.cancel()


async def test_the_lease_of_the_controllers_expires_between_renewals_so_that_kubernetes_can_take_it(site):
    task = await site.start(CONTROLLERS)
    first = await site.cluster.get("leases", CONTROLLERS, "kube-system")
    assert b'"leaseDurationSeconds":1,' in first.fields.text
    await site.pass_time(9)
    assert site.works
    assert await site.cluster.get("leases", CONTROLLERS, "kube-system") == first
    await site.cluster.apply(MANIFEST.replace(SCHEDULER, CONTROLLERS).replace("renewTime", "acquireTime"))
    await site.pass_time(1)
    assert not site.works
    task.cancel()
