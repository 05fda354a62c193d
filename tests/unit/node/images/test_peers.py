"""Only a node that controls the cluster anyway may say which image a tag means."""

from __future__ import annotations

from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import grpc
import pytest

from controlplane.base.rand import SeededRand
from controlplane.base.security import identity
from controlplane.client.interface import ListResult
from controlplane.local.pki import Pki
from controlplane.pb.k8s import core_v1_pb2 as core
from controlplane.pb.quarterdeck.v1.node_pb2 import ImageChunk, ImageRequest
from controlplane.pb.quarterdeck.v1.node_pb2_grpc import AgentServicer, add_AgentServicer_to_server
from controlplane.transport.tls import Reloader
from node.images.peers import PeersOfCluster
from tests.unit.node.images.node import Node, refused
from tests.unit.node.images.registry import FakeRegistry, refusal, serving

REPLICA, PLAIN = "127.0.0.2", "127.0.0.3"


class Site(AgentServicer):
    """An image whose registry is down, and the agent of the node ``holder``, which has the image."""

    def __init__(self, folder: Path, registry: FakeRegistry) -> None:
        self.folder = folder
        self.pki = Pki.create(folder / "pki")
        self.tagged = f"{registry.address}/app:1"
        self.pinned = f"{registry.address}/app@{registry.push('app:1')}"
        for name in ("holder", "asker"):
            (folder / name).mkdir()
        self.holder = Node(folder / "holder")
        self.holder.configure({})
        self.server = grpc.aio.server()
        self.nodes: list[core.Node] = []

    async def Image(self, request: ImageRequest, context: Any) -> AsyncIterator[ImageChunk]:
        async for data in self.holder.store.read(request.name, request.digest, request.offset, "asker"):
            yield ImageChunk(data=data)

    async def list(self, _kind: type[core.Node]) -> ListResult[core.Node]:
        return ListResult(self.nodes, "1")

    async def serve(self, host: str, *, certified: str) -> None:
        """Start the holder's agent at ``host``, with a certificate for the address ``certified``."""
        files = self.pki.ensure(identity.node("holder"), ["holder", certified])
        credentials = grpc.ssl_server_credentials([(files.key.read_bytes(), files.cert.read_bytes())])
        add_AgentServicer_to_server(self, self.server)
        node = core.Node(metadata={"name": "holder"})
        node.status.conditions.add(type="Ready", status="True")
        node.status.addresses.add(type="InternalIP", address=host)
        node.status.daemonEndpoints.kubeletEndpoint.Port = self.server.add_secure_port(f"{host}:0", credentials)
        self.nodes.append(node)
        await self.server.start()

    async def asker(self, *, is_local: bool = False) -> Node:
        tls = Reloader(self.pki.ensure(identity.node("asker"), ["asker"]))
        peers = PeersOfCluster(
            self, "asker", tls, SeededRand(1), replicas=lambda: [f"{REPLICA}:7401"], is_local=is_local
        )
        self.asking = Node(self.folder / "asker", peers)
        self.asking.configure({})
        await self.asking.store.start()
        return self.asking


@pytest.fixture
async def site(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Site]:
    monkeypatch.setenv("DOCKER_CONFIG", str(tmp_path))
    async with serving(FakeRegistry()) as registry:
        made = Site(tmp_path, registry)
        await made.holder.store.start()
        await made.holder.ensure(made.tagged)
        registry.answer = lambda _: refusal(503, "UNAVAILABLE", "down")
        yield made
        await made.server.stop(None)
        for node in (made.holder, made.asking):
            await node.store.close()


@pytest.mark.parametrize("host", [PLAIN, REPLICA], ids=["at its own address", "at the address of a replica"])
async def test_a_plain_node_provides_an_image_by_digest_but_not_by_tag(site: Site, host: str) -> None:
    """A stolen plain node could run its own image on other nodes while a registry was down."""
    await site.serve(host, certified=PLAIN)
    asker = await site.asker()
    reason, message = await refused(asker, site.tagged)
    assert reason == "ErrImagePull"
    assert "name the image by digest, or configure a mirror" in message
    assert await asker.ensure(site.pinned)


async def test_a_machine_with_a_replica_resolves_a_tag(site: Site) -> None:
    await site.serve(REPLICA, certified=REPLICA)
    asker = await site.asker()
    assert await asker.ensure(site.tagged)


async def test_every_node_of_a_local_cluster_resolves_a_tag(site: Site) -> None:
    await site.serve(PLAIN, certified=PLAIN)
    asker = await site.asker(is_local=True)
    assert await asker.ensure(site.tagged)
