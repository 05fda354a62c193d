"""Replicas that serve views on loopback. Their store and API server are real."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

from controlplane.api import service
from controlplane.api.nodes.lineage import LineageGuard
from controlplane.api.open_streams import OpenStreams
from controlplane.base.clock import SystemClock, run_until_first
from controlplane.base.rand import SeededRand
from controlplane.client.grpc_client import GrpcClient
from controlplane.client.inprocess import InProcessClient
from controlplane.client.shared import SharedInformers
from controlplane.kube.network_policies import NETWORK_POLICIES
from controlplane.node_views.contents import KINDS
from controlplane.node_views.node_view import NodeView
from controlplane.pb.k8s.core_v1_pb2 import Pod
from controlplane.replica.stream_guard import StreamGuard
from controlplane.replica.view_service import ViewService
from controlplane.transport import server as grpc_server
from tests.unit.api.support import Cluster

ALL_KINDS = (*KINDS.values(), NETWORK_POLICIES)


class ViewReplica:
    """A replica with its own caches. Without ``serves_views``, it serves only lists and watches."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self.endpoint = "127.0.0.1:0"
        self.serves_views = True
        self._task: asyncio.Task[None] | None = None

    async def start(self) -> None:
        clock, rand = SystemClock(), SeededRand(self.endpoint)
        informers = SharedInformers(InProcessClient(self._cluster.api, clock=clock, rand=rand), clock=clock, rand=rand)
        for kind in (*KINDS.values(), Pod):
            informers.of(kind)
        guard = LineageGuard(self._cluster.api, self._cluster.kv, clock)
        self.views = views = ViewService(
            informers, self._cluster.api, self._cluster.kv, guard, clock, adapts_pings=True
        )
        self._streams = OpenStreams()
        self._server = grpc_server.new_server(interceptors=[StreamGuard(self._streams)])
        self._health = grpc_server.HealthService(self._server, ["quarterdeck.v1.Resources"])
        await self._health.set_serving(True)
        service.add_services(self._server, self._cluster.api)
        if self.serves_views:
            views.add_to(self._server)
        self.endpoint = f"127.0.0.1:{grpc_server.listen(self._server, self.endpoint)}"
        self._task = asyncio.create_task(run_until_first(informers.run(), views.run()))
        await self._server.start()

    async def set_stale(self, why: str) -> None:
        await self._health.set_serving(True, is_ready=not why)
        self.views.set_stale(is_stale=bool(why))
        await self._streams.set_stale(why)

    async def stop(self) -> None:
        if (task := self._task) is not None:
            self._task = None
            await self._server.stop(0)
            await cancel(task)


class ViewRig:
    def __init__(self, cluster: Cluster) -> None:
        self.cluster = cluster
        self.client = InProcessClient(cluster.api, clock=SystemClock(), rand=SeededRand("test"))
        self.replicas = [ViewReplica(cluster), ViewReplica(cluster)]
        self.tasks: list[asyncio.Task[None]] = []
        self.clients: list[GrpcClient] = []

    def follow(self, node: str, kinds: Any = ALL_KINDS) -> NodeView:
        """Return the running view of a node, which asks the first replica first."""
        endpoints = [one.endpoint for one in self.replicas]
        self.clients.append(GrpcClient(endpoints, first=endpoints[0]))
        view = NodeView(self.clients[-1], node, kinds, clock=SystemClock(), rand=SeededRand(node))
        self.tasks.append(asyncio.create_task(view.run()))
        return view


async def cancel(task: asyncio.Task[None]) -> None:
    """End a task, and raise its error if it has failed before."""
    if task.done():
        task.result()
    task.cancel()
    await asyncio.wait([task])


@asynccontextmanager
async def view_rig() -> AsyncIterator[ViewRig]:
    rig = ViewRig(await Cluster().start())
    try:
        for replica in rig.replicas:
            await replica.start()
        yield rig
    finally:
        for task in rig.tasks:
            await cancel(task)
        for client in rig.clients:
            await client.close()
        for replica in rig.replicas:
            await replica.stop()
