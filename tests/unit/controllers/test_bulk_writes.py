"""All controllers together keep only a few bulk writes in flight."""

from __future__ import annotations

import asyncio
from collections import Counter
from typing import Any
from unittest.mock import AsyncMock

import pytest

from controlplane.base.errors import Code
from controlplane.client.interface import ApiError, UnavailableError
from controlplane.controllers.bulk_writes import IN_FLIGHT_MAX, BulkWrites
from controlplane.controllers.cluster.namespace import NamespaceController
from controlplane.controllers.workloads.replicaset import ReplicaSetController
from controlplane.pb.k8s.core_v1_pb2 import Namespace, Pod
from tests.fakes.iterations import run_iterations
from tests.fakes.world import world
from tests.unit.controllers.objects import pod, replica_set


async def test_a_batch_that_hangs_stops_no_other_caller() -> None:
    bulk, written = BulkWrites(), []

    async def write(number: int) -> None:
        written.append(number)

    hanging = asyncio.create_task(bulk.each(lambda _: asyncio.Event().wait(), range(1_000)))
    await run_iterations(5)
    await bulk.each(write, range(3))
    assert written == [0, 1, 2]
    hanging.cancel()
    await asyncio.wait([hanging])
    assert not bulk._in_flight


async def test_a_refused_write_stops_no_other_write() -> None:
    written = []

    async def write(number: int) -> None:
        written.append(1 / number)

    with pytest.raises(ZeroDivisionError):
        await BulkWrites().each(write, range(100))
    assert len(written) == 99


@pytest.mark.parametrize(
    "error",
    [UnavailableError(Code.UNAVAILABLE, "no leader"), ApiError(Code.INTERNAL, "failed calling webhook")],
    ids=["no leader", "webhook"],
)
async def test_a_batch_ends_when_the_server_fails(error: ApiError) -> None:
    """Regression: a namespace waited for the timeout of a hanging webhook once for each of its objects."""
    write = AsyncMock(side_effect=error)
    with pytest.raises(ApiError):
        await BulkWrites().each(write, range(500))
    assert write.await_count <= IN_FLIGHT_MAX


async def test_large_sets_and_a_deleted_namespace_share_one_limit_on_a_slow_replica() -> None:
    """Regression: each ReplicaSet had 32 writes in flight, and a namespace deleted one pod after another."""
    async with world([ReplicaSetController, NamespaceController], nodes=0) as w:
        waiting: Counter[str] = Counter()
        seen: list[Counter[str]] = []

        def slowly(verb: str) -> Any:
            write = getattr(w.api, verb)

            async def written(*args: Any, **options: Any) -> Any:
                waiting[verb] += 1
                seen.append(waiting.copy())
                await w.clock.sleep(1)
                waiting[verb] -= 1
                return await write(*args, **options)

            return written

        w.api.put(Namespace(metadata={"name": "old"}))
        await w.api.delete(Namespace, "old")
        for number in range(64):
            old = pod(f"p{number}")
            old.metadata.namespace = "old"
            w.api.put(old)
        for number in range(3):
            rs = replica_set(63)
            rs.metadata.name = rs.metadata.uid = f"rs{number}"
            w.api.put(rs)
        w.api.create, w.api.delete = slowly("create"), slowly("delete")
        await w.scheduler.stop_leading()
        await w.lead()
        await w.pass_time(20, step_s=1)
        assert Counter(one.metadata.namespace for one in w.api.all(Pod)) == {"default": 3 * 63}
    assert max(one["delete"] for one in seen) > IN_FLIGHT_MAX / 2
    assert max(one.total() for one in seen) <= IN_FLIGHT_MAX + 4
