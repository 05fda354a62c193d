"""A standby manager keeps its caches filled, and takes over with all writes of its predecessor.

The manager and its replica run in one event loop, on the real API and store, in virtual time."""

from __future__ import annotations

import asyncio

import pytest

from controlplane.client.fenced import MANAGER_KEY
from controlplane.pb.etcd.rpc_pb2 import CompactionRequest
from tests.unit.api.support import Cluster
from tests.unit.manager.support import ReplicaWithManager

pytestmark = pytest.mark.slow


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


@pytest.mark.parametrize("trouble", ["none", "compaction", "refused changes", "was appointed before"])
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
    replica.serves_changes = trouble != "refused changes"
    await replica.create_as_predecessor(owner, "a", "b")
    await replica.cluster.delete("pods", "lost")
    await replica.appoint()
    if trouble == "compaction":
        await replica.cluster.kv.compact(CompactionRequest(revision=replica.cluster.kv.revision))
    await replica.pass_time(1)
    names = await replica.cluster.names("pods")
    assert (len(names), names[:2]) == (3, ["a", "b"])
    assert replica.lists["pods"] == (2 if trouble in ("compaction", "refused changes") else 1)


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
