"""Copies images from other nodes of the cluster while the registry cannot be reached.

A node asks the agents of some other nodes for the image, one after the other. It verifies the digests of all blobs, as
it does for a registry. It cannot verify which image a tag refers to, so it trusts the other node's answer.
"""

from __future__ import annotations

import asyncio
import hashlib
import logging
from collections.abc import AsyncGenerator, AsyncIterator
from contextlib import aclosing, asynccontextmanager
from typing import Any, Final, Protocol, cast

import grpc

from controlplane.base.rand import Rand
from controlplane.client.interface import ApiError, ObjectSource
from controlplane.kube.objects import node_is_ready
from controlplane.pb.k8s.core_v1_pb2 import Node
from controlplane.pb.quarterdeck.v1.node_pb2 import ImageRequest
from controlplane.pb.quarterdeck.v1.node_pb2_grpc import AgentStub
from controlplane.transport.channel import Credentials, new_channel
from node.images.registry import MANIFEST_BYTES_MAX, RegistryError

__all__ = ["PeerImage", "Peers", "PeersOfCluster"]

log = logging.getLogger("quarterdeck.images")

#: The maximum number of nodes that are asked for one image.
_ASKED_MAX: Final = 16
_NODES_S: Final = 10.0
_ANSWER_S: Final = 3.0
_BLOB_S: Final = 3_600.0


class Peers(Protocol):
    """Finds images on other nodes."""

    def having(self, name: str) -> AsyncGenerator[PeerImage, None]:
        """Yield the image from each node that has it. ``name`` is the full name.

        Each result can be used until the caller requests the next one.
        """
        ...


class PeerImage:
    """An image on another node; an ``ImageSource``."""

    def __init__(self, node: str, name: str, stub: Any) -> None:
        self._node = node
        self._name = name
        self._stub = stub

    def __str__(self) -> str:
        return f"node {self._node}"

    async def manifest(self, reference: str) -> tuple[bytes, str]:
        """Return a manifest or index, and its digest.

        If ``reference`` is a digest, return the manifest with this digest. Otherwise return the manifest or index that
        the name of the image refers to.

        Raises:
            RegistryError: the node does not have the manifest, or does not answer.
        """
        wanted = reference if ":" in reference else ""
        request, data = ImageRequest(name=self._name, digest=wanted), bytearray()
        try:
            async for chunk in self._stub.Image(request, timeout=_ANSWER_S):
                data += chunk.data
                if len(data) > MANIFEST_BYTES_MAX:
                    raise RegistryError(f"{self} sent a manifest of more than {MANIFEST_BYTES_MAX >> 20} MiB")
        except grpc.aio.AioRpcError as error:
            raise RegistryError(f"{self}: {error.details()}") from error
        digest = f"sha256:{hashlib.sha256(data).hexdigest()}"
        if wanted and digest != wanted:
            raise RegistryError(f"{self} sent a manifest with the digest {digest} instead of {wanted}")
        return bytes(data), digest

    @asynccontextmanager
    async def blob(self, digest: str, offset: int) -> AsyncIterator[tuple[int, AsyncIterator[bytes]]]:
        """See ``ImageSource.blob``."""
        request = ImageRequest(name=self._name, digest=digest, offset=offset)

        async def parts() -> AsyncGenerator[bytes, None]:
            try:
                async for chunk in self._stub.Image(request, timeout=_BLOB_S):
                    yield chunk.data
            except grpc.aio.AioRpcError as error:
                raise ConnectionError(f"{self}: {error.details()}") from error

        async with aclosing(parts()) as received:
            yield offset, received


class PeersOfCluster:
    """Asks the agents of the cluster's other nodes.

    Args:
        own: the name of this node.
        credentials: the certificate of this node; None: the cluster has no TLS.
    """

    def __init__(self, client: ObjectSource, own: str, credentials: Credentials | None, rand: Rand) -> None:
        self._client = client
        self._own = own
        self._credentials = credentials
        self._rand = rand

    async def having(self, name: str) -> AsyncGenerator[PeerImage, None]:
        """See :class:`Peers`."""
        try:
            async with asyncio.timeout(_NODES_S):
                nodes = [one for one in (await self._client.list(Node)).items if _is_peer(one, self._own)]
        except (ApiError, TimeoutError) as error:
            log.info("event=no-peers image=%s why=%r", name, error)
            return
        for _ in range(min(len(nodes), _ASKED_MAX)):
            node = nodes.pop(self._rand.randint(0, len(nodes) - 1))
            channel = new_channel(_address(node), credentials=self._credentials, server_name=node.metadata.name)
            try:
                image = PeerImage(node.metadata.name, name, cast(Any, AgentStub(channel)))
                try:
                    await image.manifest("")
                except RegistryError as error:
                    log.debug("event=peer-without-image image=%s why=%s", name, error)
                    continue
                yield image
            finally:
                await channel.close()


def _is_peer(node: Node, own: str) -> bool:
    return node.metadata.name != own and node_is_ready(node) and bool(_address(node))


def _address(node: Node) -> str:
    """Return the address of the node's agent. Empty if the node's status has no address."""
    hosts = [one.address for one in node.status.addresses if one.type == "InternalIP"]
    port = node.status.daemonEndpoints.kubeletEndpoint.Port
    return f"{hosts[0]}:{port}" if hosts and port else ""
