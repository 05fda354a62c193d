"""The fenced client: every write carries the fence of the current term, or is not sent."""

from __future__ import annotations

from collections.abc import Awaitable, Callable

import pytest

from controlplane.client.fenced import FencedClient, NotLeadingError
from controlplane.client.interface import ConflictError, FencedError
from controlplane.pb.k8s.core_v1_pb2 import ConfigMap, Pod
from controlplane.pb.k8s.meta_v1_pb2 import ObjectMeta
from controlplane.pb.quarterdeck.v1 import api_pb2
from tests.fakes.api import FakeApi

Write = Callable[[FencedClient], Awaitable[object]]


def pod(**labels: str) -> Pod:
    metadata = ObjectMeta(name="p", namespace="default", labels=labels)
    return Pod(metadata=metadata, spec={"containers": [{"name": "c", "image": "v1"}]})


WRITES: dict[str, Write] = {
    "create": lambda c: c.create(ConfigMap(metadata=ObjectMeta(name="new", namespace="default"))),
    "update": lambda c: c.update(pod(changed="yes")),
    "update_status": lambda c: c.update_status(pod()),
    "delete": lambda c: c.delete(Pod, "p", namespace="default"),
    "bind": lambda c: c.bind([api_pb2.Binding(namespace="default", name="p", node_name="n")]),
}


@pytest.mark.parametrize("write", WRITES.values(), ids=WRITES.keys())
async def test_every_write_needs_a_fence_and_a_stale_fence_ends_the_leadership(write: Write) -> None:
    api = FakeApi()
    api.put(pod())
    ended: list[str] = []
    client = FencedClient(api, lambda: ended.append("ended"))
    stale = api.begin_term()
    current = api.begin_term()
    before = api.revision
    with pytest.raises(NotLeadingError):
        await write(client)
    client.grant(stale)
    with pytest.raises(FencedError):
        await write(client)
    assert (api.revision, client.leading, ended) == (before, False, ["ended"])
    client.grant(current)
    await write(client)
    assert client.leading


async def test_discard_spares_another_object_of_the_same_name_and_accepts_a_missing_one() -> None:
    api = FakeApi()
    client = FencedClient(api)
    client.grant(api.begin_term())
    meta = (await client.create(pod())).metadata
    assert not await client.discard(Pod, ObjectMeta(name="p", namespace="default", uid="earlier"))
    changed = await client.get(Pod, "p", namespace="default")
    changed.metadata.labels["changed"] = "yes"
    await client.update(changed)
    with pytest.raises(ConflictError):
        await client.discard(Pod, meta, unchanged=True)
    assert await client.discard(Pod, meta, grace_period_s=0)
    assert await client.find(Pod, "p", namespace="default") is None
    assert not await client.discard(Pod, meta, unchanged=True)
