"""Helpers that ``test_rolling_upgrade`` shares with other test files."""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import urllib.error
import urllib.request
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

from controlplane.client import ApiError
from controlplane.client.members_client import MembersClient
from controlplane.pb.quarterdeck.v1 import operator_pb2
from controlplane.qd.local_cluster.cluster import LocalCluster
from controlplane.qd.local_cluster.spec import NodeSpec, ReplicaSpec, plan
from tests.integration.etcd_rig import free_port
from tools.harness.cluster import ClusterUnderTest

_TIMEOUT_S = 60.0


class Fleet(ClusterUnderTest):
    """Three replicas without TLS, and possibly agents, whose code can be replaced."""

    async def ready(self, name: str) -> None:
        """Return when the health port of the replica or agent reports that it is ready."""
        agents = {node.name: node.metrics for node in self.cluster.spec.nodes}
        url = f"http://{agents.get(name) or self.cluster.replica(name).metrics}/readyz"
        async with asyncio.timeout(_TIMEOUT_S):
            while not await asyncio.to_thread(_answers, url):
                self.cluster.check_alive([name])
                await asyncio.sleep(0.1)

    async def agreed(self) -> operator_pb2.StatusResponse:
        """Return the state when all three replicas have the same revision and hash."""
        async with asyncio.timeout(_TIMEOUT_S):
            while True:
                answers = list((await self.statuses()).values())
                if len(answers) == 3 and len({(a.revision, a.state_hash) for a in answers}) == 1:
                    return answers[0]
                await asyncio.sleep(0.1)

    async def lead(self, name: str) -> None:
        """Transfer the leadership to this replica."""
        client = MembersClient(self.clients)
        try:
            async with asyncio.timeout(_TIMEOUT_S):
                ids = {member.name: member.ID for member in await client.members()}
                while await self.leader() != name:
                    with contextlib.suppress(ApiError):  # the replica may not be up to date yet, so try again
                        await client.move_leader(ids[name])
        finally:
            await client.close()

    async def replace(self, name: str, source: Path | None) -> None:
        """Stop a process in order (a leader transfers its leadership first), and start it on its data with the code of
        ``source``. None: this source tree."""
        await self.stop(name)
        if source is None:
            self.cluster.sources.pop(name, None)
        else:
            self.cluster.sources[name] = source
        self.cluster.start(name)
        await self.ready(name)


def _answers(url: str) -> bool:
    try:
        with urllib.request.urlopen(url, timeout=2) as response:
            return bool(response.status == 200)
    except urllib.error.URLError, OSError:
        return False


class _Leaving(LocalCluster):
    """A cluster whose agents leave their pods running for their successors, as during an upgrade."""

    def argv(self, name: str) -> list[str]:
        agent = any(node.name == name for node in self.spec.nodes)
        return [*super().argv(name), *(["--leave-pods"] if agent else [])]


def _addresses(count: int) -> list[str]:
    return [f"127.0.0.1:{free_port()}" for _ in range(count)]


@asynccontextmanager
async def running(folder: Path, source: Path | None, *args: str, nodes: int = 0) -> AsyncIterator[Fleet]:
    """Three replicas and some agents with the code of this source tree. They are removed at the end."""
    spec = plan(replicas=3, nodes=nodes, port_base=20_000)
    spec = dataclasses.replace(
        spec,
        replicas=tuple(ReplicaSpec(r.name, *_addresses(3)) for r in spec.replicas),
        nodes=tuple(NodeSpec(node.name, *_addresses(2)) for node in spec.nodes),
        extra_replica_args=args,
    )
    cluster = _Leaving.create(folder / ".quarterdeck", spec)
    try:
        fleet = Fleet(cluster)
        for names in ([r.name for r in spec.replicas], [node.name for node in spec.nodes]):
            for name in names:
                if source is not None:
                    cluster.sources[name] = source
                cluster.start(name)
            for name in names:
                await fleet.ready(name)
        yield fleet
    finally:
        await asyncio.to_thread(cluster.down)
