"""Controllers and scheduler in a store that also has values which are not valid objects."""

from __future__ import annotations

import pytest

from controlplane.controllers.workloads.deployment_status_decide import condition_of
from controlplane.pb.etcd import rpc_pb2 as etcd
from controlplane.pb.k8s.apps_v1_pb2 import Deployment, ReplicaSet
from controlplane.pb.k8s.core_v1_pb2 import Pod
from tests.unit.controllers.real_api_support import Replica, replica, web


async def scale(r: Replica, replicas: int) -> int:
    """Scale the Deployment, wait, and return the number of pods."""
    await r.client.patch(Deployment, "web", {"spec": {"replicas": replicas}}, namespace="default")
    await r.live(2)
    return len((await r.client.list(Pod)).items)


async def test_a_deployment_scales_beside_a_value_and_after_it() -> None:
    """Regression: after ``etcdctl put /registry/pods/default/x hello``, new pods stayed Pending until every process was
    restarted."""
    async with replica() as r:
        await r.client.create(web("default"))
        await r.live(2)
        await r.cluster.put_raw(b"/registry/pods/default/x", b"hello")
        assert await scale(r, 8) == 8
        await r.cluster.kv.delete_range(etcd.DeleteRangeRequest(key=b"/registry/pods/default/x"))
        assert await scale(r, 2) == 2


@pytest.mark.parametrize("mend", [True, False])
async def test_an_overwritten_replica_set_takes_no_pod_with_it(mend: bool) -> None:
    async with replica() as r:
        await r.client.create(web("default"))
        await r.live(2)
        pods = {pod.metadata.uid for pod in (await r.client.list(Pod)).items}
        [rs] = (await r.client.list(ReplicaSet)).items
        key = f"/registry/replicasets/default/{rs.metadata.name}".encode()
        stored = (await r.cluster.kv.range(etcd.RangeRequest(key=key))).kvs[0].value
        await r.cluster.put_raw(key, b"hello")
        await r.live(2)
        assert {pod.metadata.uid for pod in (await r.client.list(Pod)).items} == pods
        told = condition_of((await r.client.get(Deployment, "web", namespace="default")).status, "Progressing")
        assert told is not None
        assert f"the value stored at {key.decode()} is not a valid ReplicaSet" in told.message
        if mend:
            await r.cluster.put_raw(key, stored)
        else:
            await r.client.delete(ReplicaSet, rs.metadata.name, namespace="default")
        await r.live(3)
        left = {pod.metadata.uid for pod in (await r.client.list(Pod)).items}
        assert len(left) == 6
        assert not mend or left == pods
