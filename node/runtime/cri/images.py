"""Pulls images through a container runtime according to the containers' pull policies, and removes unused images when
the disk is full.

An image is removed only if three conditions are met: no container of the runtime uses it, even if another program has
created the container; no starting container waits for it; and it was not used for a while.

A pod gets a pulled image only as ``images.permissions`` allows. Imported images have no digest of a registry, and are
for all pods.
"""

from __future__ import annotations

import logging
import re
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from functools import partial
from itertools import chain
from typing import Final

import grpc

from controlplane.base.clock import Clock
from controlplane.pb.cri.v1 import runtime_pb2 as cri
from node.images.attempts import NotPulledError, PullAttempts, is_unanswered, never_pulled, tell_present
from node.images.credentials import credentials_for, policy_of
from node.images.names import full_name_if_valid, repository_of
from node.images.permissions import OF_NODE, ImagePermissions, ImageRequester, fingerprints
from node.layout import Layout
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
#: The time until a registry is asked again whether the images of an earlier release are public.
_CLASSIFY_S: Final = 600.0
#: Parts of a runtime's errors which say that a registry did not answer.
_UNANSWERED: Final = re.compile(r"dial tcp|timeout|deadline exceeded|connection reset|\bEOF\b|: 50[0234] ")


class Images:
    """The images of one runtime. ``sandbox_image`` is the image of the pods' sandboxes, if the runtime does not pin
    it."""

    def __init__(self, client: CriClient, clock: Clock, layout: Layout) -> None:
        self._layout = layout
        self._permissions = ImagePermissions(layout.image_permissions)
        self._client = client
        self._clock = clock
        self.sandbox_image = ""
        self._attempts = PullAttempts(clock)
        #: The time of the last use of each image by ID. A new image counts as used when it is first seen.
        self._used_s: dict[str, float] = {}
        #: Names of images that are being pulled or searched for a container.
        self._awaited: list[str] = []
        self._ended_searches = 0

    async def load(self) -> None:
        """Read who may use each image. Images that an earlier release may have pulled are guarded. Raises CriError and
        OSError."""
        had_agent = (self._layout.root / "ranges.json").exists() or bool(self._layout.pod_uids())
        pulled = [name for image in await self._list() for name in _repositories_of(image)] if had_agent else []
        await self._permissions.load(self._layout.saved_pods, pulled)

    async def classify(self) -> None:
        """Ask the registries which images of an earlier release all pods may use, before an outage prevents that."""
        while True:
            try:
                unknown = [one for one in await self._list() if self._is_guarded(one)]
                answers = [await self._classify(one) for one in unknown if not self._permissions.knows(one.id)]
                if all(answers):
                    return
            except (CriError, OSError) as error:
                log.info("event=images_not_classified why=%r", str(error))
            await self._clock.sleep(_CLASSIFY_S)

    async def _classify(self, image: cri.Image) -> bool:
        """Note whether an image needs no credentials. Return whether its registry has answered. Raises OSError."""
        try:
            await self._pull_with(image.repo_digests[0], None, None)
        except NotPulledError as error:
            if error.is_unreachable:
                return False
            await self._permissions.mark(image.id, ())
        else:
            await self._permissions.mark(image.id, [OF_NODE])
        return True

    def _is_guarded(self, image: cri.Image) -> bool:
        return not self._permissions.guarded.isdisjoint(_repositories_of(image))

    async def _list(self) -> Sequence[cri.Image]:
        images: Sequence[cri.Image]
        images = (await self._client.call(self._client.images.ListImages, cri.ListImagesRequest())).images
        return images

    async def ensure(
        self, uid: str, image: str, policy: str, secrets: Sequence[bytes], sandbox: cri.PodSandboxConfig, tell: Tell
    ) -> cri.Image:
        """Return an image. Pull it first if the policy requires a pull, or if the pod may not use it yet.

        Raises:
            ImageError: the image is not available. The reason is the same as in Kubernetes.
        """
        name = full_name_if_valid(image)
        self._awaited.append(name)
        try:
            return await self._ensure(uid, image, policy, secrets, sandbox, tell)
        finally:
            self._awaited.remove(name)
            self._ended_searches += 1

    async def _ensure(
        self, uid: str, image: str, policy: str, secrets: Sequence[bytes], sandbox: cri.PodSandboxConfig, tell: Tell
    ) -> cri.Image:
        there = await self._status(image)
        if there is None and policy == "Never":
            raise ImageError("ErrImageNeverPull", f'Container image "{image}" is not present with pull policy of Never')
        user = ImageRequester(repository_of(image), uid, sandbox.metadata.namespace, credentials_for(image, secrets))
        if there is not None and policy != "Always" and await self._may_use(there, user, can_ask=policy != "Never"):
            tell_present(image, tell)
        elif policy == "Never":
            raise never_pulled(image)
        else:
            try:
                await self._attempts.run(uid, image, partial(self._pull, image, user, sandbox), tell)
                there = await self._status(image)
            except ImageError as error:
                must_pull = policy == "Always" or not is_unanswered(error)
                if there is None or must_pull or not await self._may_use(there, user, can_ask=False):
                    raise
        if there is None:
            raise ImageError("ErrImagePull", f'image "{image}" was pulled, but the runtime does not have it')
        self._permissions.give(there.id, uid)
        self._used_s[there.id] = self._clock.monotonic()
        return there

    async def _may_use(self, image: cri.Image, user: ImageRequester, *, can_ask: bool) -> bool:
        """Return whether a pod gets a stored image without a pull. ``can_ask``: a registry may still answer."""
        if not self._is_guarded(image) or await self._permissions.allows(image.id, user):
            return True
        return not can_ask and self._permissions.allows_without_registry(image.id, user)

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

    async def _pull(self, name: str, user: ImageRequester, sandbox: cri.PodSandboxConfig) -> int:
        """Pull an image, note who may use it, and return its size. Raises NotPulledError."""
        try:
            if user.credentials:  # before the pull, after which the agent may be killed
                await self._permissions.guard(user.repository)
            auth = await self._pull_with_any(name, user.credentials, sandbox)
            there = await self._status(name)
            if there is None:
                raise NotPulledError(f'image "{name}" was pulled, but the runtime does not have it')
            if auth is not None and there.repo_digests and not self._permissions.knows(there.id):
                await self._classify(there)
            marks = [OF_NODE] if auth is None else await fingerprints(user.repository, [auth])
            await self._permissions.mark(there.id, marks)
        except OSError as error:
            raise NotPulledError(f"{self._layout.image_permissions}: {error.strerror or error}") from error
        return there.size

    async def _pull_with_any(
        self, name: str, credentials: Sequence[cri.AuthConfig], sandbox: cri.PodSandboxConfig
    ) -> cri.AuthConfig | None:
        """Return the first credentials that pull an image. Without any, pull anonymously. Raises NotPulledError."""
        for auth in credentials[:-1]:
            with suppress(NotPulledError):  # the last failure is reported
                await self._pull_with(name, auth, sandbox)
                return auth
        last = credentials[-1] if credentials else None
        await self._pull_with(name, last, sandbox)
        return last

    async def _pull_with(self, name: str, auth: cri.AuthConfig | None, sandbox: cri.PodSandboxConfig | None) -> None:
        request = cri.PullImageRequest(image=cri.ImageSpec(image=name), auth=auth, sandbox_config=sandbox)
        try:
            await self._client.call(self._client.images.PullImage, request, timeout_s=_PULL_S)
        except CriError as error:
            is_unreachable = error.code is grpc.StatusCode.UNAVAILABLE or bool(_UNANSWERED.search(str(error)))
            raise NotPulledError(str(error), is_unreachable=is_unreachable) from error

    async def collect(self, total_bytes: int, free_bytes: int) -> None:
        """Remove unused images if their disk is full. Raises CriError and OSError."""
        client = self._client
        ended_before = self._ended_searches
        images = await self._list()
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
        # This write comes last, because it fails on a full disk. The list lacks the images of pulls that overlap it.
        if not self._awaited and self._ended_searches == ended_before:
            await self._permissions.keep_only(there, {*chain(*map(_repositories_of, images))})

    def _is_needed(self, name: str) -> bool:
        """Return whether pods need an image. This includes images that were imported by hand, because they cannot be
        pulled again."""
        return name == self.sandbox_image or name.startswith("localhost/") or full_name_if_valid(name) in self._awaited


def _repositories_of(image: cri.Image) -> list[str]:
    """Return the repositories from which an image was pulled."""
    return [repository_of(name) for name in image.repo_digests if not name.startswith("localhost/")]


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
