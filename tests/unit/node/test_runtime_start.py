"""An agent whose container runtime is down when it starts."""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Any, cast

import pytest

from controlplane.base.clock import SystemClock
from controlplane.base.rand import SystemRand
from node.agent import Agent
from node.config import AgentConfig
from node.link.session import AgentSession
from node.runtime_start import standing_by
from tests.unit.node.runtime.cri.fake_cri import FakeCri
from tests.unit.node.support import FakeReplica, make_pod
from tests.unit.node.virtual import VirtualClock
from tests.waiting import eventually, settle

DOWN = "container runtime is down"


@pytest.mark.slow
async def test_an_agent_says_that_its_runtime_is_down_and_goes_on_when_it_answers(tmp_path: Path) -> None:
    """Regression: the agent ended after half a minute, and its node seemed dead: running pods were replaced."""
    replica, fake = FakeReplica(pod_cidr="10.88.0.0/24"), FakeCri(tmp_path / "cri.sock")
    await replica.start()
    replica.assign(make_pod("a", "serve", image="example.com/web:1"))

    def started() -> asyncio.Task[None]:
        config = AgentConfig(
            name="node-1",
            endpoints=(replica.endpoint,),
            state_dir=tmp_path / "node-1",
            proxy=False,
            runtime="cri",
            cri_socket=fake.address,
        )
        agents.append(Agent(config, clock=SystemClock(), rand=SystemRand()))
        return asyncio.create_task(agents[-1].run())

    agents: list[Agent] = []
    running = started()
    try:
        await eventually(lambda: replica.hellos, timeout_s=60)
        assert replica.hellos[0].not_ready == DOWN
        agents[0].stop()
        await running
        assert not any(goodbye.drained for goodbye in replica.goodbyes), "its pods may run"
        said = len(replica.hellos)
        running = started()
        await eventually(lambda: len(replica.hellos) > said, timeout_s=60)
        assert not replica.statuses
        await fake.start()
        await eventually(lambda: replica.phase("uid-a") == "Running", timeout_s=60)
        assert list(dict.fromkeys(hello.not_ready for hello in replica.hellos)) == [DOWN, ""]
    finally:
        agents[-1].stop()
        await running
        await fake.stop()
        await replica.stop()


class SlowRuntime:
    """A runtime that works, but takes long to list its containers."""

    trouble = ""

    async def start(self) -> None:
        await settle(20)


async def test_an_agent_that_is_stopped_while_it_starts_knows_its_pods_first_and_can_end_them() -> None:
    stop, clock = asyncio.Event(), VirtualClock()
    stop.set()
    session = AgentSession(["r1:1"], cast(Any, None), clock=clock, rand=SystemRand())
    async with standing_by(cast(Any, SlowRuntime()), session, stop, clock) as has_started:
        assert has_started
