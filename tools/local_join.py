"""Run an agent that joins the local cluster with a token: ``python -m tools.local_join FOLDER COMMAND...``.

Only machines have a join port. This program serves one beside a replica of the local cluster while the command runs.
The command gets a new token on standard input, and four more arguments: the join address, and the name, address and
first port of its node. It runs in the cluster's folder ``example-agent``, which goes when the cluster is destroyed.
"""

from __future__ import annotations

import asyncio
import signal
import sys
from collections.abc import Sequence
from contextlib import AsyncExitStack
from pathlib import Path
from typing import Final

from controlplane.base.clock import SystemClock
from controlplane.base.errors import ConfigError, QuarterdeckError
from controlplane.base.processes.options import split_address
from controlplane.base.rand import SystemRand
from controlplane.qd.local_cluster.cluster import LocalCluster
from controlplane.qd.machine.cluster import ClusterClient
from controlplane.qd.machine.join_server import JoinServer
from controlplane.qd.machine.settings import MachineSettings
from controlplane.qd.machine.tokens import NODE

_NAME: Final = "example-agent"
_TOKEN_S: Final = 600


async def run(cluster: LocalCluster, command: Sequence[str]) -> int:
    """Return the exit code of the command."""
    running = cluster.running()
    replica = next((one for one in cluster.spec.replicas if one.name in running), None)
    credentials = cluster.credentials()
    if replica is None or credentials is None:
        raise ConfigError("the local cluster is stopped, or has no certificates: run `make cluster TLS=on`")
    host, client_port = split_address(replica.client)
    machine = MachineSettings(replica.name, host, client_port - 1)
    # The agent's ports are its first port plus 4 and 5, which a local cluster leaves free.
    arguments = (machine.entrance, _NAME, host, str(cluster.spec.port_base))
    folder = cluster.root / _NAME
    folder.mkdir(mode=0o700, exist_ok=True)
    async with AsyncExitStack() as stack:
        client = ClusterClient(replica.client, credentials, clock=SystemClock(), rand=SystemRand())
        stack.push_async_callback(client.close)
        server = JoinServer(cluster.root, machine, client, clock=SystemClock())
        await server.start()
        stack.push_async_callback(server.stop)
        token = await client.tokens.create(cluster.pki.ca.read_bytes(), (NODE,), _TOKEN_S)
        agent = await asyncio.create_subprocess_exec(*command, *arguments, cwd=folder, stdin=asyncio.subprocess.PIPE)
        for number in (signal.SIGINT, signal.SIGTERM):
            asyncio.get_running_loop().add_signal_handler(number, agent.terminate)
        await agent.communicate(f"{token}\n".encode())
        return await agent.wait()


if __name__ == "__main__":
    root = Path(sys.argv[1]).absolute()
    if not LocalCluster.exists(root):
        sys.exit(f"there is no local cluster in {root}: run `make cluster`")
    try:
        sys.exit(asyncio.run(run(LocalCluster.open(root), sys.argv[2:])))
    except QuarterdeckError as error:
        sys.exit(str(error))
