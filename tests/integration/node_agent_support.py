"""Helpers that ``test_node_agent`` shares with other test files."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

from controlplane.base.clock import SystemClock
from controlplane.base.rand import SystemRand
from node.agent import Agent
from node.config import AgentConfig
from tests.unit.node.support import FakeReplica


@asynccontextmanager
async def an_agent(
    tmp_path: Path,
    *replicas: FakeReplica,
    leave_pods: bool = False,
    shutdown_grace_s: float = 2.0,
    manifests: Path | None = None,
) -> AsyncIterator[Agent]:
    """A running agent that is stopped in order at the end."""
    config = AgentConfig(
        name="node-1",
        endpoints=tuple(replica.endpoint for replica in replicas),
        state_dir=tmp_path / "node-1",
        proxy=False,
        leave_pods=leave_pods,
        shutdown_grace_s=shutdown_grace_s,
        manifests=manifests,
    )
    config.validate()
    agent = Agent(config, clock=SystemClock(), rand=SystemRand())
    running = asyncio.get_running_loop().create_task(agent.run())
    try:
        yield agent
    finally:
        agent.stop()
        await running
