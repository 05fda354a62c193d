"""The records of private images stay right when pulls, collections and cancellations overlap."""

from __future__ import annotations

import asyncio
import errno
import threading
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import grpc
import pytest

from controlplane.pb.cri.v1 import runtime_pb2 as cri
from node.images import permissions
from node.layout import Layout
from node.runtime.base import ImageError
from node.runtime.cri.client import CriError
from node.runtime.cri.images import Images
from tests.unit.node.images.node import SkippingClock, configuration

NAME = "registry.example/app:1"
SECRET = configuration("registry.example", "team:made-up")
PRIVATE = cri.Image(id="sha256:a", repo_tags=[NAME], repo_digests=[f"registry.example/app@sha256:{'a' * 64}"], size=1)


class Runtime:
    """Replaces the client of a runtime that can pull one private image. Its lists arrive once ``answering`` is set."""

    def __init__(self, folder: Path) -> None:
        self.images = self
        self.runtime = SimpleNamespace(ListContainers=lambda _: cri.ListContainersResponse())
        self.stored: list[cri.Image] = []
        self.answering = asyncio.Event()
        self.clock = SkippingClock()
        self.agent = Images(self, self.clock, Layout(folder))

    async def call(self, method: Any, request: Any, **_options: Any) -> Any:
        answer = method(request)
        if method == self.ListImages:
            await self.answering.wait()
        return answer

    def ListImages(self, _request: Any) -> cri.ListImagesResponse:
        return cri.ListImagesResponse(images=self.stored)

    def ImageStatus(self, _request: Any) -> cri.ImageStatusResponse:
        return cri.ImageStatusResponse(image=next(iter(self.stored), None))

    def PullImage(self, request: cri.PullImageRequest) -> None:
        if not request.HasField("auth"):
            raise CriError("ErrImagePull", "401 Unauthorized", grpc.StatusCode.UNKNOWN)
        self.stored = [PRIVATE]

    def RemoveImage(self, _request: Any) -> None:
        self.stored = []

    async def start_pod(self, uid: str, *secrets: bytes) -> None:
        await self.agent.ensure(uid, NAME, "IfNotPresent", secrets, cri.PodSandboxConfig(), lambda *_: None)


async def test_an_image_that_is_pulled_during_a_collection_stays_private(tmp_path: Path) -> None:
    """The collection forgot the repository, which its older list lacked, so every pod got the image."""
    runtime = Runtime(tmp_path)
    collecting = asyncio.create_task(runtime.agent.collect(100, 100))
    await asyncio.sleep(0)
    await runtime.start_pod("owner", SECRET)
    runtime.answering.set()
    await collecting
    with pytest.raises(ImageError, match="401"):
        await runtime.start_pod("stranger")


async def test_a_full_disk_does_not_prevent_the_removal_of_images(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail(*_arguments: Any, **_options: Any) -> None:
        raise OSError(errno.ENOSPC, "No space left on device")

    runtime = Runtime(tmp_path)
    runtime.answering.set()
    await runtime.start_pod("owner", SECRET)
    runtime.stored = [cri.Image(id="sha256:unused", size=1)]
    runtime.agent._used_s["sha256:unused"] = runtime.clock.monotonic() - 1_000
    monkeypatch.setattr(permissions, "write_json", fail)
    with pytest.raises(OSError, match="No space"):
        await runtime.agent.collect(100, 0)
    assert runtime.stored == []


async def test_a_cancelled_write_ends_before_the_next_one_begins(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Otherwise the older records could replace the newer ones."""
    began, released = threading.Event(), threading.Event()
    monkeypatch.setattr(permissions, "write_json", lambda *_, durable: (began.set(), released.wait(60)))
    guarding = asyncio.create_task(permissions.ImagePermissions(tmp_path / "file").guard("a"))
    await asyncio.to_thread(began.wait, 60)
    guarding.cancel()
    for _ in range(10):
        await asyncio.sleep(0)
    has_left_early = guarding.done()
    released.set()
    await asyncio.wait([guarding])
    assert not has_left_early
