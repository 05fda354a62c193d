"""How many writes of a manager a replica executes at once."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace

import pytest

from controlplane.pb.quarterdeck.v1 import api_pb2
from controlplane.replica.manager_process import resource_methods
from tests.unit.api.support import Cluster


@pytest.mark.parametrize(("is_lagging", "expected"), [(True, 32), (False, 100)])
async def test_only_a_lagging_replica_limits_the_writes_of_its_manager(
    is_lagging: bool, expected: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Regression: etcd answered hundreds of creates together, and the busy leader could not renew its lease."""
    api, answered, started = Cluster().api, asyncio.Event(), []

    async def create(request: api_pb2.CreateRequest) -> api_pb2.Object:
        started.append(request)
        await answered.wait()
        return api_pb2.Object()

    async def pace(_request_class: object) -> None:
        return

    monkeypatch.setattr(api, "created", create)
    monkeypatch.setattr(api, "flow", SimpleNamespace(pace=pace, classify=api.flow.classify, capacity=api.flow.capacity))
    api.flow.capacity.is_lagging = is_lagging
    method = resource_methods(api)["Create"]
    writes = asyncio.gather(*(method(b"") for _ in range(100)))
    await asyncio.sleep(0)
    assert len(started) == expected
    answered.set()
    assert len(await writes) == 100


async def test_a_change_does_not_wait_behind_the_creates_of_a_rollout(monkeypatch: pytest.MonkeyPatch) -> None:
    api = Cluster().api

    async def update(_request: api_pb2.UpdateRequest) -> api_pb2.Object:
        return api_pb2.Object()

    monkeypatch.setattr(api, "created", lambda _request: asyncio.Event().wait())
    monkeypatch.setattr(api, "status_updated", update)
    api.flow.capacity.is_lagging = True
    methods = resource_methods(api)
    creates = [asyncio.ensure_future(methods["Create"](b"")) for _ in range(100)]
    change = asyncio.ensure_future(methods["UpdateStatus"](b""))
    for _ in range(100):
        await asyncio.sleep(0)
    assert change.done()
    for create in creates:
        create.cancel()
