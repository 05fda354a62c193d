"""The replica's side of ``quarterdeck.internal.v1.Views``, which sends each node its view (``node_views``)."""

from __future__ import annotations

import asyncio
from contextlib import ExitStack, aclosing
from typing import Any, Final

import grpc
from prometheus_client import Counter, Gauge

from controlplane.api.access.node_access import check_node_session
from controlplane.api.nodes.lineage import LineageGuard
from controlplane.base.clock import Clock, run_until_first
from controlplane.base.timing.default_timeouts import NODE_HEARTBEAT_S, heartbeat_interval_s
from controlplane.client.shared import SharedInformers
from controlplane.kube.calls import ResourceCalls
from controlplane.node_views.ingress_secrets import IngressSecretVersions
from controlplane.node_views.pod_objects import PodObjectIndex
from controlplane.node_views.publisher import ViewPublisher
from controlplane.pb.etcd.rpc_pb2 import RangeRequest
from controlplane.pb.k8s.core_v1_pb2 import Namespace, Node, Pod
from controlplane.pb.quarterdeck.internal.v1.views_pb2 import ViewRequest
from controlplane.store.kv import KVStore
from controlplane.transport.tls import caller_of

__all__ = ["ViewService"]

_SERVICE: Final = "quarterdeck.internal.v1.Views"
_OPEN: Final = Gauge("quarterdeck_node_views", "Nodes that get their view of the cluster from this replica.")
_SENT: Final = Counter("quarterdeck_node_view_bytes_total", "Bytes of views that this replica has sent to nodes.")


class ViewService:
    """Serves the views from the replica's caches. Create it before the informers run, and keep :meth:`run` running.

    Args:
        adapts_pings: whether the nodes of a large cluster ping their replica less often.
    """

    def __init__(
        self,
        informers: SharedInformers,
        api: ResourceCalls,
        kv: KVStore,
        lineage: LineageGuard,
        clock: Clock,
        *,
        adapts_pings: bool,
    ) -> None:
        self._kv = kv
        self._lineage = lineage
        #: The node of each open view.
        self.followers: dict[object, str] = {}
        informers.of(Namespace).defer()
        self._nodes = informers.of(Node)
        self._objects = PodObjectIndex(api, informers.of(Pod), lambda: kv.revision, clock)
        self._secret_versions = IngressSecretVersions(api, informers.of, lambda: kv.revision, clock)
        self._publisher = ViewPublisher(
            informers.of,
            clock,
            lambda: len(self._nodes) if adapts_pings else 0,
            serving_objects=self._objects.serving,
            secret_versions=self._secret_versions.topic,
        )
        self._has_many_agents = asyncio.Event()
        self._nodes.on_change(self._note_node)

    async def run(self) -> None:
        """Publish the views until cancelled."""
        await run_until_first(
            self._publisher.run(), self._objects.run(), self._secret_versions.run(), self._prepare_for_moves()
        )

    def set_stale(self, *, is_stale: bool) -> None:
        """Tell the nodes whether this replica may lack acknowledged writes."""
        self._publisher.set_stale(is_stale=is_stale)

    def _note_node(self, old: Node | None, new: Node | None) -> None:
        if new is None or self._has_many_agents.is_set() or heartbeat_interval_s(len(self._nodes)) <= NODE_HEARTBEAT_S:
            return
        if any(condition.reason == "SessionOpen" for condition in new.status.conditions):
            self._has_many_agents.set()

    async def _prepare_for_moves(self) -> None:
        """Fill the caches of a large cluster, for which the agents of a failed replica would wait many seconds."""
        await self._has_many_agents.wait()
        await self._publisher.prepare()
        await asyncio.Event().wait()

    def add_to(self, server: grpc.aio.Server) -> None:
        """Register the service. Its answers are encoded already."""
        follow: Any = grpc.unary_stream_rpc_method_handler(self._follow, request_deserializer=ViewRequest.FromString)
        server.add_generic_rpc_handlers((grpc.method_handlers_generic_handler(_SERVICE, {"Follow": follow}),))

    async def _follow(self, request: ViewRequest, context: Any) -> None:
        check_node_session(caller_of(context), request.node_name, f"/{_SERVICE}/Follow")
        lineage = await self._lineage.admit(request.node_name, request.lineage)
        newest = max(request.revisions.values(), default=0)
        if newest > self._kv.revision and newest > (await self._kv.range(RangeRequest(key=b"\0"))).header.revision:
            request.revisions.clear()  # etcd was restored to an older state, which would never catch up
        self.followers[key := object()] = request.node_name
        with _OPEN.track_inprogress(), ExitStack() as stack:
            stack.callback(self.followers.pop, key)
            async with aclosing(self._publisher.follow(request)) as updates:
                async for update in updates:
                    lineage = await self._lineage.admit(request.node_name, lineage)  # the store may have been emptied
                    _SENT.inc(len(update))
                    await context.write(update)
