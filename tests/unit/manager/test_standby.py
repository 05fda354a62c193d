"""A standby manager keeps its caches filled, and takes over with all writes of its predecessor.

The manager and its replica run in one event loop, on the real API and store, in virtual time."""

from __future__ import annotations

import asyncio
from collections import Counter
from contextlib import asynccontextmanager

import pytest

from controlplane.base.errors import Code, StatusError
from controlplane.base.rand import SeededRand
from controlplane.client.fenced import MANAGER_KEY
from controlplane.client.socket_client import SocketCalls, encode_error
from controlplane.controllers.ownership import controller_reference
from controlplane.kube.kinds import KindInfo
from controlplane.manager.program import Manager, ManagerSettings
from controlplane.pb.etcd.rpc_pb2 import CompactionRequest
from controlplane.pb.k8s.apps_v1_pb2 import ReplicaSet
from controlplane.pb.quarterdeck.internal.v1.manager_pb2 import Appointment, ChangesRequest, ManagerReport
from controlplane.pb.quarterdeck.v1 import api_pb2
from controlplane.server.changes import ChangeReader
from controlplane.server.manager_link import ManagerLink
from controlplane.server.manager_process import resource_methods, watch_method
from controlplane.transport.socket_calls import Responder, SocketCaller
from tests.fakes.socket_pair import connect
from tests.unit.api.support import Cluster, pod

pytestmark = pytest.mark.slow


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
            for _ in range(400):
                await asyncio.sleep(0)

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


@pytest.fixture
async def replica():
    made = ReplicaWithManager(await Cluster().start())
    running = asyncio.create_task(made.manager.run())
    await made.pass_time(0.5)
    yield made
    assert not running.done()
    running.cancel()
    await asyncio.wait({running})


async def test_a_standby_writes_nothing_and_takes_over_at_once_without_listing(replica):
    await replica.replica_set(2)
    revision = replica.cluster.kv.revision
    await replica.pass_time(2)
    assert replica.link.warm
    assert replica.cluster.kv.revision == revision
    await replica.appoint()
    await replica.pass_time()
    assert len(await replica.cluster.names("pods")) == 2
    assert [replica.lists[resource] for resource in ("pods", "nodes", "replicasets", "jobs")] == [1, 1, 1, 1]


@pytest.mark.parametrize("trouble", ["none", "compaction", "earlier release", "was appointed before"])
async def test_a_new_manager_counts_the_last_pods_of_its_predecessor(replica, trouble):
    """Its watches are slow here, so only catching up shows these pods to the manager."""
    if trouble == "was appointed before":
        await replica.appoint()
        await replica.pass_time()
        replica.link.appoint(None)
        await replica.pass_time()
    owner = await replica.replica_set(3)
    await replica.create_as_predecessor(owner, "lost")
    await replica.pass_time(1)
    replica.watches_deliver.clear()
    replica.serves_changes = trouble != "earlier release"
    await replica.create_as_predecessor(owner, "a", "b")
    await replica.cluster.delete("pods", "lost")
    await replica.appoint()
    if trouble == "compaction":
        await replica.cluster.kv.compact(CompactionRequest(revision=replica.cluster.kv.revision))
    await replica.pass_time(1)
    names = await replica.cluster.names("pods")
    assert (len(names), names[:2]) == (3, ["a", "b"])
    assert replica.lists["pods"] == (2 if trouble in ("compaction", "earlier release") else 1)


async def test_a_manager_whose_fence_was_refused_stands_by_again(replica):
    await replica.appoint()
    await replica.pass_time()
    await replica.cluster.put_raw(MANAGER_KEY, b"r2")
    await replica.replica_set(1)
    await replica.pass_time(11)  # until it renews a Lease
    assert (await replica.cluster.names("pods"), replica.link.appointment) == ([], "")
    await replica.appoint()
    await replica.pass_time(1)
    assert (len(await replica.cluster.names("pods")), replica.lists["pods"]) == (1, 1)


async def test_a_manager_that_is_no_standby_holds_no_objects_but_can_be_appointed(replica):
    replica.stands_by = False
    await replica.replica_set(1)
    await replica.pass_time(1)
    assert not replica.link.warm
    await replica.appoint()
    await replica.pass_time(0.5)
    assert len(await replica.cluster.names("pods")) == 1


async def test_dependents_of_a_kind_that_a_standby_does_not_keep_are_orphaned(replica):
    """Without the Lease in its cache, the garbage collector would release the owner, and later delete the Lease."""
    owner = await replica.replica_set(0)
    reference = {"apiVersion": "apps/v1", "kind": "ReplicaSet", "name": "web", "uid": owner.metadata.uid}
    metadata = {"name": "held", "namespace": "default", "ownerReferences": [reference]}
    await replica.cluster.apply({"apiVersion": "coordination.k8s.io/v1", "kind": "Lease", "metadata": metadata})
    await replica.cluster.delete("replicasets", "web", propagation_policy="Orphan")
    replica.watches_deliver.clear()
    await replica.appoint()
    await replica.pass_time(1)
    replica.watches_deliver.set()
    await replica.pass_time(1)
    assert await replica.cluster.names("replicasets") == []
    assert not (await replica.cluster.get("leases", "held")).metadata.ownerReferences
