"""Custom resources and other kinds without a protobuf message: as owners, in namespaces that are deleted, and when
their definition is deleted."""

from __future__ import annotations

from typing import Any

from controlplane.client.interface import NotFoundError
from controlplane.kube.kinds import DEFINITIONS, KindInfo
from controlplane.pb.k8s.apps_v1_pb2 import Deployment
from controlplane.pb.k8s.core_v1_pb2 import Namespace
from controlplane.pb.quarterdeck.v1.api_pb2 import Unstructured
from tests.unit.api.extensions.custom_resources_support import definition
from tests.unit.controllers.cluster.custom_resources_support import SECRETS, apply, names
from tests.unit.controllers.real_api_support import replica, web

SHIPS = KindInfo(Unstructured, "Ship", "sea.example.com/v1", "ships.v1.sea.example.com", "unstructured", True)


def ship(name: str = "ahoy", namespace: str = "default", **meta: Any) -> dict[str, Any]:
    meta = {"name": name, "namespace": namespace, **meta}
    return {"apiVersion": "sea.example.com/v1", "kind": "Ship", "metadata": meta, "spec": {"crew": 3}}


async def test_what_a_custom_resource_owns_goes_with_it() -> None:
    async with replica() as r:
        await apply(r, definition())
        await r.live(0.3)
        owner = await apply(r, ship())
        owned = {"apiVersion": "sea.example.com/v1", "kind": "Ship", "name": "ahoy", "uid": owner.metadata.uid}
        deployment = web("default")
        deployment.metadata.ownerReferences.add(**owned)
        await r.client.create(deployment)
        secret = {"metadata": {"name": "key", "namespace": "default", "ownerReferences": [owned]}}
        await apply(r, {"apiVersion": "v1", "kind": "Secret", **secret})
        await apply(r, ship("boat", ownerReferences=[owned]))
        await r.live(1)
        assert (await names(r, SHIPS), await names(r, SECRETS)) == (["ahoy", "boat"], ["key"])
        assert len((await r.client.list(Deployment)).items) == 1

        await r.client.delete(SHIPS, "ahoy", namespace="default")
        await r.live(1)
        assert (await names(r, SHIPS), await names(r, SECRETS)) == ([], [])
        assert (await r.client.list(Deployment)).items == []


async def test_a_namespace_takes_its_secrets_and_custom_resources_along() -> None:
    async with replica() as r:
        await apply(r, definition())
        await r.client.create(Namespace(metadata={"name": "sea"}))
        await r.live(0.3)
        await apply(r, ship(namespace="sea"))
        await apply(r, {"apiVersion": "v1", "kind": "Secret", "metadata": {"name": "key", "namespace": "sea"}})
        await r.client.delete(Namespace, "sea")
        await r.live(2)
        assert (await names(r, SHIPS), await names(r, SECRETS)) == ([], [])
        assert "sea" not in [one.metadata.name for one in (await r.client.list(Namespace)).items]


async def test_a_definition_goes_after_its_objects() -> None:
    async with replica() as r:
        await apply(r, definition())
        await r.live(0.3)
        await apply(r, ship(finalizers=["example.com/anchor"]))
        await r.client.delete(DEFINITIONS, "ships.sea.example.com")
        await r.live(1)
        assert await names(r, SHIPS) == ["ahoy"]
        await r.client.patch(SHIPS, "ahoy", {"metadata": {"finalizers": None}}, namespace="default")
        await r.live(2)
        try:
            left = await r.client.get(DEFINITIONS, "ships.sea.example.com")
        except NotFoundError:
            left = None
        assert left is None
        assert [row for row in r.kinds.all() if row.kind == "Ship"] == []
