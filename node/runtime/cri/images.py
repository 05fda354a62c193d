"""Pulls images through a container runtime according to the containers' pull policies, and removes unused images when
the disk is full.

An image is removed only if three conditions are met: no container of the runtime uses it, even if another program has
created the container; no starting container waits for it; and it was not used for a while.
"""

from __future__ import annotations

import logging
from collections.abc import Iterator, Mapping, Sequence
from functools import partial
from typing import Final

import grpc

from controlplane.base.clock import Clock
from controlplane.pb.cri.v1 import runtime_pb2 as cri
from node.images.attempts import NotPulledError, PullAttempts, tell_present
from node.images.credentials import credentials_for, policy_of
from node.images.names import InvalidNameError, full_name
from node.runtime.base import ImageError, Tell
from node.runtime.cri.client import CriClient, CriError
from node.runtime.cri.messages import VOLUME_IMAGES_ANNOTATION

__all__ = ["Images", "credentials_for", "policy_of", "to_remove"]

log = logging.getLogger("quarterdeck.runtime")

#: The time limit of a pull. Pulls may take long, but after this time a pull counts as failed.
_PULL_S: Final = 3_600.0
#: Used shares of the disk. Above the first, images are removed until the use falls to the second.
_DISK_HIGH: Final = 0.85
_DISK_LOW: Final = 0.80
#: Images that were used within this time are not removed.
_UNUSED_S_MIN: Final = 120.0


class Images:
    """The images of one runtime. ``sandbox_image`` is the image of the pods' sandboxes, if the runtime does not pin
    it."""

    def __init__(self, client: CriClient, clock: Clock) -> None:
        self._client = client
        self._clock = clock
        self.sandbox_image = ""
        self._attempts = PullAttempts(clock)
        #: The time of the last use of each image by ID. A new image counts as used when it is first seen.
        self._used_s: dict[str, float] = {}
        #: Names of images that are being pulled or searched for a container.
        self._awaited: list[str] = []

    async def ensure(
        self, uid: str, image: str, policy: str, secrets: Sequence[bytes], sandbox: cri.PodSandboxConfig, tell: Tell
    ) -> cri.Image:
        """Return an image. Pull it first if the policy requires a pull.

        Raises:
            ImageError: the image is not available. The reason is the same as in Kubernetes.
        """
        name = _full_name(image)
        self._awaited.append(name)
        try:
            return await self._ensure(uid, image, policy, secrets, sandbox, tell)
        finally:
            self._awaited.remove(name)

    async def _ensure(
        self, uid: str, image: str, policy: str, secrets: Sequence[bytes], sandbox: cri.PodSandboxConfig, tell: Tell
    ) -> cri.Image:
        there = await self._status(image)
        if there is None and policy == "Never":
            raise ImageError("ErrImageNeverPull", f'Container image "{image}" is not present with pull policy of Never')
        if there is None or policy == "Always":
            await self._attempts.run(uid, image, partial(self._pull, image, secrets, sandbox), tell)
            there = await self._status(image)
            if there is None:
                raise ImageError("ErrImagePull", f'image "{image}" was pulled, but the runtime does not have it')
        else:
            tell_present(image, tell)
        self._used_s[there.id] = self._clock.monotonic()
        return there

    def forget(self, uid: str) -> None:
        """Forget the failed pulls of a pod that no longer exists."""
        self._attempts.forget(uid)

    async def _status(self, image: str) -> cri.Image | None:
        request = cri.ImageStatusRequest(image=cri.ImageSpec(image=image))
        try:
            answer = await self._client.call(self._client.images.ImageStatus, request)
        except CriError as error:
            reason = "InvalidImageName" if "invalid reference format" in str(error) else "ImageInspectError"
            raise ImageError(reason, f'Failed to inspect image "{image}": {error}') from error
        return answer.image if answer.HasField("image") else None

    async def _pull(self, image: str, secrets: Sequence[bytes], sandbox: cri.PodSandboxConfig) -> int:
        """Pull an image, and return its size. Raises NotPulledError."""
        why = ""
        # Try all credentials for the registry until it accepts one. Without credentials, pull anonymously.
        credentials: Sequence[cri.AuthConfig | None] = credentials_for(image, secrets) or [None]
        for auth in credentials:
            request = cri.PullImageRequest(image=cri.ImageSpec(image=image), auth=auth, sandbox_config=sandbox)
            try:
                await self._client.call(self._client.images.PullImage, request, timeout_s=_PULL_S)
            except CriError as error:
                why = str(error)
                if error.code is grpc.StatusCode.UNAVAILABLE:
                    break
            else:
                there = await self._status(image)
                if there is None:
                    raise NotPulledError(f'image "{image}" was pulled, but the runtime does not have it')
                return there.size
        raise NotPulledError(why)

    async def collect(self, total_bytes: int, free_bytes: int) -> None:
        """Remove unused images if their disk is full."""
        client = self._client
        images = (await client.call(client.images.ListImages, cri.ListImagesRequest())).images
        containers = (await client.call(client.runtime.ListContainers, cri.ListContainersRequest())).containers
        now_s = self._clock.monotonic()
        in_use = {one.image_ref for one in containers} | {one.image.image for one in containers}
        in_use |= {image for one in containers for image in one.annotations.get(VOLUME_IMAGES_ANNOTATION, "").split()}
        there = {one.id for one in images}
        self._used_s = {key: now_s if key in in_use else self._used_s.get(key, now_s) for key in there}
        may_go = [one for one in images if not any(map(self._is_needed, (*one.repo_tags, *one.repo_digests)))]
        for image in to_remove(may_go, self._used_s, now_s, total_bytes, free_bytes):
            if any(map(self._is_needed, (*image.repo_tags, *image.repo_digests))):
                continue  # a container has started to wait for it meanwhile
            try:
                await client.call(
                    client.images.RemoveImage, cri.RemoveImageRequest(image=cri.ImageSpec(image=image.id))
                )
                log.info("event=image-removed image=%s bytes=%d", (*image.repo_tags, image.id)[0], image.size)
            except CriError as error:
                log.warning("event=image-kept image=%s why=%s", image.id, error)

    def _is_needed(self, name: str) -> bool:
        """Return whether pods need an image. This includes images that were imported by hand, because they cannot be
        pulled again."""
        return name == self.sandbox_image or name.startswith("localhost/") or _full_name(name) in self._awaited


def _full_name(name: str) -> str:
    try:
        return full_name(name)
    except InvalidNameError:
        return name  # the runtime refuses the name with a reason


def to_remove(
    images: Sequence[cri.Image], used_s: Mapping[str, float], now_s: float, total_bytes: int, free_bytes: int
) -> Iterator[cri.Image]:
    """Yield the images to remove until the disk has enough free space. The least recently used image comes first."""
    used_bytes = total_bytes - free_bytes
    if used_bytes <= _DISK_HIGH * total_bytes:
        return
    excess_bytes = used_bytes - _DISK_LOW * total_bytes
    unused = [one for one in images if not one.pinned and now_s - used_s.get(one.id, now_s) >= _UNUSED_S_MIN]
    for image in sorted(unused, key=lambda one: used_s[one.id]):
        if excess_bytes <= 0:
            return
        yield image
        excess_bytes -= image.size
