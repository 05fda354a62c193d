"""A controller waits for its cache after its writes, however long they took."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

import pytest

from controlplane.base.clock import ManualClock
from controlplane.controllers.workloads.pod_control import PodControl
from controlplane.pb.k8s.core_v1_pb2 import Pod


@pytest.mark.parametrize("verb", ["create", "delete"])
async def test_the_last_pods_of_a_slow_batch_are_still_expected(verb: str) -> None:
    """Regression: their expectations had timed out before they were sent, so a ReplicaSet created them again."""
    clock = ManualClock()

    async def write(*_args: Any, **_options: Any) -> None:
        clock.advance(1)

    client, events = SimpleNamespace(create=write, delete=write), SimpleNamespace(event=lambda *_args: None)
    control = PodControl(SimpleNamespace(clock=clock, client=client, events=events))
    pods = [Pod(metadata={"name": f"p{number}"}) for number in range(127)]
    await getattr(control, verb)("web", None, pods)
    for pod in pods[:-1]:
        control.note("web", pod.metadata.name, None)
    assert control.expectations.wait_s("web") == 30
    control.note("web", pods[-1].metadata.name, None)
    assert control.expectations.wait_s("web") is None
