"""Helpers that ``test_on_real_api`` shares with other test files."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from typing import Any

from controlplane.base.rand import SeededRand
from controlplane.client.fenced import LEADER_KEY
from controlplane.client.inprocess import InProcessClient
from controlplane.client.shared import SharedInformers
from controlplane.controllers.bundle import all_controllers
from controlplane.controllers.manager import ControllerFactory, ControllerManager
from controlplane.pb.etcd import rpc_pb2 as etcd
from controlplane.pb.k8s.apps_v1_pb2 import Deployment
from controlplane.pb.k8s.core_v1_pb2 import Node, Pod
from controlplane.pb.k8s.meta_v1_pb2 import ObjectMeta
from controlplane.pb.quarterdeck.v1 import api_pb2
from controlplane.replica.custom_kinds import CustomKinds
from controlplane.scheduler.scheduler import Scheduler
from tests.fakes.iterations import run_iterations
from tests.fakes.world import RecordedEvents
from tests.unit.api.support import Cluster

#: The fixtures ``each_client`` and ``managers_client`` replace this class.
make_client: Any = InProcessClient


class Replica:
    """One replica without real Raft, and node agents that do their work at once."""

    def __init__(self, cluster: Cluster, more: Sequence[ControllerFactory] = ()) -> None:
        self.cluster = cluster
        self.clock = cluster.clock
        self.rand = SeededRand(7)
        self.client = make_client(cluster.api, clock=self.clock, rand=self.rand)
        self.events = RecordedEvents()
        self.caches = SharedInformers(self.client, clock=self.clock, rand=self.rand)
        self.kinds = CustomKinds(cluster.api.served_kinds, self.client, self.caches)
        self.manager = ControllerManager(
            self.client,
            self.caches,
            [*all_controllers(), *more],
            events=self.events,
            clock=self.clock,
            rand=self.rand,
            kinds=self.kinds,
        )
        self.scheduler = Scheduler(self.client, self.caches, events=self.events, clock=self.clock, rand=self.rand)
        self.running = [asyncio.create_task(part.run()) for part in (self.caches, self.manager, self.scheduler)]

    async def lead(self) -> None:
        written = await self.cluster.kv.txn(
            etcd.TxnRequest(
                success=[etcd.RequestOp(request_put=etcd.PutRequest(key=LEADER_KEY, value=b"r1"))],
            )
        )
        fence = api_pb2.Fence(key=LEADER_KEY, mod_revision=written.header.revision)
        await self.manager.lead(fence)
        await self.scheduler.lead(fence)

    async def live(self, seconds: float) -> None:
        """Advance the clock while the agents work."""
        for _ in range(round(seconds / 0.1)):
            await run_iterations(150)
            for task in self.running:
                if task.done():
                    task.result()
            await self.agents()
            self.clock.advance(0.1)

    async def agents(self) -> None:
        for pod in (await self.client.list(Pod)).items:
            if pod.metadata.HasField("deletionTimestamp"):
                await self.client.delete(Pod, pod.metadata.name, namespace=pod.metadata.namespace, grace_period_s=0)
            elif pod.spec.nodeName and pod.status.phase != "Running":
                pod.status.phase = "Running"
                pod.status.podIP = "127.128.0.1"
                pod.status.startTime.seconds = self.clock.wall_ms() // 1000
                pod.status.conditions.add(type="Ready", status="True", lastTransitionTime=pod.status.startTime)
                await self.client.update_status(pod)

    async def stop(self) -> None:
        await self.manager.stop_leading()
        await self.scheduler.stop_leading()
        for task in self.running:
            task.cancel()
        await asyncio.wait(self.running)


@asynccontextmanager
async def replica() -> AsyncIterator[Replica]:
    made = Replica(await Cluster().start())
    try:
        for i in range(3):
            node = Node(metadata=ObjectMeta(name=f"node-{i}"))
            for resource, amount in (("cpu", "4"), ("memory", "8Gi"), ("pods", "110")):
                node.status.allocatable[resource].string = amount
            node.status.conditions.add(type="Ready", status="True")
            created = await made.client.create(node)
            created.status.CopyFrom(node.status)
            await made.client.update_status(created)
        await made.lead()
        yield made
    finally:
        await made.stop()


def web(namespace: str, image: str = "host") -> Deployment:
    made = Deployment(metadata=ObjectMeta(name="web", namespace=namespace))
    made.spec.replicas = 6
    made.spec.selector.matchLabels["app"] = "web"
    made.spec.template.metadata.labels["app"] = "web"
    container = made.spec.template.spec.containers.add(name="web", image=image)
    container.resources.requests["cpu"].string = "100m"
    return made
