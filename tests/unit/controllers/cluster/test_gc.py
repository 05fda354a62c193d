"""The garbage collector: owners, dependents and ownership cycles."""

from __future__ import annotations

from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager

import pytest

from controlplane.controllers.cluster.gc import GarbageCollector
from controlplane.pb.k8s.core_v1_pb2 import ConfigMap, Node
from controlplane.pb.k8s.meta_v1_pb2 import ObjectMeta
from tests.fakes.world import World, world
from tests.unit.controllers.real_api_support import replica


@asynccontextmanager
async def collecting() -> AsyncIterator[tuple[World, list[str]]]:
    """A world that runs only the garbage collector, and the list of keys that it examined."""
    looks: list[str] = []

    class Counted(GarbageCollector):
        async def reconcile(self, key: str) -> float | None:
            looks.append(key)
            assert len(looks) < 1_000, "the garbage collector does not come to rest"
            return await super().reconcile(key)

    async with world([Counted], nodes=0) as w:
        await w.lead()
        yield w, looks


def own(w: World, dependent: str, *owners: str, block: bool = True) -> None:
    """Make the ConfigMaps ``owners`` owners of the ConfigMap ``dependent``. Create those that do not exist."""
    for name in (dependent, *owners):
        if w.api.peek(ConfigMap, name, "default") is None:
            w.api.put(ConfigMap(metadata=ObjectMeta(name=name, namespace="default")))
    changed = w.api.peek(ConfigMap, dependent, "default")
    assert changed is not None
    for name in owners:
        owner = w.api.peek(ConfigMap, name, "default")
        assert owner is not None
        changed.metadata.ownerReferences.add(
            apiVersion="v1", kind="ConfigMap", name=name, uid=owner.metadata.uid, blockOwnerDeletion=block
        )
    w.api.put(changed)


def names(w: World) -> list[str]:
    return [one.metadata.name for one in w.api.all(ConfigMap)]


async def test_an_object_that_owns_itself_stays_terminating_and_costs_nothing() -> None:
    """Regression: every new leader processed such an object in an endless loop."""
    async with collecting() as (w, looks):
        own(w, "a", "a")
        await w.api.delete(ConfigMap, "a", namespace="default", propagation_policy="Foreground")
        await w.settle()
        looks.clear()
        await w.pass_time(60, step_s=5)
        assert looks == []
        stuck = w.api.peek(ConfigMap, "a", "default")
        assert stuck is not None
        assert stuck.metadata.HasField("deletionTimestamp")
        stuck.metadata.ownerReferences[0].blockOwnerDeletion = False
        await w.api.update(stuck)
        await w.settle()
        assert names(w) == []


@pytest.mark.parametrize("deleted", [["a"], ["b", "a"], ["a", "b", "c"]])
async def test_objects_that_own_each_other_go_together(deleted: Sequence[str]) -> None:
    async with collecting() as (w, looks):
        for dependent, owner in ("ba", "cb", "ac"):
            own(w, dependent, owner)
        for name in deleted:
            await w.api.delete(ConfigMap, name, namespace="default", propagation_policy="Foreground")
        await w.settle()
        await w.pass_time(1)
        assert names(w) == []
        assert len(looks) < 30


@pytest.mark.quick
async def test_an_object_without_a_namespace_stays_though_it_names_an_owner_in_one() -> None:
    """Regression: the API refused the request for the owner, and the collector repeated it for ever."""
    async with collecting() as (w, looks):
        made = Node(metadata=ObjectMeta(name="n1"))
        made.metadata.ownerReferences.add(apiVersion="v1", kind="ConfigMap", name="a", uid="gone")
        w.api.put(made)
        await w.settle()
        assert w.api.peek(Node, "n1") is not None
        assert looks == []


@pytest.mark.quick
async def test_an_owner_goes_when_its_last_dependent_no_longer_blocks_it() -> None:
    async with collecting() as (w, _):
        own(w, "b", "a")
        held = w.api.peek(ConfigMap, "b", "default")
        assert held is not None
        held.metadata.finalizers.append("example.com/hold")
        w.api.put(held)
        await w.api.delete(ConfigMap, "a", namespace="default", propagation_policy="Foreground")
        await w.settle()
        assert names(w) == ["a", "b"]
        held = w.api.peek(ConfigMap, "b", "default")
        assert held is not None
        held.metadata.ownerReferences[0].blockOwnerDeletion = False
        await w.api.update(held)
        await w.settle()
        assert names(w) == ["b"]


async def test_beside_all_controllers_a_circle_goes_and_an_object_that_owns_itself_stays_until_it_is_released() -> None:
    async with replica() as r:
        own_one, a, b, c = [
            await r.client.create(ConfigMap(metadata=ObjectMeta(name=name, namespace="default")))
            for name in ("self", "a", "b", "c")
        ]
        for dependent, owner in ((own_one, own_one), (b, a), (c, b), (a, c)):
            meta = owner.metadata
            dependent.metadata.ownerReferences.add(
                apiVersion="v1", kind="ConfigMap", name=meta.name, uid=meta.uid, blockOwnerDeletion=True
            )
            await r.client.update(dependent)
        for name in ("self", "a"):
            await r.client.delete(ConfigMap, name, namespace="default", propagation_policy="Foreground")
        await r.live(0.5)
        left = [one for one in (await r.client.list(ConfigMap)).items if one.metadata.name in ("self", "a", "b", "c")]
        assert [one.metadata.name for one in left] == ["self"]
        del left[0].metadata.ownerReferences[:]
        await r.client.update(left[0])
        await r.live(0.2)
        assert "self" not in [one.metadata.name for one in (await r.client.list(ConfigMap)).items]
