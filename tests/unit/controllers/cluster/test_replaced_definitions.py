"""Garbage collection after one CustomResourceDefinition has replaced another while the collector was not watching."""

from __future__ import annotations

import json

from controlplane.kube.kinds import KindInfo
from controlplane.pb.etcd.rpc_pb2 import DeleteRangeRequest
from controlplane.pb.quarterdeck.v1.api_pb2 import Unstructured
from tests.unit.api.extensions.custom_resources_support import definition
from tests.unit.controllers.cluster.custom_resources_support import SECRETS, apply, names
from tests.unit.controllers.real_api_support import replica

BOATS = KindInfo(Unstructured, "Boat", "sea.example.com/v1", "ships.v1.sea.example.com", "unstructured", True)


async def test_what_objects_of_the_new_kind_own_goes_with_them() -> None:
    async with replica() as r:
        await apply(r, definition())
        await r.live(0.3)
        new = definition(names={"plural": "ships", "kind": "Boat"})
        await r.cluster.put_raw(
            b"/registry/apiextensions.k8s.io/customresourcedefinitions/ships.sea.example.com", json.dumps(new).encode()
        )
        await r.live(0.3)
        meta = {"name": "ahoy", "namespace": "default"}
        owner = await apply(
            r, {"apiVersion": "sea.example.com/v1", "kind": "Boat", "metadata": meta, "spec": {"crew": 1}}
        )
        owned = {"apiVersion": "sea.example.com/v1", "kind": "Boat", "name": "ahoy", "uid": owner.metadata.uid}
        secret = {"metadata": {"name": "key", "namespace": "default", "ownerReferences": [owned]}}
        await apply(r, {"apiVersion": "v1", "kind": "Secret", **secret})
        await r.live(0.5)
        await r.client.delete(BOATS, "ahoy", namespace="default")
        await r.live(1)
        assert await names(r, SECRETS) == []


async def test_a_kind_may_go_while_a_new_leader_looks_for_work() -> None:
    """Regression: the leader ended, because it reads all caches in several steps and one of them disappeared
    meanwhile."""
    async with replica() as r:
        await apply(r, definition())
        await r.live(0.3)
        collector = next(one for one in r.manager._controllers if one.name == "garbagecollector")
        await r.manager.stop_leading()
        gone = {"apiVersion": "v1", "kind": "Secret", "name": "gone", "uid": "gone"}
        for name in ("a", "b"):
            meta = {"name": name, "namespace": "default", "ownerReferences": [gone]}
            await apply(r, {"apiVersion": "v1", "kind": "Secret", "metadata": meta})
        await r.live(0.3)
        keys = iter(collector.keys())
        assert next(keys) == "secrets|default/a"
        key = b"/registry/apiextensions.k8s.io/customresourcedefinitions/ships.sea.example.com"
        await r.cluster.kv.delete_range(DeleteRangeRequest(key=key))
        await r.live(0.3)
        assert list(keys) == ["secrets|default/b"]
