"""Waits until a local cluster serves, and shows how many replicas and nodes are ready."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Sequence
from typing import Final, Self

from rich.progress import BarColumn, MofNCompleteColumn, Progress, TaskID, TextColumn, TimeElapsedColumn

from controlplane.base.errors import StatusError
from controlplane.client import GrpcClient
from controlplane.local.processes import ProcessError
from controlplane.pb.k8s.core_v1_pb2 import Node
from controlplane.qd.cli_common.common import err
from controlplane.qd.local_cluster.cluster import LocalCluster

__all__ = ["POLL_S", "Waiter", "wait_nodes", "wait_replicas"]

#: Time between two checks, in seconds.
POLL_S: Final = 0.05


class Waiter:
    """Waits until all expected replicas or nodes are ready, and shows the progress. Fails with the reason when the time
    limit is reached.

    On a terminal, each count has a live progress bar. Otherwise, one line is printed when a count is complete.
    """

    def __init__(self, cluster: LocalCluster, timeout_s: float, names: Sequence[str] = ()) -> None:
        self._cluster = cluster
        self._names = names or cluster.names
        self._deadline = time.monotonic() + timeout_s
        self._progress = Progress(
            TextColumn("{task.description:24}"), BarColumn(), MofNCompleteColumn(), TimeElapsedColumn(), console=err
        )
        self._tasks: dict[str, TaskID] = {}

    def __enter__(self) -> Self:
        if err.is_terminal:
            self._progress.start()
        return self

    def __exit__(self, *exc: object) -> None:
        if err.is_terminal:
            self._progress.stop()

    def show(self, what: str, done: int, total: int) -> bool:
        """Show a count. Return whether it is complete. Raises ProcessError if the time limit was reached or a process
        has ended."""
        if what not in self._tasks:
            self._tasks[what] = self._progress.add_task(what, total=total)
        self._progress.update(self._tasks[what], completed=min(done, total), total=total)
        if done >= total:
            if not err.is_terminal:
                err.print(f"{what}: {done}/{total}")
            return True
        self._cluster.check_alive(self._names)
        if time.monotonic() > self._deadline:
            raise ProcessError(
                f"{what}: {done} of {total} before the timeout; the logs are in {self._cluster.root / 'logs'}"
            )
        return False


async def wait_replicas(cluster: LocalCluster, waiter: Waiter) -> None:
    """Wait until every replica answers /readyz."""
    import aiohttp  # imported here, so that a restore starts the replicas first

    timeout = aiohttp.ClientTimeout(total=1.0)
    async with aiohttp.ClientSession(timeout=timeout) as session:

        async def ready(address: str) -> bool:
            try:
                async with session.get(f"http://{address}/readyz") as response:
                    return response.status == 200
            except aiohttp.ClientError, TimeoutError:
                return False

        while True:
            answers = await asyncio.gather(*(ready(replica.metrics) for replica in cluster.spec.replicas))
            if waiter.show("control-plane replicas ready", sum(answers), len(answers)):
                return
            await asyncio.sleep(POLL_S)


async def wait_nodes(cluster: LocalCluster, client: GrpcClient, waiter: Waiter) -> None:
    """Wait until every node in the specification is Ready."""
    from controlplane.api.columns import node_status

    wanted = {node.name for node in cluster.spec.nodes}
    while True:
        try:
            nodes = (await client.list(Node)).items
        except StatusError:
            nodes = []
        ready = {n.metadata.name for n in nodes if node_status(n) == "Ready"}
        if waiter.show("nodes ready", len(wanted & ready), len(wanted)):
            return
        await asyncio.sleep(POLL_S)
