"""A node that runs its pods as processes. It is a real agent in a separate process."""

from __future__ import annotations

import asyncio
import os
import subprocess
import sys
from pathlib import Path
from typing import Final

from controlplane.base.processes.packages import with_our_node
from controlplane.base.rand import SystemRand
from controlplane.kube.objects import node_is_ready
from controlplane.local import pods
from controlplane.testing.guard import Guard
from controlplane.testing.site import InProcessCluster

__all__ = ["RealNode", "ranges_of_its_own"]

_NAME: Final = "node-1"
_START_S: Final = 30.0
_STOP_S: Final = 15.0
_POLL_S: Final = 0.02


def ranges_of_its_own() -> dict[str, str]:
    """Return replica settings with random ranges for Services and pods, so that clusters of other tests have other
    addresses."""
    rand = SystemRand()
    service = f"127.{rand.randint(64, 127)}.{16 * rand.randint(0, 15)}.0/20"
    cluster = f"127.{rand.randint(128, 254)}.{rand.randint(0, 255)}.0/24"
    return {"service_cidr": service, "cluster_cidr": cluster}


class RealNode:
    """The agent's process. ``endpoint`` is the address of the replicas. ``guard`` stops the agent if the test's process
    is killed."""

    def __init__(self, directory: Path, endpoint: str, guard: Guard) -> None:
        self._directory = directory
        self._log = directory.with_suffix(".log")
        # Keep the user's folder out of the module path, because it may contain a module named "node".
        directory = directory.absolute()
        path = {"PYTHONPATH": with_our_node(os.environ["PYTHONPATH"])} if "PYTHONPATH" in os.environ else {}
        with self._log.open("wb") as log:
            self._process = subprocess.Popen(
                [sys.executable, "-m", "node", "--name", _NAME, "--endpoints", endpoint, "--state-dir", str(directory),
                 "--stop-pods", "--shutdown-grace", "1", "--only-own-user"],
                stdin=subprocess.DEVNULL, stdout=log, stderr=log, cwd=directory.parent, env={**os.environ, **path},
            )  # fmt: skip
        guard.watch(self._process.pid)

    async def wait_ready(self, site: InProcessCluster) -> None:
        """Wait until the node is ready. Raises RuntimeError if the agent has ended or takes too long. The message
        contains its output."""
        async with asyncio.timeout(_START_S):
            while not any(map(node_is_ready, await site.node_objects())):
                if self._process.poll() is not None:
                    raise RuntimeError(f"the node's agent ended: {self._log.read_text()[-2_000:]}")
                await asyncio.sleep(_POLL_S)

    def stop(self) -> None:
        """Stop the agent and its pods."""
        self._process.terminate()
        try:
            self._process.wait(_STOP_S)
        except subprocess.TimeoutExpired:
            self._process.kill()
            self._process.wait()
        pods.kill_all(self._directory)  # needed only if the agent was killed
