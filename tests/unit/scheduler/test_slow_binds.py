"""The scheduler sends smaller batches to a slow replica."""

from __future__ import annotations

from typing import Any

from controlplane.pb.k8s.core_v1_pb2 import Pod
from controlplane.scheduler.scheduler import BATCH_MAX
from tests.fakes.world import world


async def test_batches_shrink_while_binds_are_slow_and_grow_again() -> None:
    async with world([], nodes=10) as w:
        w.kubelet_runs = False
        bind, sizes = w.api.bind, []

        async def slowly_at_first(bindings: Any, **options: Any) -> Any:
            sizes.append(len(bindings))
            await w.clock.sleep(2 if len(sizes) <= 8 else 0.5)
            return await bind(bindings, **options)

        w.api.bind = slowly_at_first
        for number in range(900):
            w.api.put(Pod(metadata={"name": f"p{number}", "namespace": "default"}))
        await w.lead()
        await w.pass_time(7, step_s=0.5)
    smallest = sizes.index(10)
    assert sizes[0] == BATCH_MAX
    assert max(sizes[smallest:]) >= BATCH_MAX / 2
