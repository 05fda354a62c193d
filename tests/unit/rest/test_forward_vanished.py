"""Port-forward clients that disconnect while a pod does not read."""

from __future__ import annotations

import asyncio
import struct
from collections.abc import AsyncGenerator, AsyncIterator
from typing import Any

import pytest

from controlplane.pb.k8s.core_v1_pb2 import Node
from controlplane.pb.quarterdeck.v1 import api_pb2
from controlplane.rest import forward
from tests.unit.api.support import Cluster, node, pod
from tests.unit.rest.exec_support import vanish
from tests.unit.rest.forward_support import PATH, TUNNEL, Kubectl
from tests.unit.rest.server_support import Site


class DeafAgents:
    """Agents whose pods accept connections and never read."""

    def __init__(self) -> None:
        self.connected = asyncio.Event()
        self.ended = asyncio.Event()

    async def stream(self, node: Node, method: str, request: AsyncIterator[Any]) -> AsyncGenerator[Any]:
        await anext(request)
        self.connected.set()
        try:
            yield api_pb2.ForwardOutput(connected=True)
            await asyncio.Event().wait()
        finally:
            self.ended.set()


@pytest.fixture
def agents() -> DeafAgents:
    return DeafAgents()


@pytest.fixture
async def site(agents: DeafAgents, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Site]:
    monkeypatch.setattr(forward, "_PING_S", 0.05)
    async with Site(Cluster(agents=agents)) as site:
        await site.cluster.create(node("n1"))
        await site.cluster.create(pod("web", node="n1"))
        yield site


@pytest.mark.parametrize("path", [PATH, f"{PATH}?ports=80"])
async def test_its_connections_end(site: Site, agents: DeafAgents, path: str) -> None:
    """Regression: each such connection stayed open for ever, until the limit was reached and nobody could forward a
    port."""
    framed = path == PATH
    protocols = [TUNNEL] if framed else ["v4.channel.k8s.io"]
    async with site.http.ws_connect(site.url(path), protocols=protocols, max_msg_size=0) as socket:
        head = b"\0"
        if framed:
            client = Kubectl(socket.send_bytes, socket.receive_bytes)
            _, data = await client.connect(80, 0)
            head = struct.pack(">II", data, 1 << 20)
        await agents.connected.wait()

        async def upload() -> None:
            while True:
                await socket.send_bytes(head + bytes(1 << 20))

        uploading = asyncio.create_task(upload())
        await asyncio.sleep(0.3)
        assert not agents.ended.is_set()
        await vanish(socket)
        await asyncio.wait_for(agents.ended.wait(), 60)
        uploading.cancel()
        await asyncio.wait({uploading})
