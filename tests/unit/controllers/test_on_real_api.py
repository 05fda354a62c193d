"""The controllers and the scheduler on a bootstrapped API server with all admission plugins."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

from controlplane.client.fenced import LEADER_KEY
from controlplane.client.interface import NotFoundError
from controlplane.pb.etcd import rpc_pb2 as etcd
from controlplane.pb.k8s.apps_v1_pb2 import Deployment, ReplicaSet
from controlplane.pb.k8s.core_v1_pb2 import ConfigMap, Namespace, Node, Pod, Service
from controlplane.pb.k8s.discovery_v1_pb2 import EndpointSlice
from controlplane.pb.k8s.meta_v1_pb2 import ObjectMeta
from tests.unit.controllers.real_api_support import replica, web

pytestmark = pytest.mark.usefixtures("each_client")


async def test_from_manifest_to_endpoints_through_a_rollout_to_nothing() -> None:
    async with replica() as r:
        await r.client.create(Namespace(metadata=ObjectMeta(name="shop")))
        service = Service(metadata=ObjectMeta(name="web", namespace="shop"))
        service.spec.selector["app"] = "web"
        service.spec.ports.add(name="http", port=80)
        await r.client.create(service)
        await r.client.create(web("shop"))
        await r.live(1.5)
        deployment = await r.client.get(Deployment, "web", namespace="shop")
        assert deployment.status.availableReplicas == 6
        assert deployment.status.observedGeneration == deployment.metadata.generation
        pods = (await r.client.list(Pod, namespace="shop")).items
        assert sorted(p.spec.nodeName for p in pods) == [f"node-{i}" for i in (0, 0, 1, 1, 2, 2)]
        slices = (await r.client.list(EndpointSlice, namespace="shop")).items
        assert [e.conditions.ready for s in slices for e in s.endpoints] == [True] * 6

        deployment.spec.template.spec.containers[0].image = "host:2"
        await r.client.update(deployment)
        await r.live(3)
        pods = (await r.client.list(Pod, namespace="shop")).items
        assert [p.spec.containers[0].image for p in pods] == ["host:2"] * 6
        assert len((await r.client.list(ReplicaSet, namespace="shop")).items) == 2

        await r.client.delete(Namespace, "shop")
        await r.live(3)
        kinds: tuple[type[Any], ...] = (Deployment, ReplicaSet, Pod, Service, EndpointSlice)
        for kind in kinds:
            assert (await r.client.list(kind, namespace="shop")).items == []
        try:
            left = await r.client.get(Namespace, "shop")
        except NotFoundError:
            left = None
        assert left is None


async def test_a_namespace_keeps_its_other_objects_until_its_pods_have_ended(monkeypatch: pytest.MonkeyPatch) -> None:
    async with replica() as r:
        await r.client.create(Namespace(metadata=ObjectMeta(name="shop")))
        await r.client.create(ConfigMap(metadata=ObjectMeta(name="prices", namespace="shop")))
        await r.client.create(web("shop"))
        await r.live(1)
        with monkeypatch.context() as busy:
            busy.setattr(r, "agents", lambda: asyncio.sleep(0))
            await r.client.delete(Namespace, "shop")
            await r.live(2)
            assert len((await r.client.list(Pod, namespace="shop")).items) == 6
            assert await r.client.get(ConfigMap, "prices", namespace="shop")
        await r.live(3)
        with pytest.raises(NotFoundError):
            await r.client.get(Namespace, "shop")


async def test_at_rest_nothing_is_written() -> None:
    async with replica() as r:
        await r.client.create(web("default"))
        await r.live(2)
        before = (await r.client.list(Node)).resource_version
        await r.live(5)
        assert (await r.client.list(Node)).resource_version == before


async def test_a_newer_leader_fences_this_one_off() -> None:
    async with replica() as r:
        await r.live(0.5)
        await r.cluster.kv.txn(
            etcd.TxnRequest(success=[etcd.RequestOp(request_put=etcd.PutRequest(key=LEADER_KEY, value=b"r2"))])
        )
        await r.client.create(web("default"))
        await r.live(1)
        assert (await r.client.list(ReplicaSet)).items == []
        assert not r.manager.leading
