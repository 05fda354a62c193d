"""Controllers and scheduler in a store that also has values which are not valid objects."""

from __future__ import annotations

import pytest

from controlplane.client.fenced import FencedClient
from controlplane.controllers.workloads.deployment_status_decide import condition_of
from controlplane.kube.errors import UnreadableError
from controlplane.pb.etcd import rpc_pb2 as etcd
from controlplane.pb.k8s.apps_v1_pb2 import Deployment, ReplicaSet
from controlplane.pb.k8s.core_v1_pb2 import Namespace, Pod
from tests.unit.api.support import config_map
from tests.unit.controllers.real_api_support import Replica, replica, web

ENCRYPTED = b"k8s:enc:aesgcm:v1:lost:0123456789abcdef0123456789abcdef"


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


@pytest.mark.parametrize(("resource", "kind"), [("secrets", "Secret"), ("configmaps", "ConfigMap")])
async def test_an_owner_whose_key_is_lost_keeps_its_dependent_and_stops_no_controller(resource: str, kind: str) -> None:
    async with replica() as r:
        await r.cluster.apply({"apiVersion": "v1", "kind": kind, "metadata": {"name": "owner"}})
        dependent = config_map("dependent")
        uid = (await r.cluster.get(resource, "owner")).metadata.uid
        dependent.metadata.ownerReferences.add(apiVersion="v1", kind=kind, name="owner", uid=uid)
        await r.client.create(dependent)
        await r.live(0.5)
        await r.cluster.put_raw(f"/registry/{resource}/default/owner".encode(), ENCRYPTED)
        await r.live(0.5)
        await r.lead()
        await r.client.create(web("default"))
        await r.live(2)
        assert await scale(r, 2) == 2
        assert await r.cluster.exists("configmaps", "dependent")


async def test_a_namespace_names_an_unreadable_secret_and_waits_for_its_deletion() -> None:
    async with replica() as r:
        await r.cluster.apply({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": "team"}})
        await r.cluster.apply({"apiVersion": "v1", "kind": "Secret", "metadata": {"name": "a", "namespace": "team"}})
        await r.cluster.put_raw(b"/registry/secrets/team/payroll", ENCRYPTED)
        await r.client.delete(Namespace, "team")
        await r.live(2)
        told = condition_of((await r.client.get(Namespace, "team")).status, "NamespaceDeletionContentFailure")
        assert told is not None
        assert "/registry/secrets/team/payroll" in told.message
        assert not await r.cluster.exists("secrets", "a", "team")
        await r.cluster.delete("secrets", "payroll", "team")
        await r.live(2)
        assert not await r.cluster.exists("namespaces", "team", "")


async def test_a_controller_gets_no_incomplete_list_unless_it_asks_for_one() -> None:
    async with replica() as r:
        await r.cluster.put_raw(b"/registry/pods/default/x", b"hello")
        client = FencedClient(r.client, lambda: None)
        with pytest.raises(UnreadableError, match="/registry/pods/default/x"):
            await client.list(Pod)
        assert (await client.list(Pod, may_omit=True)).incomplete
