"""A namespace ends only after extension API servers have deleted its objects."""

from __future__ import annotations

import json
import random
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import pytest

from controlplane.api.destinations import unavailable
from controlplane.controllers.cluster.extension_content import ExtensionContent
from controlplane.pb.k8s.core_v1_pb2 import Namespace
from tests.unit.api.support import Cluster
from tests.unit.controllers.real_api_support import Replica

RESOURCES = [
    {"name": "tides", "namespaced": True, "verbs": ["list", "delete"]},
    {"name": "tides/status", "namespaced": True, "verbs": ["get"]},
    {"name": "moons", "namespaced": False, "verbs": ["list", "delete"]},
]


class Tides:
    """An extension server with two objects in each of two namespaces. A share of its answers is lost."""

    def __init__(self, failures: float = 0.0, seed: int = 0) -> None:
        self.objects = {(namespace, name) for namespace in ("shop", "other") for name in ("ebb", "flood")}
        self.failures = failures
        self._chance = random.Random(seed)

    def _maybe_fail(self) -> None:
        if self._chance.random() < self.failures:
            raise unavailable("no answer")

    async def read(self, _server, path: str) -> bytes:
        self._maybe_fail()
        if "/namespaces/" not in path:
            return json.dumps({"resources": RESOURCES}).encode()
        assert "/tides?" in path
        names = sorted(name for namespace, name in self.objects if namespace == path.split("/")[5])
        return json.dumps({"items": [{"metadata": {"name": name, "uid": name}} for name in names]}).encode()

    async def delete(self, _server, path: str, uid: str) -> None:
        self._maybe_fail()
        self.objects.discard((path.split("/")[5], uid))
        self._maybe_fail()


@asynccontextmanager
async def deleting_shop(tides: Tides, group: str = "tides.example.com") -> AsyncIterator[Replica]:
    r = Replica(await Cluster().start(), [lambda env: ExtensionContent(env, tides.read, tides.delete)])
    spec = {
        "group": group, "version": "v1", "groupPriorityMinimum": 1, "versionPriority": 1,
        "service": {"namespace": "default", "name": "tides"},
    }  # fmt: skip
    try:
        await r.lead()
        meta = {"name": f"v1.{group}"}
        await r.cluster.apply(
            {"apiVersion": "apiregistration.k8s.io/v1", "kind": "APIService", "metadata": meta, "spec": spec}
        )
        for name in ("shop", "other"):
            await r.client.create(Namespace(metadata={"name": name}))
        await r.client.delete(Namespace, "shop")
        yield r
    finally:
        await r.stop()


async def is_gone(r: Replica) -> bool:
    return "shop" not in [one.metadata.name for one in (await r.client.list(Namespace)).items]


@pytest.mark.parametrize("seed", range(3))
async def test_exactly_the_objects_of_the_namespace_end_before_it_although_requests_fail(seed: int) -> None:
    tides = Tides(0.2, seed)
    async with deleting_shop(tides) as r:
        for _ in range(600):
            if await is_gone(r):
                break
            await r.live(0.1)
        assert await is_gone(r)
        assert tides.objects == {("other", "ebb"), ("other", "flood")}


async def test_a_server_that_is_down_keeps_the_namespace_until_its_api_service_is_deleted() -> None:
    async with deleting_shop(Tides(failures=1)) as r:
        await r.live(2)
        (problem,) = [one for one in (await r.client.get(Namespace, "shop")).status.conditions if one.status == "True"]
        assert problem.message == "tides.example.com/v1: no answer; repair that server, or delete its APIService"
        await r.cluster.delete("apiservices", "v1.tides.example.com", namespace="")
        await r.live(2)
        assert await is_gone(r)


async def test_a_metrics_server_that_is_down_keeps_no_namespace() -> None:
    async with deleting_shop(Tides(failures=1), "metrics.k8s.io") as r:
        await r.live(2)
        assert await is_gone(r)
