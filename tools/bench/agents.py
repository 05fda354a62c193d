"""Thousands of simulated node agents in a process, for `make scale SCALE=--agents`.

``python -m tools.bench.agents FOLDER FIRST END`` simulates the nodes from ``simulated-FIRST`` up to, but without,
``simulated-END`` in a local cluster. All connect from one address, because gRPC cannot choose another. A replica paces
the handshakes of one address as those of one client, so these agents move more slowly than agents on real machines.
"""

from __future__ import annotations

import asyncio
import gc
import logging
import os
import re
import sys
import time
from pathlib import Path
from typing import Final

import uvloop

from chaos.flood.simulated_agent import CAPACITY, credentials_of_node
from controlplane.local.environment import environment
from controlplane.qd.local_cluster.cluster import LocalCluster
from tools.bench.agent_traffic import BusyAgent
from tools.bench.peers import BenchCluster

__all__ = ["CAPACITY", "PROCESS", "delays_of", "room_for", "start_agents"]

log = logging.getLogger(__name__)

PROCESS: Final = "simulated-nodes"
_LATE_S: Final = 0.5
#: Number of new nodes that register at the same time.
_JOINING: Final = 8
#: Gives this process twice the weight of a replica.
_NICE: Final = -3


def room_for(nodes: int) -> tuple[str, ...]:
    """Return the arguments with which replicas have a pod range for this number of nodes. The default has 255."""
    return "--cluster-cidr", f"127.128.0.0/{min(16, 24 - nodes.bit_length())}"


def start_agents(ours: BenchCluster, numbers: range, process: str = PROCESS) -> None:
    """Start a process that simulates the nodes with these numbers."""
    cluster = ours.cluster
    argv = [sys.executable, "-m", __name__, str(cluster.root.resolve()), str(numbers.start), str(numbers.stop)]
    cluster.processes.start(process, argv, env=environment(), cwd=Path(__file__).parents[2])


def delays_of(cluster: LocalCluster, process: str) -> list[float]:
    """Return the seconds by which a process has delayed all its agents, for each time that it has."""
    return [
        float(one)
        for one in re.findall(r"agents were ([\d.]+) s late", cluster.processes.log_path(process).read_text())
    ]


async def _simulate(cluster: LocalCluster, nodes: range) -> None:
    numbers = iter(nodes)

    async def join() -> None:
        for number in numbers:
            name = f"simulated-{number}"
            credentials = credentials_of_node(cluster.pki.ca, name) if cluster.spec.tls else None
            agent = BusyAgent(name, cluster.spec.endpoints, credentials)
            tasks.create_task(agent.run())
            await agent.has_joined.wait()

    async with asyncio.TaskGroup() as tasks:
        tasks.create_task(_limit_pauses())
        for _ in range(_JOINING):
            tasks.create_task(join())


async def _limit_pauses() -> None:
    """Prevent long collections of garbage, and log the remaining pauses. A pause delays the heartbeats of all simulated
    agents together, which real machines would not do."""
    while True:
        gc.freeze()
        began_s = time.monotonic()
        await asyncio.sleep(_LATE_S)
        if (late_s := time.monotonic() - began_s - _LATE_S) > _LATE_S:
            log.warning("all simulated agents were %.1f s late", late_s)


def _run_before_replicas() -> None:
    """Real agents have processors of their own, so busy replicas must not delay the simulated ones. This needs
    CAP_SYS_NICE. Linux may share the time among sessions first, by a nice value of their own."""
    try:
        os.setpriority(os.PRIO_PROCESS, 0, _NICE)
        if (autogroup := Path("/proc/self/autogroup")).exists():
            autogroup.write_text(str(_NICE))
    except OSError as error:
        log.warning("cannot raise the priority, so busy replicas may delay the simulated agents: %s", error)


if __name__ == "__main__":
    logging.basicConfig(level=logging.WARNING, format="%(asctime)s %(message)s")
    _run_before_replicas()
    uvloop.run(_simulate(LocalCluster.open(Path(sys.argv[1])), range(int(sys.argv[2]), int(sys.argv[3]))))
