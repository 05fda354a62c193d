"""Copies images from other nodes of the cluster while the registry cannot be reached.

A node asks the agents of some other nodes for the image, one after the other. It verifies the digests of all blobs, as
it does for a registry. It cannot verify which image a tag refers to. So for a tag, it asks only nodes that control the
cluster anyway: those on a machine with a replica, or those of the same local cluster.

For a private image, a node must prove that it has credentials which have pulled the image. The proof follows the name,
so agents of 0.9.0, which cannot tell private images from public ones, do not find the image.
"""

from __future__ import annotations

import asyncio
import hashlib
import logging
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Sequence
from contextlib import aclosing, asynccontextmanager
from typing import Any, Final, Protocol

import grpc

from controlplane.base.processes.options import split_address
from controlplane.base.rand import Rand
from controlplane.client.interface import ApiError, ObjectSource
from controlplane.kube.objects import node_is_ready
from controlplane.pb.k8s.core_v1_pb2 import Node
from controlplane.pb.quarterdeck.v1.node_pb2 import ImageRequest
from controlplane.pb.quarterdeck.v1.node_pb2_grpc import AgentStub
from controlplane.transport.channel import Credentials, new_channel
from node.images.permissions import proof_of
from node.images.registry import MANIFEST_BYTES_MAX, RegistryError

__all__ = ["PeerImage", "Peers", "PeersOfCluster", "split_proof"]

log = logging.getLogger("quarterdeck.images")

#: The maximum number of nodes that are asked for one image.
_ASKED_MAX: Final = 16
_NODES_S: Final = 10.0
_ANSWER_S: Final = 3.0
_BLOB_S: Final = 3_600.0
_PROOF: Final = "?proof="


def split_proof(asked: str) -> tuple[str, str]:
    """Return the name of the image and the proof in a request. Agents of 0.9.0 send no proof."""
    name, _, proof = asked.partition(_PROOF)
    return name, proof


class Peers(Protocol):
    """Finds images on other nodes."""

    def having(self, name: str, marks: Sequence[str]) -> AsyncGenerator[PeerImage]:
        """Yield the image from each node that gives it for one of ``marks``. ``name`` is the full name.

        Each result can be used until the caller requests the next one.
        """
        ...


class PeerImage:
    """An image on another node; an ``ImageSource``. The node ``asker`` proves that it has the credentials of
    ``mark``."""

    def __init__(self, node: str, name: str, stub: Any, mark: str, asker: str) -> None:
        self._node = node
        self._name = f"{name}{_PROOF}{proof_of(mark, asker)}"
        self._stub = stub
        self.mark = mark

    @classmethod
    async def find(cls, node: str, name: str, stub: Any, marks: Sequence[str], asker: str) -> PeerImage | None:
        """Return the image with the first mark that the node accepts. None if it accepts none."""
        for mark in marks:
            image = cls(node, name, stub, mark, asker)
            try:
                await image.manifest("")
            except RegistryError as error:
                log.debug("event=peer-without-image image=%s why=%s", name, error)
                if error.is_unreachable:
                    break
            else:
                return image
        return None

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
            is_missing = error.code() is grpc.StatusCode.NOT_FOUND
            raise RegistryError(f"{self}: {error.details()}", is_unreachable=not is_missing) from error
        digest = f"sha256:{hashlib.sha256(data).hexdigest()}"
        if wanted and digest != wanted:
            raise RegistryError(f"{self} sent a manifest with the digest {digest} instead of {wanted}")
        return bytes(data), digest

    @asynccontextmanager
    async def blob(self, digest: str, offset: int) -> AsyncIterator[tuple[int, AsyncIterator[bytes]]]:
        """See ``ImageSource.blob``."""
        request = ImageRequest(name=self._name, digest=digest, offset=offset)

        async def parts() -> AsyncGenerator[bytes]:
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
        replicas: returns the ``host:port`` of the replicas.
        is_local: whether this is a node of a local cluster, whose processes all share one machine.
    """

    def __init__(
        self,
        client: ObjectSource,
        own: str,
        credentials: Credentials | None,
        rand: Rand,
        *,
        replicas: Callable[[], Sequence[str]],
        is_local: bool,
    ) -> None:
        self._replicas = replicas
        self._is_local = is_local
        self._client = client
        self._own = own
        self._credentials = credentials
        self._rand = rand

    async def having(self, name: str, marks: Sequence[str]) -> AsyncGenerator[PeerImage]:
        """See :class:`Peers`."""
        try:
            async with asyncio.timeout(_NODES_S):
                nodes = [one for one in (await self._client.list(Node)).items if _is_peer(one, self._own)]
        except (ApiError, TimeoutError) as error:
            log.info("event=no-peers image=%s why=%r", name, error)
            return
        needs_replica = "@" not in name and not self._is_local
        if needs_replica:
            hosts = {split_address(one)[0] for one in self._replicas()}
            nodes = [one for one in nodes if _host(one) in hosts]
        asker = self._own if self._credentials is not None else ""  # without TLS, callers have no names
        for _ in range(min(len(nodes), _ASKED_MAX)):
            node = nodes.pop(self._rand.randint(0, len(nodes) - 1))
            # A node can report any address. Without a server name, its certificate must be valid for that address.
            server_name = "" if needs_replica else node.metadata.name
            channel = new_channel(_address(node), credentials=self._credentials, server_name=server_name)
            try:
                if image := await PeerImage.find(node.metadata.name, name, AgentStub(channel), marks, asker):
                    yield image
            finally:
                await channel.close()


def _is_peer(node: Node, own: str) -> bool:
    return node.metadata.name != own and node_is_ready(node) and bool(_address(node))


def _address(node: Node) -> str:
    """Return the address of the node's agent. Empty if the node's status has no address."""
    port = node.status.daemonEndpoints.kubeletEndpoint.Port
    return f"{_host(node)}:{port}" if _host(node) and port else ""


def _host(node: Node) -> str:
    return next((one.address for one in node.status.addresses if one.type == "InternalIP"), "")
