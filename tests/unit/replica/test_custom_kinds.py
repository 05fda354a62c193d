"""The kinds that a replica serves follow the definitions in its store, even if those are invalid."""

from __future__ import annotations

import asyncio
import json
from typing import Any

import pytest

from controlplane.base.rand import SeededRand
from controlplane.client.inprocess import InProcessClient
from controlplane.client.shared import SharedInformers
from controlplane.kube.kinds import DEFINITIONS
from controlplane.pb.etcd.rpc_pb2 import RangeRequest
from controlplane.replica import custom_kinds
from controlplane.replica.custom_kinds import CustomKinds
from tests.unit.api.extensions.custom_resources_support import definition, version
from tests.unit.api.support import Cluster
from tests.unit.controllers.real_api_support import Replica, replica

KEY = "/registry/apiextensions.k8s.io/customresourcedefinitions/"


def named(plural: str, **names: Any) -> dict[str, Any]:
    made = definition(names={"plural": plural, "kind": plural.title(), **names})
    made["metadata"] = {"name": f"{plural}.sea.example.com", "uid": plural}
    return made


async def put(r: Replica, made: dict[str, Any]) -> None:
    """Store a definition directly, as etcdctl or a snapshot of another cluster does."""
    await r.cluster.put_raw(f"{KEY}{made['metadata']['name']}".encode(), json.dumps(made).encode())


def custom(r: Replica) -> list[str]:
    return [row.kind for row in r.kinds.all() if row.api_version.startswith("sea.example.com/")]


@pytest.mark.parametrize("kind", [{}, [], 7, None])
async def test_a_definition_whose_names_are_no_text_stops_no_replica(kind: Any) -> None:
    """Regression: ``etcdctl put`` can store such a definition, and then every replica ended at each start."""
    async with replica() as r:
        await put(r, named("boats", kind=kind))
        await put(r, named("ships"))
        await r.live(0.3)
        assert custom(r) == ["Ships"]


async def test_a_definition_is_read_once_and_not_whenever_another_changes(monkeypatch: pytest.MonkeyPatch) -> None:
    """Regression: fifty large definitions blocked the event loop for two seconds at each start."""
    read: list[str] = []

    def counted(one: Any) -> Any:
        read.append(one.metadata.name)
        return kinds_of(one)

    kinds_of = custom_kinds.kinds_of
    monkeypatch.setattr(custom_kinds, "kinds_of", counted)
    async with replica() as r:
        for plural in ("boats", "ships", "rafts"):
            await put(r, named(plural))
            await r.live(0.3)
        await r.kinds.refresh()
    assert sorted(custom(r)) == ["Boats", "Rafts", "Ships"]
    assert len(read) == 3


async def test_a_refresh_shows_what_was_stored_before_it_though_another_had_begun(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Regression: Helm got the error that a kind does not exist, after it had stored the definition through another
    replica."""
    cluster, rand = await Cluster().start(), SeededRand(1)
    client = InProcessClient(cluster.api, clock=cluster.clock, rand=rand)
    kinds = CustomKinds(cluster.api.served_kinds, client, SharedInformers(client, clock=cluster.clock, rand=rand))
    begun, go_on = asyncio.Event(), asyncio.Event()
    listed = client.list

    async def slow(kind: Any) -> Any:
        page = await listed(kind)
        begun.set()
        await go_on.wait()
        return page

    monkeypatch.setattr(client, "list", slow)
    first = asyncio.create_task(kinds.refresh())
    await begun.wait()
    await client.apply(definition())
    second = asyncio.create_task(kinds.refresh())
    await asyncio.sleep(0)
    go_on.set()
    await asyncio.gather(first, second)
    assert [row.kind for row in kinds.all() if row.api_version == "sea.example.com/v1"] == ["Ship"]


async def test_a_slow_first_list_removes_no_kind_that_a_refresh_has_found() -> None:
    cluster, rand = await Cluster().start(), SeededRand(1)
    client = InProcessClient(cluster.api, clock=cluster.clock, rand=rand)
    informers = SharedInformers(client, clock=cluster.clock, rand=rand)
    kinds = CustomKinds(cluster.api.served_kinds, client, informers)
    for plural in ("boats", "rafts", "ships"):
        await client.apply(named(plural))
    await kinds.refresh()
    changes: list[None] = []
    kinds.follow(lambda: changes.append(None))
    informers.of(DEFINITIONS.as_type).on_change(lambda _old, _new: cluster.clock.advance(0.01))
    running = asyncio.create_task(informers.run())
    await informers.of(DEFINITIONS.as_type).wait_synced()
    running.cancel()
    await asyncio.wait({running})
    assert changes == []


async def test_a_kind_whose_stored_version_is_not_served_is_known_in_another() -> None:
    """Regression: objects of such a kind were not deleted with their namespace, their owners or their definition."""
    async with replica() as r:
        versions = [version("v1", served=False), version("v2", storage=False)]
        await r.client.apply(definition(versions=versions))
        await r.live(0.3)
        assert [row.resource for row in r.kinds.all() if row.kind == "Ship"] == ["ships.v2.sea.example.com"]


async def test_objects_that_are_served_in_two_groups_are_known_in_one() -> None:
    """Otherwise the caches of controllers would contain each Event twice."""
    async with replica() as r:
        assert [row.api_version for row in r.kinds.all() if row.kind == "Event"] == ["v1"]


async def test_a_definition_that_goes_takes_objects_along_that_are_served_no_more() -> None:
    """Regression: these objects reappeared with the next definition of that name."""
    async with replica() as r:
        await r.client.apply(definition())
        await r.live(0.3)
        meta = {"name": "ahoy", "namespace": "default"}
        await r.client.apply(
            {"apiVersion": "sea.example.com/v1", "kind": "Ship", "metadata": meta, "spec": {"crew": 3}}
        )
        await r.client.apply(definition(versions=[version(served=False)]))
        await r.live(0.3)
        await r.client.delete(DEFINITIONS, "ships.sea.example.com")
        await r.live(3)
        assert (await r.client.list(DEFINITIONS)).items == []
        below = RangeRequest(key=b"/registry/sea.example.com/", range_end=b"/registry/sea.example.com0")
        assert not (await r.cluster.kv.range(below)).kvs


async def test_a_look_that_was_overtaken_takes_no_kind_away(monkeypatch: pytest.MonkeyPatch) -> None:
    """Regression: the kind was not announced again, so the leader's controllers saw no objects of it."""
    async with replica() as r:
        listed = r.client.list

        async def slow(kind: Any, **asked: Any) -> Any:
            page = await listed(kind, **asked)
            monkeypatch.setattr(r.client, "list", listed)
            await put(r, named("ships"))
            await r.live(0.3)
            return page

        await put(r, named("boats"))
        await r.live(0.3)
        monkeypatch.setattr(r.client, "list", slow)
        await r.kinds.refresh()
        assert custom(r) == ["Boats", "Ships"]


async def test_a_look_reads_no_definition_that_has_not_changed(monkeypatch: pytest.MonkeyPatch) -> None:
    cluster, rand = await Cluster().start(), SeededRand(1)
    client = InProcessClient(cluster.api, clock=cluster.clock, rand=rand)
    informers = SharedInformers(client, clock=cluster.clock, rand=rand)
    kinds = CustomKinds(cluster.api.served_kinds, client, informers, cluster.kv)
    listed, looks = client.list, []

    async def counted(kind: Any) -> Any:
        looks.append(kind)
        return await listed(kind)

    monkeypatch.setattr(client, "list", counted)
    await kinds.refresh()
    assert not looks
    await client.apply(definition())
    for _ in range(3):
        await kinds.refresh()
        assert "Ship" in [row.kind for row in kinds.all()]
    assert len(looks) == 1
    await client.delete(DEFINITIONS, "ships.sea.example.com")
    await kinds.refresh()
    assert len(looks) == 2
