"""``apiserver_storage_objects`` counts the keys of every served kind."""

from __future__ import annotations

import asyncio
from dataclasses import replace
from unittest.mock import AsyncMock, Mock

import pytest

from controlplane.api.kinds import ServedKinds
from controlplane.base.clock import SystemClock
from controlplane.base.errors import Code, StatusError
from controlplane.pb.etcd.rpc_pb2 import RangeRequest, RangeResponse
from controlplane.replica import object_counts
from controlplane.replica.object_counts import ObjectCounts

KEYS = (b"/registry/pods/a/1", b"/registry/pods/b/2", b"/registry/podtemplates/a/1", b"/registry/x.io/boats/a/1")


def store() -> Mock:
    def count(request: RangeRequest, timeout_ms: int) -> RangeResponse:
        assert request.count_only
        return RangeResponse(count=sum(request.key <= key < request.range_end for key in KEYS))

    return Mock(range=AsyncMock(side_effect=count))


async def test_custom_kinds_are_counted_while_they_are_served() -> None:
    kinds = ServedKinds()
    jobs = kinds.of_resource("jobs")
    boats = replace(jobs, api_version="x.io/v1", kind="Boat", resource="boats", prefix="x.io/boats")
    kinds.set_custom([boats])
    counts = ObjectCounts(store(), kinds, SystemClock())
    await counts.refresh()
    shown = {sample.labels["resource"]: sample.value for sample in next(counts.collect()).samples}
    assert (shown["pods"], shown["deployments.apps"], shown["boats.x.io"]) == (2, 0, 1)
    kinds.set_custom([])
    await counts.refresh()
    assert "boats.x.io" not in counts.counts


async def test_a_failing_or_hung_store_leaves_the_previous_counts(monkeypatch: pytest.MonkeyPatch) -> None:
    async def hang(*_arguments: object, **_options: object) -> None:
        await asyncio.Event().wait()

    counts = ObjectCounts(kv := store(), ServedKinds(), SystemClock())
    await counts.refresh()
    monkeypatch.setattr(object_counts, "_WAIT_S", 0.01)
    for fault in (StatusError(Code.UNAVAILABLE, "no etcd"), hang):
        kv.range.side_effect = fault
        await counts.refresh()
        assert counts.counts["pods"] == 2
    await counts.stop()
