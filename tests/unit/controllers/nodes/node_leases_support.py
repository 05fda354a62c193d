"""Helpers that ``test_node_leases`` shares with other test files."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from datetime import UTC, datetime
from functools import partial
from typing import Any

from controlplane.api.nodes.node_leases import NodeLeases
from controlplane.api.nodes.podcidr import PodCIDRs
from controlplane.base.rand import SeededRand
from controlplane.client.fenced import LEADER_KEY
from controlplane.client.interface import NotFoundError
from controlplane.client.shared import SharedInformers
from controlplane.controllers.manager import ControllerManager
from controlplane.controllers.nodes.agent_status import AgentStatus
from controlplane.controllers.nodes.kubelet_lifecycle import KubeletLifecycle
from controlplane.controllers.nodes.node_ipam import NodeIpam
from controlplane.controllers.nodes.node_leases import LeaseRenewal
from controlplane.controllers.nodes.nodelifecycle import NodeLifecycle
from controlplane.controllers.nodes.nodelifecycle_decide import LifecycleConfig
from controlplane.controllers.nodes.tainteviction import TaintEviction
from controlplane.kube.encoding.unstructured import set_fields
from controlplane.kube.kinds import KindInfo
from controlplane.pb.k8s.core_v1_pb2 import Node, Pod
from controlplane.pb.k8s.meta_v1_pb2 import ObjectMeta
from controlplane.pb.quarterdeck.v1.api_pb2 import Fence, Unstructured
from tests.fakes.world import RecordedEvents
from tests.unit.api.session_rig import Agent, Rig, running

LEASE = KindInfo(Unstructured, "Lease", "coordination.k8s.io/v1", "leases", "unstructured", True).as_type
NAMESPACE = "kube-node-lease"
FENCE = Fence(key=LEADER_KEY, mod_revision=0)


class Leader:
    """The controllers for nodes, with agents and kubelets that send heartbeats while time passes."""

    def __init__(self, rig: Rig, *, lifecycle: bool) -> None:
        self.rig, self.client = rig, rig.client
        self.agents: dict[str, Agent] = {}
        self.kubelets: set[str] = set()
        self.events = RecordedEvents()
        kv, rand, config = rig.replicas[0].kv, SeededRand("leader"), LifecycleConfig()
        self.leases = leases = NodeLeases(kv, rig.clock, rand)
        self.caches = SharedInformers(self.client, clock=rig.clock, rand=rand)
        factories = (
            partial(NodeLifecycle, table=rig.table, config=config, leases=leases)
            if lifecycle
            else partial(AgentStatus, table=rig.table, config=config),
            lambda env: KubeletLifecycle(env, rig.table, leases),
            lambda env: LeaseRenewal(env, rig.table, leases, config),
            lambda env: NodeIpam(env, PodCIDRs(kv, "127.128.0.0/21")),
            TaintEviction,
        )
        self.manager = ControllerManager(
            self.client, self.caches, factories, events=self.events, clock=rig.clock, rand=rand
        )

    async def add_agent(self, name: str) -> None:
        self.agents[name] = self.rig.agent(name)
        await self.agents[name].hello()

    async def add_kubelet(self, name: str) -> None:
        await self.client.create(Node(metadata=ObjectMeta(name=name)))
        await self.post(name, "True")
        self.kubelets.add(name)

    async def add_impatient_pod(self, node: str) -> None:
        """Create a pod that has its own toleration of 0 s for an unreachable node."""
        pod = Pod(metadata=ObjectMeta(name="p", namespace="default"))
        pod.spec.nodeName = node
        pod.spec.containers.add(name="main", image="web")
        pod.spec.tolerations.add(
            key="node.kubernetes.io/unreachable", operator="Exists", effect="NoExecute", tolerationSeconds=0
        )
        await self.client.create(pod)

    async def post(self, name: str, ready: str) -> None:
        status = {"conditions": [{"type": "Ready", "status": ready, "reason": "Mine", "lastHeartbeatTime": self.now()}]}
        await self.client.patch(Node, name, {"status": status}, subresource="status")

    def now(self, form: str = "%Y-%m-%dT%H:%M:%SZ") -> str:
        return datetime.fromtimestamp(self.rig.clock.wall_ms() / 1000, UTC).strftime(form)

    async def renew(self, name: str) -> None:
        spec = {"spec": {"holderIdentity": name, "renewTime": self.now("%Y-%m-%dT%H:%M:%S.%fZ")}}
        try:
            await self.client.patch(LEASE, name, spec, namespace=NAMESPACE)
        except NotFoundError:
            lease = Unstructured(api_version="coordination.k8s.io/v1", kind="Lease")
            lease.metadata.name, lease.metadata.namespace = name, NAMESPACE
            set_fields(lease, spec)
            await self.client.create(lease)

    async def live(self, seconds: int) -> None:
        """Pass a multiple of 5 s. Without agents, the clock takes larger steps."""
        for _ in range(seconds // 5):
            for name in sorted(self.kubelets):
                await self.renew(name)
            await self.rig.pass_time(5, 0.5 if self.rig.agents else 5, *self.agents.values())

    async def state(self, name: str) -> tuple[str, str, list[str]]:
        """Status and reason of the condition Ready, and the taints."""
        node = await self.client.get(Node, name)
        (ready,) = (c for c in node.status.conditions if c.type == "Ready")
        return ready.status, ready.reason, sorted(f"{t.key.split('/')[1]}:{t.effect}" for t in node.spec.taints)

    async def pod(self) -> Pod:
        return await self.client.get(Pod, "p", namespace="default")

    async def lease(self, name: str) -> Any:
        return await self.client.get(LEASE, name, namespace=NAMESPACE)


@asynccontextmanager
async def leader(*kubelets: str, lifecycle: bool = True) -> AsyncIterator[Leader]:
    async with running() as rig:
        made = Leader(rig, lifecycle=lifecycle)
        caches = asyncio.create_task(made.caches.run())
        await made.manager.lead(FENCE)
        try:
            for name in kubelets:
                await made.add_kubelet(name)
            yield made
        finally:
            await made.manager.stop_leading()
            caches.cancel()
            await asyncio.wait([caches])
