"""Stored JSON that clients of the resource API could not have written, and large amounts of it."""

from __future__ import annotations

import asyncio
import json

import pytest

from tests.unit.api.support import Cluster


@pytest.fixture
async def cluster() -> Cluster:
    return await Cluster().start()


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
