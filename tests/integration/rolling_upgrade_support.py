"""Helpers that ``test_rolling_upgrade`` shares with other test files."""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import re
import urllib.error
import urllib.request
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

from controlplane.client import ApiError, OperatorClient
from controlplane.client.members_client import MembersClient
from controlplane.client.operator_client import leader_of
from controlplane.local.cluster import LocalCluster
from controlplane.local.spec import NodeSpec, ReplicaSpec, plan
from controlplane.pb.quarterdeck.v1 import operator_pb2
from tests.integration.etcd_rig import free_port

_TIMEOUT_S = 60.0


class Fleet:
    """Three replicas without TLS (0.1 does not support it), possibly agents, and the view of their operators."""

    def __init__(self, cluster: LocalCluster) -> None:
        self.cluster = cluster
        self.endpoints = cluster.spec.endpoints

    async def status(self, replica: ReplicaSpec) -> operator_pb2.StatusResponse | None:
        async with OperatorClient(replica.client, timeout_ms=1_000) as client:
            try:
                return await client.status()
            except ApiError:
                return None

    async def leader(self) -> str:
        """The name of the leader, once a majority agrees on one."""
        async with asyncio.timeout(_TIMEOUT_S):
            while True:
                answers = [a for r in self.cluster.spec.replicas if (a := await self.status(r)) is not None]
                name, _ = leader_of(answers, len(self.cluster.spec.replicas))
                if name is not None:
                    return name
                await asyncio.sleep(0.1)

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
                answers = [a for r in self.cluster.spec.replicas if (a := await self.status(r)) is not None]
                if len(answers) == 3 and len({(a.revision, a.state_hash) for a in answers}) == 1:
                    return answers[0]
                await asyncio.sleep(0.1)

    async def lead(self, name: str) -> None:
        """Transfer the leadership to this replica."""
        client = MembersClient(self.endpoints)
        try:
            async with asyncio.timeout(_TIMEOUT_S):
                ids = {member.name: member.ID for member in await client.members()}
                while await self.leader() != name:
                    with contextlib.suppress(ApiError):  # the replica may not be up to date yet, so try again
                        await client.move_leader(ids[name])
        finally:
            await client.close()

    async def refuses(self, name: str, source: Path) -> None:
        """Start a replica on its data with the code of ``source``. It must end with a message about the format."""
        await asyncio.to_thread(self.cluster.processes.stop, [name], timeout_s=_TIMEOUT_S)
        self.cluster.sources[name] = source
        self.cluster.start(name)
        async with asyncio.timeout(_TIMEOUT_S):
            while self.cluster.processes.pid(name) is not None:  # noqa: ASYNC110 - until another process ends
                await asyncio.sleep(0.1)
        assert re.search(r"format \d+, this version", self.cluster.processes.log_tail(name, 5))

    async def replace(self, name: str, source: Path | None) -> None:
        """Stop a process in order (a leader transfers its leadership first), and start it on its data with the code of
        ``source``. None: this source tree."""
        forced = await asyncio.to_thread(self.cluster.processes.stop, [name], timeout_s=_TIMEOUT_S)
        assert not forced, f"{name} did not stop by itself:\n{self.cluster.processes.log_tail(name, 20)}"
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
    except (urllib.error.URLError, OSError):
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
