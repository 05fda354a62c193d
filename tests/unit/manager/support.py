"""A real manager and its replica in one event loop, in virtual time."""

from __future__ import annotations

import asyncio
from collections import Counter
from contextlib import asynccontextmanager

from controlplane.base.errors import Code, StatusError
from controlplane.base.rand import SeededRand
from controlplane.client.fenced import MANAGER_KEY
from controlplane.client.socket_client import SocketCalls, encode_error
from controlplane.controllers.ownership import controller_reference
from controlplane.kube.kinds import KindInfo
from controlplane.manager.program import Manager, ManagerSettings
from controlplane.pb.k8s.apps_v1_pb2 import ReplicaSet
from controlplane.pb.quarterdeck.internal.v1.manager_pb2 import Appointment, ChangesRequest, ManagerReport
from controlplane.pb.quarterdeck.v1 import api_pb2
from controlplane.replica.changes import ChangeReader
from controlplane.replica.manager_link import ManagerLink
from controlplane.replica.manager_process import resource_methods, watch_method
from controlplane.transport.socket_calls import Responder, SocketCaller
from tests.fakes.iterations import run_iterations
from tests.fakes.socket_pair import connect
from tests.unit.api.support import Cluster, pod


class ReplicaWithManager:
    """A replica's side of the connection to a real manager."""

    def __init__(self, cluster: Cluster) -> None:
        self.cluster = cluster
        self.stands_by = self.serves_changes = True
        #: Cleared while the watches of the manager deliver nothing.
        self.watches_deliver = asyncio.Event()
        self.watches_deliver.set()
        self.lists: Counter[str] = Counter()
        self.link = ManagerLink(
            cluster_id=str, authorities=bytes, clock=cluster.clock, stands_by=lambda: self.stands_by
        )
        self._methods = resource_methods(cluster.api)
        caller = SocketCaller()
        own = {"Report": self._report, "Kinds": self._kinds, "Changes": self._changes, "List": self._list}
        connect(caller, Responder(self._methods | own, {"Watch": self._watch}, encode_error))
        self.manager = Manager(
            ManagerSettings("r1"), SocketCalls(caller), None, clock=cluster.clock, rand=SeededRand(1)
        )

    async def _report(self, payload: bytes) -> bytes:
        return (await self.link.report(ManagerReport.FromString(payload))).SerializeToString()

    async def _kinds(self, _payload: bytes) -> bytes:
        kinds = [KindInfo.of(kind) for kind in self.cluster.api.served_kinds if kind.stored_kind is None]
        rows = {
            one.resource: api_pb2.Kind(
                api_version=one.api_version, kind=one.kind, resource=one.resource, namespaced=one.namespaced
            )
            for one in kinds
        }
        return api_pb2.KindsResponse(kinds=rows.values()).SerializeToString()

    async def _changes(self, payload: bytes) -> bytes:
        if not self.serves_changes:
            raise StatusError(Code.UNIMPLEMENTED, "this replica has no method Changes")
        reader = ChangeReader(self.cluster.kv, self.cluster.api.served_kinds, self.cluster.clock)
        return (await reader.read(ChangesRequest.FromString(payload))).SerializeToString()

    async def _list(self, payload: bytes) -> bytes:
        request = api_pb2.ListRequest.FromString(payload)
        self.lists[request.resource] += 1
        if request.resource == "leases":
            await self.watches_deliver.wait()
        return await self._methods["List"](payload)

    @asynccontextmanager
    async def _watch(self, payload: bytes):
        await self.watches_deliver.wait()
        async with watch_method(self.cluster.api)(payload) as events:
            yield events

    async def appoint(self) -> None:
        revision = await self.cluster.put_raw(MANAGER_KEY, b"r1")
        fence = api_pb2.Fence(key=MANAGER_KEY, mod_revision=revision)
        self.link.appoint(Appointment(id=f"at-{revision}", fence=fence))

    async def pass_time(self, seconds: float = 0) -> None:
        for step in range(round(seconds / 0.5) + 1):
            self.cluster.clock.advance(0.5 if step else 0)
            await run_iterations(400)

    async def replica_set(self, replicas: int) -> ReplicaSet:
        made = ReplicaSet(metadata={"name": "web", "namespace": "default"})
        made.spec.replicas = replicas
        made.spec.selector.matchLabels["app"] = made.spec.template.metadata.labels["app"] = "web"
        made.spec.template.spec.CopyFrom(pod("template").spec)
        return await self.cluster.create(made)

    async def create_as_predecessor(self, owner: ReplicaSet, *names: str) -> None:
        for name in names:
            made = pod(name, labels={"app": "web"})
            made.metadata.ownerReferences.append(controller_reference(owner))
            await self.cluster.create(made)
