"""A view leaves a stale replica only for one that is ready."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator

import grpc
import pytest

from controlplane.pb.k8s.core_v1_pb2 import Service
from controlplane.pb.quarterdeck.internal.v1.views_pb2 import ViewRequest
from controlplane.pb.quarterdeck.internal.v1.views_pb2_grpc import ViewsStub
from tests.unit.node_views.support import ViewRig, view_rig
from tests.waiting import eventually


@pytest.fixture
async def rig(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[ViewRig]:
    monkeypatch.setattr("controlplane.node_views.node_view.NodeView._probe_pause_s", lambda _view: 0.005)
    async with view_rig() as made:
        yield made


async def test_a_view_keeps_its_stream_without_a_leader_and_moves_when_another_replica_has_one(rig: ViewRig) -> None:
    first, second = rig.replicas
    await rig.follow("node", [Service]).synced.wait()
    streams = list(first.views.followers)
    for changes in ((second, "no leader"), (first, "no leader")), ((first, ""), (second, "")):
        for replica, why in changes:
            await replica.set_stale(why)
            await asyncio.sleep(0.05)
        assert list(first.views.followers) == streams
    await first.set_stale("cut off")
    await eventually(lambda: second.views.followers and not first.views.followers, timeout_s=10)


async def test_a_stale_replica_ends_the_view_of_an_earlier_release_and_begins_no_view(rig: ViewRig) -> None:
    async with grpc.aio.insecure_channel(rig.replicas[0].endpoint) as channel:
        old = ViewsStub(channel).Follow(ViewRequest(node_name="old", resources=["services"]))
        await old.read()
        await rig.replicas[0].set_stale("no leader")
        with pytest.raises(grpc.aio.AioRpcError, match="out of date"):
            _ = [await old.read() for _ in range(2)]  # an update may precede the end
        new = ViewsStub(channel).Follow(ViewRequest(node_name="new", resources=["services"], outlasts_staleness=True))
        with pytest.raises(grpc.aio.AioRpcError, match="out of date"):
            await new.read()
