"""Replicas with real sessions and a node lifecycle controller each, in virtual time."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

from controlplane.base.rand import SeededRand
from controlplane.client.fenced import LEADER_KEY, FencedClient
from controlplane.client.shared import SharedInformers
from controlplane.controllers.base import Environment
from controlplane.controllers.indexes import add_indexes
from controlplane.controllers.nodes.nodelifecycle import NodeLifecycle
from controlplane.controllers.nodes.nodelifecycle_decide import LifecycleConfig
from controlplane.kube.pod_mobility import lost_mark
from controlplane.pb.k8s.core_v1_pb2 import Node, Pod
from controlplane.pb.quarterdeck.v1 import api_pb2
from tests.unit.api.session_rig import Agent, Rig, running
from tests.waiting import settle


class RecordedEvents:
    """An EventSink that records the reasons of events."""

    def __init__(self) -> None:
        self.reasons: list[str] = []

    def event(self, regarding: Any, event_type: str, reason: str, message: str) -> None:
        self.reasons.append(reason)


class Ship:
    """A cluster with a lifecycle controller on every replica. Only the leader's controller runs."""

    def __init__(self, rig: Rig, config: LifecycleConfig | None) -> None:
        self.rig = rig
        self.events = RecordedEvents()
        self.lifecycles: list[NodeLifecycle] = []
        self.tasks: list[asyncio.Task[None]] = []
        self.leader = 0
        for replica in rig.replicas:
            client = FencedClient(replica.client)
            client.grant(api_pb2.Fence(key=LEADER_KEY, mod_revision=0))
            caches = SharedInformers(replica.client, clock=rig.clock, rand=SeededRand(f"caches {replica.raft.name}"))
            add_indexes(caches)
            env = Environment(client, caches, self.events, rig.clock, SeededRand(f"env {replica.raft.name}"))
            self.lifecycles.append(NodeLifecycle(env, replica.sessions.table, config, kv=replica.kv))
            self.tasks.append(asyncio.create_task(caches.run()))

    async def agents(self, count: int) -> list[Agent]:
        agents = [self.rig.agent(f"n{i}", replica=i % len(self.rig.replicas)) for i in range(count)]
        for agent in agents:
            await agent.hello()
        await self.pass_time(1.0, *agents)
        return agents

    async def lead(self, replica: int) -> None:
        self.rig.replicas[0].raft.set_leader(f"r{replica + 1}")
        self.leader = replica
        self.lifecycles[replica].on_lead()
        await settle()

    async def pass_time(self, seconds: float, *beating: Agent) -> None:
        for _ in range(round(seconds / 0.1)):
            await self.rig.pass_time(0.1, 0.1, *beating)
            work = asyncio.ensure_future(self.lifecycles[self.leader].reconcile("nodes"))
            await settle()
            await work

    async def node(self, name: str) -> tuple[str, str, list[str]]:
        """The node's conditions Ready and Suspect, and the keys of its taints."""
        node = await self.rig.replicas[self.leader].client.get(Node, name)
        conditions = {c.type: c.status for c in node.status.conditions}
        return conditions["Ready"], conditions.get("Suspect", ""), sorted(t.key.split("/")[1] for t in node.spec.taints)

    async def pods(self) -> set[str]:
        """The pods that are neither deleted nor marked as lost."""
        found = await self.rig.replicas[self.leader].client.list(Pod, namespace="default")
        return {pod.metadata.name for pod in found.items if lost_mark(pod) is None}


@asynccontextmanager
async def ship(replicas: int = 3, config: LifecycleConfig | None = None) -> AsyncIterator[Ship]:
    async with running(replicas) as rig:
        built = Ship(rig, config)
        await settle()
        yield built
        for lifecycle in built.lifecycles:
            lifecycle.on_stop()
        for task in built.tasks:
            task.cancel()
        await asyncio.gather(*built.tasks, return_exceptions=True)


ALIVE: tuple[str, str, list[str]] = ("True", "", [])
RECOVERED: tuple[str, str, list[str]] = ("True", "False", [])
SUSPECT = ("True", "True", ["suspect"])
DEAD = ("Unknown", "True", ["suspect", "unreachable"])
