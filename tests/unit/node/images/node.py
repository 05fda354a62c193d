"""The image store of a node, for tests of pulls."""

from __future__ import annotations

import asyncio
import base64
import json
from collections.abc import AsyncGenerator, Mapping, Sequence
from pathlib import Path
from typing import Any

import grpc
import pytest

from controlplane.base.clock import SystemClock
from controlplane.pb.k8s.core_v1_pb2 import Container, Pod
from controlplane.pb.quarterdeck.v1.node_pb2 import ImageChunk, ImageRequest
from node.images.peers import PeerImage, Peers
from node.images.store import Image, ImageStore
from node.runtime.base import ContainerConfig, ImageError


class SkippingClock(SystemClock):
    """The machine's clock, but sleeps return at once. ``skipped_s`` is the number of seconds by which it is ahead."""

    def __init__(self) -> None:
        self.skipped_s = 0.0

    def monotonic(self) -> float:  # type: ignore[override]
        return SystemClock.monotonic() + self.skipped_s

    async def sleep(self, seconds: float) -> None:
        self.skipped_s += seconds
        await asyncio.sleep(0)


class Neighbour:
    """Another node that provides its images. It replaces the ``AgentStub`` of the node's agent."""

    def __init__(self, store: ImageStore) -> None:
        self.store = store

    async def having(self, name: str, marks: Sequence[str]) -> AsyncGenerator[PeerImage]:
        if image := await PeerImage.find("n2", name, self, marks, "n1"):
            yield image

    async def Image(self, request: ImageRequest, timeout: float) -> AsyncGenerator[ImageChunk]:
        try:
            async for data in self.store.read(request.name, request.digest, request.offset, "n1"):
                yield ImageChunk(data=data)
        except LookupError as error:
            empty = grpc.aio.Metadata()
            raise grpc.aio.AioRpcError(grpc.StatusCode.NOT_FOUND, empty, empty, str(error)) from error


class Node:
    """The image store of one node, and the events of a pod on that node."""

    def __init__(self, folder: Path, peers: Peers | None = None) -> None:
        self.peers = peers
        #: The pod that asks for images, and those that are on the node when an agent starts.
        self.pod = Pod(metadata={"uid": "uid-a"})
        self.saved_pods: list[Pod] = []
        self.files: Path | None = None
        self.folder = folder
        self.events: list[str] = []
        self.settings = folder / "registries.yaml"
        self.clock = SkippingClock()
        self.store = self.an_agent()

    def an_agent(self) -> ImageStore:
        return ImageStore(
            self.files,
            self.folder / "unpacked",
            clock=self.clock,
            pulled=self.folder / "pulled",
            registries=self.settings,
            peers=self.peers,
        )

    async def restarted(self) -> ImageStore:
        await self.store.close()
        made = self.an_agent()
        await made.start(lambda: self.saved_pods)
        return made

    def configure(self, mirrors: Mapping[str, Any], configs: Mapping[str, Any] | None = None) -> None:
        self.settings.write_text(json.dumps({"mirrors": mirrors, "configs": configs or {}}))

    async def ensure(self, name: str, policy: str = "", *secrets: bytes) -> Image:
        container = Container(imagePullPolicy=policy)
        config = ContainerConfig(
            "main", 0, name, (), {}, pod=self.pod, container=container, pull_credentials=secrets, tell=self._tell
        )
        return await self.store.ensure(name, self.pod.metadata.uid, config)

    def _tell(self, _type: str, reason: str, message: str) -> None:
        self.events.append(f"{reason}: {message}")


async def refused(node: Node, name: str, policy: str = "", *secrets: bytes) -> tuple[str, str]:
    with pytest.raises(ImageError) as error:
        await node.ensure(name, policy, *secrets)
    return error.value.reason, str(error.value)


def configuration(host: str, login: str) -> bytes:
    return json.dumps({"auths": {host: {"auth": base64.b64encode(login.encode()).decode()}}}).encode()
