"""The readiness of simulated containers."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace
from typing import Any

from controlplane.base.clock import ManualClock
from controlplane.pb.k8s.core_v1_pb2 import Pod, Probe
from controlplane.testing.simulated_containers import SimulatedBehaviour, SimulatedProber


async def test_a_container_that_starts_again_with_the_same_id_becomes_ready() -> None:
    """Regression: a restore brought a deleted pod back, and it never became ready."""
    containers: dict[str, Any] = {}
    prober = SimulatedProber(SimulatedBehaviour(), lambda _uid: Pod(), containers.__getitem__, ManualClock())
    target: Any = SimpleNamespace(container_id="web-0")
    for _ in range(2):
        containers["web-0"] = SimpleNamespace(id="web-0", pod_uid="uid", name="web", started_at_ms=0)
        check = asyncio.ensure_future(prober.check(Probe(), target))
        await asyncio.sleep(0)
        assert check.result().ok
