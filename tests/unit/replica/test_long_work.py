"""Other tasks run while a replica processes large or many objects.

Most tests make the code yield at every opportunity, so that the number of loop iterations does not depend on the
machine."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable
from typing import Any

import pytest

from controlplane.api.rules import apiextensions
from controlplane.base.event_loop import cooperative
from controlplane.base.processes.process import uncollected
from controlplane.base.rand import SeededRand
from controlplane.client.inprocess import InProcessClient
from controlplane.client.interface import NotFoundError
from controlplane.client.shared import SharedInformers
from controlplane.kube.kinds import DEFINITIONS
from controlplane.pb.quarterdeck.v1 import api_pb2
from controlplane.replica.custom_kinds import CustomKinds
from tests.unit.api.stored.watch_support import unshared_watch
from tests.unit.api.support import Cluster
from tests.unit.controllers.real_api_support import replica
from tools.bench.definitions import GROUP, definition
from tools.bench.steps import StepTimer

Json = dict[str, Any]


@pytest.fixture
def every_chance(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(cooperative.CooperativeLoop, "are_over", True)
    monkeypatch.setattr(cooperative, "LONG_S", -1.0)


async def turns_during(work: Awaitable[object]) -> int:
    """Count the iterations of another task until the work is done."""
    count = 0

    async def other() -> None:
        nonlocal count
        while True:
            await asyncio.sleep(0)
            count += 1

    running = asyncio.create_task(other())
    await work
    running.cancel()
    return count


def widget(name: str, **spec: Any) -> Json:
    meta = {"name": name, "namespace": "default"}
    return {"apiVersion": f"{GROUP}/v1", "kind": "Widget", "metadata": meta, "spec": spec}


async def served(cluster: Cluster, made: Json) -> InProcessClient:
    """A client of a cluster that serves the kind of this definition."""
    client = InProcessClient(cluster.api, clock=cluster.clock, rand=SeededRand(1))
    await client.apply(made)
    informers = SharedInformers(client, clock=cluster.clock, rand=SeededRand(2))
    await CustomKinds(cluster.api.served_kinds, client, informers).refresh()
    return client


@pytest.mark.usefixtures("every_chance")
async def test_a_large_definition_is_written_read_and_served_in_turns() -> None:
    """Regression: a definition of one megabyte blocked the event loop for a second, and the leader lost its
    leadership."""
    cluster = await Cluster().start()
    assert await turns_during(served(cluster, definition("widgets", 1_000))) > 2_000


async def test_a_schema_is_checked_once_for_its_content(monkeypatch: pytest.MonkeyPatch) -> None:
    """Regression: removing a finalizer took as long as the first check."""
    checked: list[str] = []

    def counted(node: Any, path: str, **options: Any) -> Any:
        checked.append(path)
        return check(node, path, **options)

    check = apiextensions.check_custom_schema
    monkeypatch.setattr(apiextensions, "check_custom_schema", counted)
    cluster = await Cluster().start()
    made = definition("gadgets", 10)
    client = await served(cluster, made)
    stored = await client.get(DEFINITIONS.as_type, made["metadata"]["name"])
    stored.metadata.labels["a"] = "b"
    stored = await client.update(stored)
    stored.status.text = b'{"storedVersions":["v1"]}'
    stored = await client.update_status(stored)
    await client.delete(DEFINITIONS.as_type, stored.metadata.name)
    stored = await client.get(DEFINITIONS.as_type, stored.metadata.name)
    del stored.metadata.finalizers[:]
    await client.update(stored)
    with pytest.raises(NotFoundError):
        await client.get(DEFINITIONS.as_type, stored.metadata.name)
    assert len(checked) == 1


@pytest.mark.usefixtures("every_chance")
async def test_a_large_object_is_created_and_patched_in_turns() -> None:
    made = definition("widgets", 1)
    schema = made["spec"]["versions"][0]["schema"]["openAPIV3Schema"]
    schema["properties"]["spec"] = {"type": "object", "additionalProperties": {"type": "integer"}}
    cluster = await Cluster().start()
    client = await served(cluster, made)
    values = {f"value-{number}": number for number in range(10_000)}
    assert await turns_during(client.apply(widget("large", **values))) > 100
    patch = api_pb2.PatchRequest(
        resource=f"widgets.v1.{GROUP}",
        namespace="default",
        name="large",
        type=api_pb2.PatchRequest.MERGE,
        patch=b'{"metadata": {"labels": {"a": "b"}}}',
    )
    assert await turns_during(cluster.api.patch(patch)) > 50


@pytest.mark.usefixtures("every_chance")
async def test_watches_begin_a_few_at_a_time_and_send_missed_events_in_slices() -> None:
    """Regression: a thousand watches that were reopened at once blocked the event loop for seconds."""
    cluster = await Cluster().start()
    client = await served(cluster, definition("widgets", 1))
    first = await client.apply(widget("w-0"))
    for number in range(1, 50):
        await client.apply(widget(f"w-{number}"))
    kind = cluster.api.served_kinds.of_resource(f"widgets.v1.{GROUP}")
    begun: list[int] = []
    iteration = 0

    async def watch(since: str, events: int) -> None:
        async with unshared_watch(
            cluster.kv, cluster.clock, kind, api_pb2.WatchRequest(resource_version=since)
        ) as seen:
            begun.append(iteration)
            while events > 0:
                events -= len(await anext(seen))

    async def count() -> None:
        nonlocal iteration
        while True:
            await asyncio.sleep(0)
            iteration += 1

    counting = asyncio.create_task(count())
    since = first.object.unstructured.metadata.resourceVersion
    await asyncio.gather(*(watch(since, 49) for _ in range(20)))
    counting.cancel()
    assert max(map(begun.count, begun)) <= cooperative.STEPS_A_PASS
    assert await turns_during(watch(since, 49)) > 49
    assert await turns_during(watch("", 50)) > 50


async def test_the_objects_of_a_kind_that_goes_are_deleted_in_short_steps() -> None:
    async with replica() as r:
        made = definition("widgets", 1)
        await r.client.apply(made)
        await r.live(0.3)
        for number in range(100):
            await r.client.apply(widget(f"w-{number}"))
        with uncollected(), StepTimer() as timer:
            await r.client.delete(DEFINITIONS.as_type, made["metadata"]["name"])
            while (await r.client.list(DEFINITIONS.as_type)).items:
                await r.live(0.1)
        assert 0 < timer.longest.seconds < 0.15, timer.longest  # deleting all objects in one step takes twice as long
