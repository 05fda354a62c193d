"""Thousands of simulated node agents in one process, for `make scale SCALE=--agents`."""

from __future__ import annotations

import asyncio
import logging
import random
import ssl
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Final

import uvloop

from chaos.flood.simulated_agent import CAPACITY, SimulatedAgent, hold_session
from controlplane.local import programs
from controlplane.local.cluster import LocalCluster
from node.link.session import MOVE_JITTER_S
from tools.bench.peers import BenchCluster
from tools.harness.cluster import tls_for_grpc

__all__ = ["CAPACITY", "PROCESS", "room_for", "start_agents"]

log = logging.getLogger(__name__)

PROCESS: Final = "simulated-nodes"
#: Number of new nodes that register at the same time.
_JOINING: Final = 4


def room_for(nodes: int) -> tuple[str, ...]:
    """Return the arguments with which replicas have a pod range for this number of nodes. The default has 255."""
    return "--cluster-cidr", f"10.0.0.0/{min(16, 24 - nodes.bit_length())}"


def start_agents(ours: BenchCluster, numbers: range, process: str = PROCESS) -> None:
    """Start a process that simulates the nodes with these numbers."""
    cluster = ours.cluster
    argv = [cluster.python, "-m", __name__, str(cluster.root.resolve()), str(numbers.start), str(numbers.stop)]
    cluster.processes.start(process, argv, env=programs.environment(), cwd=Path(__file__).parents[2])


async def _keep_session(agent: SimulatedAgent, endpoints: Sequence[str], tls: ssl.SSLContext | None) -> None:
    while True:
        for endpoint in random.sample(endpoints, len(endpoints)):
            try:
                await hold_session(agent, endpoint, tls)
            except OSError as error:
                log.warning("%s cannot reach %s: %s", agent.name, endpoint, error)
            await asyncio.sleep(random.random() * MOVE_JITTER_S)  # noqa: S311


async def _simulate(cluster: LocalCluster, nodes: range) -> None:
    tls, numbers = tls_for_grpc(cluster), iter(nodes)

    async def join() -> None:
        for number in numbers:
            agent = SimulatedAgent(f"node-{number}")
            tasks.create_task(_keep_session(agent, cluster.spec.endpoints, tls))
            await agent.welcomed.wait()

    async with asyncio.TaskGroup() as tasks:
        for _ in range(_JOINING):
            tasks.create_task(join())


if __name__ == "__main__":
    uvloop.run(_simulate(LocalCluster.open(Path(sys.argv[1])), range(int(sys.argv[2]), int(sys.argv[3]))))
