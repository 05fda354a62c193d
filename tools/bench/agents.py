"""Thousands of simulated node agents in one process, for `make scale SCALE=--agents`."""

from __future__ import annotations

import asyncio
import gc
import sys
from ipaddress import IPv4Address
from pathlib import Path
from typing import Final

import uvloop

from chaos.flood.handshakes import tls_of_node
from chaos.flood.simulated_agent import CAPACITY
from controlplane.local import programs
from controlplane.local.cluster import LocalCluster
from tools.bench.agent_traffic import BusyAgent
from tools.bench.peers import BenchCluster

__all__ = ["CAPACITY", "PROCESS", "room_for", "start_agents"]

PROCESS: Final = "simulated-nodes"
#: Number of new nodes that register at the same time.
_JOINING: Final = 4
#: Each agent has its own address, as on real machines. A replica paces the handshakes of one address as of one client.
_FIRST_ADDRESS: Final = IPv4Address("127.20.0.1")


def room_for(nodes: int) -> tuple[str, ...]:
    """Return the arguments with which replicas have a pod range for this number of nodes. The default has 255."""
    return "--cluster-cidr", f"127.128.0.0/{min(16, 24 - nodes.bit_length())}"


def start_agents(ours: BenchCluster, numbers: range, process: str = PROCESS) -> None:
    """Start a process that simulates the nodes with these numbers."""
    cluster = ours.cluster
    argv = [sys.executable, "-m", __name__, str(cluster.root.resolve()), str(numbers.start), str(numbers.stop)]
    cluster.processes.start(process, argv, env=programs.environment(), cwd=Path(__file__).parents[2])


async def _simulate(cluster: LocalCluster, nodes: range) -> None:
    authority, numbers = str(cluster.pki.ca) if cluster.spec.tls else "", iter(nodes)

    async def join() -> None:
        for number in numbers:
            name, source = f"simulated-{number}", str(_FIRST_ADDRESS + number)
            agent = BusyAgent(name, cluster.spec.endpoints, tls_of_node(authority, name) if authority else None, source)
            tasks.create_task(agent.run())
            await agent.welcomed.wait()
            gc.freeze()  # a full collection would pause all agents together

    async with asyncio.TaskGroup() as tasks:
        for _ in range(_JOINING):
            tasks.create_task(join())


if __name__ == "__main__":
    uvloop.run(_simulate(LocalCluster.open(Path(sys.argv[1])), range(int(sys.argv[2]), int(sys.argv[3]))))
