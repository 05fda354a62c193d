"""Port-forwarding through a replica's HTTP API and an agent's port, to servers that close connections unexpectedly."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from types import SimpleNamespace

import pytest

from controlplane.api.nodes.agents import Agents
from controlplane.base.clock import SystemClock
from node.serving.server import AgentServer
from tests.ports import free_port
from tests.unit.api.support import Cluster, node, pod
from tests.unit.node.serving.forward_support import listening
from tests.unit.rest.forward_support import Kubectl, connected
from tests.unit.rest.server_support import Site


@pytest.fixture
async def kubectl() -> AsyncIterator[Kubectl]:
    worker = SimpleNamespace(pod=pod("web"), ip="127.0.0.1", observed=SimpleNamespace(stopped=False))
    pods = SimpleNamespace(find=lambda _namespace, _name: worker, workers={})
    agent = AgentServer(pods, SimpleNamespace(list_containers=list), SystemClock())
    await agent.start("127.0.0.1:0")
    agents = Agents()
    async with Site(Cluster(agents=agents)) as site:
        made = node("n1")
        made.status.addresses.add(type="InternalIP", address="127.0.0.1")
        made.status.daemonEndpoints.kubeletEndpoint.Port = agent.port
        await site.cluster.create(made)
        worker.pod = await site.cluster.create(pod("web", node="n1"))
        async with connected(site) as client:
            yield client
    await agents.close()
    await agent.stop()


async def upload(kubectl: Kubectl, port: int) -> list[tuple[bytes, bytes]]:
    """Upload data over 20 connections at once. Return the data received on each error stream and data stream."""
    pairs = [await kubectl.connect(port, number) for number in range(20)]
    for _ in range(10):
        for _, data in pairs:
            await kubectl.say(data, bytes(30_000))
    await kubectl.until(lambda: len(kubectl.ended) == 40)
    return [(kubectl.said[error], kubectl.said[data]) for error, data in pairs]


async def test_a_server_that_ends_during_an_upload_has_ended_it_without_an_error(kubectl: Kubectl) -> None:
    async def refuse(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.read(1)
        writer.write(b"too large")
        writer.write_eof()
        await reader.read(-1)  # closing with unread data would reset the connection, and the answer would be lost
        writer.close()

    async with listening(refuse) as port:
        assert await upload(kubectl, port) == [(b"", b"too large")] * 20


async def test_why_there_is_no_connection_is_told_though_data_was_sent_already(kubectl: Kubectl) -> None:
    assert {why.endswith(b"Connection refused") for why, _ in await upload(kubectl, free_port())} == {True}
