"""An API server without controllers, with the workloads of a shop and with pods that only look like theirs."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

from chaos.cluster.cluster import TestCluster
from chaos.cluster.target import Target, WorkloadName
from chaos.cluster.workloads import TargetPods
from controlplane.api.server import ApiServer
from controlplane.base.clock import SystemClock
from controlplane.base.rand import SeededRand
from controlplane.client.inprocess import InProcessClient
from controlplane.etcd.kv import LocalKV
from controlplane.pb.k8s.core_v1_pb2 import Pod
from controlplane.store.store import Store
from tests.fakes.raft import FakeRaft
from tests.unit.chaos.faults.rig import cluster

CART = WorkloadName("shop", "Deployment", "cart")
DB = WorkloadName("shop", "StatefulSet", "db")
LABELS = {"tier": "back", "app": "web"}
SELECTOR = {"matchExpressions": [{"key": "tier", "operator": "In", "values": ["back", "middle"]}]}
CONTAINER = {"name": "main", "image": "host", "command": ["sleep", "1"]}
#: The pods of ``CART`` and ``DB``. All other pods have the same labels.
OWN = {"cart-1", "cart-2", "db-0"}


class Shop:
    """The API server, and a client of it."""

    def __init__(self) -> None:
        store, self.clock, self.rand = Store(), SystemClock(), SeededRand(1)
        kv = LocalKV(FakeRaft(store), store, clock=self.clock, rand=self.rand)
        self.api = ApiServer(kv, clock=self.clock, rand=self.rand)
        self.client = InProcessClient(self.api, clock=self.clock, rand=self.rand)

    @classmethod
    async def create(cls) -> Shop:
        shop = cls()
        await shop.api.bootstrap()
        await shop.namespace("shop")
        for namespace, name in (("shop", "cart"), ("shop", "cart-canary"), ("default", "cart")):
            await shop.workload("Deployment", name, namespace, replicas=2)
            await shop.workload("ReplicaSet", f"{name}-abc", namespace, owner=("Deployment", name))
        await shop.workload("StatefulSet", "db", replicas=1)
        await shop.pod("cart-1", ("ReplicaSet", "cart-abc"))
        await shop.pod("cart-2", ("ReplicaSet", "cart-abc"), node="node-2")
        await shop.pod("db-0", ("StatefulSet", "db"), node="node-3")
        await shop.pod("canary", ("ReplicaSet", "cart-canary-abc"))
        await shop.pod("job", ("Job", "cart"), node="node-2")
        await shop.pod("chaos-pair", None)
        await shop.pod("elsewhere", ("ReplicaSet", "cart-abc"), namespace="default", node="node-3")
        return shop

    async def put(
        self, version: str, kind: str, name: str, namespace: str = "shop", meta: Any = None, **body: Any
    ) -> None:
        metadata = {"name": name, "namespace": namespace, **(meta or {})}
        await self.client.apply({"apiVersion": version, "kind": kind, "metadata": metadata, **body})

    async def namespace(self, name: str) -> None:
        await self.put("v1", "Namespace", name, "")
        await self.put("v1", "ServiceAccount", "default", name)

    async def workload(
        self, kind: str, name: str, namespace: str = "shop", owner: Any = None, container: Any = None, **spec: Any
    ) -> None:
        template = {"metadata": {"labels": LABELS}, "spec": {"containers": [CONTAINER | (container or {})]}}
        spec |= {"selector": SELECTOR, "template": template}
        await self.put("apps/v1", kind, name, namespace, {"labels": LABELS, **_owned(owner)}, spec=spec)

    async def pod(self, name: str, owner: Any, namespace: str = "shop", node: str = "node-1", phase: str = "") -> None:
        spec = {"containers": [CONTAINER], "nodeName": node, "terminationGracePeriodSeconds": 0}
        await self.put("v1", "Pod", name, namespace, {"labels": LABELS, **_owned(owner)}, spec=spec)
        pod = await self.client.get(Pod, name, namespace=namespace)
        pod.status.phase = phase or "Running"
        pod.status.conditions.add(type="Ready", status="True")
        pod.status.containerStatuses.add(name="main")
        await self.client.update_status(pod)

    async def pods(self) -> dict[str, Pod]:
        return {pod.metadata.name: pod for pod in (await self.client.list(Pod)).items}

    @asynccontextmanager
    async def open(self, folder: Path, *workloads: WorkloadName) -> AsyncIterator[TestCluster]:
        """Open a test cluster of fake processes with this API."""
        async with TargetPods(self.client, workloads, clock=self.clock, rand=self.rand) as pods:
            on, _ = cluster(
                folder, client=self.client, pods=tuple(pods.views()), member_ids={"r1": 1, "r2": 2, "r3": 3}
            )
            on.pods, on.clock, on.target = pods, self.clock, Target(workloads)
            await on.count_wanted()
            yield on


def _owned(owner: tuple[str, str] | None) -> dict[str, Any]:
    if owner is None:
        return {}
    reference = {"apiVersion": "apps/v1", "kind": owner[0], "name": owner[1], "uid": "u", "controller": True}
    return {"ownerReferences": [reference]}
