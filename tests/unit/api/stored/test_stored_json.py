"""Stored JSON that clients of the resource API could not have written, and large amounts of it."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Awaitable
from typing import Any

import pytest

from controlplane.api.stored import listing
from controlplane.base.event_loop import cooperative
from controlplane.pb.quarterdeck.v1.api_pb2 import ListRequest, ListResponse
from tests.unit.api.support import Cluster
from tests.unit.etcd.fakes import WorkClock


def secret(name: str, **data: str) -> bytes:
    meta = {"name": name, "namespace": "default", "uid": name}
    return json.dumps({"apiVersion": "v1", "kind": "Secret", "metadata": meta, "data": data}).encode()


async def test_a_lone_surrogate_in_one_object_does_not_hide_other_objects(cluster: Cluster) -> None:
    """Regression: ``etcdctl put`` can store such text, and then no Secret could be listed and no role could be read."""
    await cluster.put_raw(b"/registry/secrets/default/odd", secret("odd", k="\ud800"))
    await cluster.put_raw(b"/registry/secrets/default/even", secret("even", k="v"))
    assert await cluster.names("secrets") == ["even"]


async def test_a_list_of_large_objects_yields_to_other_tasks(cluster: Cluster) -> None:
    """Helm keeps its releases in Secrets of some hundred kilobytes. Regression: listing a page of them took longer than
    an election timeout."""
    for number in range(20):
        await cluster.put_raw(f"/registry/secrets/default/s{number}".encode(), secret(f"s{number}", k="x" * 200_000))
    turns = 0

    async def count() -> None:
        nonlocal turns
        while True:
            turns += 1
            await asyncio.sleep(0)

    counting = asyncio.create_task(count())
    await asyncio.sleep(0)
    before = turns
    assert len(await cluster.names("secrets")) == 20
    counting.cancel()
    assert turns - before >= 5


async def test_a_list_of_small_objects_yields_while_it_decodes_and_encodes(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Regression: a new manager listed the Leases of 1,000 nodes, and each page stopped the new leader for 0.13 s."""
    for number in range(200):
        await cluster.put_raw(f"/registry/secrets/default/s{number}".encode(), secret(f"s{number}", k="eA=="))
    monkeypatch.setattr(listing, "_MACHINE", WorkClock(0.001))
    monkeypatch.setattr(cooperative, "_BUSY_SHARE", 0)

    async def turns_during(work: Awaitable[Any]) -> tuple[int, Any]:
        task, turns = asyncio.ensure_future(work), 0
        while not task.done():
            turns += 1
            await asyncio.sleep(0)
        return turns, task.result()

    decoding, page = await turns_during(cluster.api.page(ListRequest(resource="secrets")))
    encoding, data = await turns_during(page.serialized())
    assert len(ListResponse.FromString(data).items) == 200
    assert min(decoding, encoding) >= 5
