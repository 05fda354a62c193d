"""Pulls images from registries according to the containers' pull policies, and unpacks them."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncGenerator, Awaitable, Callable, Collection, Iterable, Mapping
from concurrent.futures import Executor
from pathlib import Path
from typing import Final

from controlplane.base.clock import Clock
from controlplane.base.event_loop.cancellation import shielded
from controlplane.pb.k8s.core_v1_pb2 import Pod
from node.images.archive import ArchivedImage, ArchiveError
from node.images.attempts import NotPulledError, PullAttempts, is_unanswered, never_pulled, tell_present
from node.images.credentials import policy_of
from node.images.names import without_tag
from node.images.peers import Peers, split_proof
from node.images.permissions import ImagePermissions, ImageRequester
from node.images.pull import Puller
from node.images.pulled import PulledImages
from node.runtime.base import ContainerConfig, ImageError

__all__ = ["RegistryImages"]

log = logging.getLogger("quarterdeck.images")

#: The full name of an image, the credentials of the pod that needs the image, and whether other nodes may be asked.
_Wanted = tuple[str, tuple[bytes, ...], bool]
_ALWAYS: Final = "Always"
#: The time until an image that could not be unpacked is tried again.
_RETRY_S: Final = 60.0
#: The time until a registry is asked again whether the images of an earlier release are public.
_CLASSIFY_S: Final = 600.0
_CHUNK_BYTES: Final = 256 << 10


class RegistryImages[ImageT]:
    """The images that one agent has pulled.

    Args:
        folder: the directory for the pulled images, which nothing else uses. See ``pulled``.
        settings: the file with the settings of registries. See ``registries``.
        threads: the threads that write files.
        unpack: unpacks an image whose layers are in the given folder.
        is_stopping: returns whether the agent is stopping, which ends all pulls.
        peers: the other nodes, which are asked while a registry cannot be reached, unless the policy is Always.
    """

    def __init__(
        self,
        folder: Path,
        settings: Path | None,
        *,
        clock: Clock,
        threads: Executor,
        unpack: Callable[[ArchivedImage, Path], Awaitable[ImageT]],
        is_stopping: Callable[[], bool],
        peers: Peers | None,
    ) -> None:
        self._pulled = PulledImages(folder)
        self._permissions = ImagePermissions(folder / "permissions.json")
        self._classifying: asyncio.Task[None] | None = None
        self._puller = Puller(
            self._pulled,
            self._permissions,
            settings,
            clock=clock,
            threads=threads,
            is_stopping=is_stopping,
            peers=peers,
        )
        self._attempts = PullAttempts(clock)
        self._clock = clock
        #: The reason and the time of the next try for images that could not be unpacked, by name and digest.
        self._broken: dict[tuple[str, str], tuple[str, float]] = {}
        self._unpack = unpack
        #: The running pulls. Pods that need the same image share a pull.
        self._pulls: dict[_Wanted, asyncio.Task[int]] = {}
        self._collecting = asyncio.Lock()

    async def start(self, pods: Callable[[], Iterable[Pod]]) -> None:
        """Load the images that earlier agents have pulled. ``pods`` reads the node's pods. Raises OSError."""
        await asyncio.to_thread(self._pulled.load)
        await self._permissions.load(pods)
        self._classifying = asyncio.create_task(self._classify(self._unclassified(self.names)))

    def _unclassified(self, names: Iterable[str]) -> list[str]:
        images = {name: self._pulled.image_of(name) for name in names}
        return [name for name, image in images.items() if image and not self._permissions.knows(image)]

    async def _classify(self, names: list[str]) -> None:
        """Ask the registries which images of an earlier release all pods may use, before an outage prevents that."""
        while names:
            for name in names:
                try:
                    await self._ask_for_all_pods(name)
                except (NotPulledError, OSError) as error:
                    log.info("event=image_not_classified image=%s why=%r", name, str(error))
            if names := self._unclassified(names):
                await self._clock.sleep(_CLASSIFY_S)

    async def _ask_for_all_pods(self, name: str) -> None:
        if not (self._unclassified([name]) and await self._puller.can_pull(name)):
            return
        try:
            await self._puller.pull(name, version=self._pulled.digest_of(name))
        except NotPulledError as error:
            if error.is_unreachable:
                raise
            await self._permissions.mark(self._pulled.image_of(name), ())

    async def close(self) -> None:
        """Cancel all pulls. The downloaded data stays, and the next agent uses it."""
        tasks = [*self._pulls.values(), *filter(None, [self._classifying])]
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)

    @property
    def names(self) -> Mapping[str, str]:
        """Full names of all images, each with the digest of its configuration."""
        return self._pulled.names

    async def ensure(self, name: str, full: str, uid: str, config: ContainerConfig) -> ImageT | None:
        """Return an image, and pull it first if the container's policy requires a pull, or if the pod may not use it
        yet. None if the image is not stored and the policy or the settings do not allow a pull.

        Args:
            name: the name in the pod's specification.
            full: the full name of the same image.
            uid: the UID of the pod.

        Raises:
            ImageError: the pull failed, the pod may not use the image, or it cannot be unpacked.
        """
        policy = policy_of(name, config.container.imagePullPolicy)
        try:
            may_pull = policy != "Never" and await self._puller.can_pull(full)
        except NotPulledError as error:
            if policy == _ALWAYS or not self._pulled.find(full):
                raise ImageError("ErrImagePull", str(error)) from error
            may_pull = False
        credentials = await self._puller.credentials(full, config.pull_credentials)
        user = ImageRequester(without_tag(full), uid, config.pod.metadata.namespace, credentials)
        stored = self._pulled.image_of(full)
        is_allowed = bool(stored) and await self._permissions.allows(stored, user)
        is_tolerated = bool(stored) and self._permissions.allows_without_registry(stored, user)
        if stored and not (may_pull or is_allowed or is_tolerated):
            raise never_pulled(name)
        is_current = not may_pull or (is_allowed and (policy != _ALWAYS or "@" in full))
        if stored and is_current:
            try:
                return await self._present(name, full, uid, config)
            except ImageError as error:
                if not may_pull:
                    raise
                log.warning("event=image-damaged image=%s why=%s", full, error)
        if not may_pull:
            return None
        try:
            return await self._pulled_now(name, full, uid, config, may_copy=policy != _ALWAYS)
        except ImageError as error:
            if is_tolerated and policy != _ALWAYS and is_unanswered(error):
                return await self._present(name, full, uid, config)
            raise

    async def _present(self, name: str, full: str, uid: str, config: ContainerConfig) -> ImageT:
        """Give a stored image to a pod that may use it. Raises ImageError."""
        self._permissions.give(self._pulled.image_of(full), uid)
        try:
            image = await self._unpacked(full)
        except (ArchiveError, OSError) as error:
            raise ImageError("ErrImagePull", f'image "{name}": {error}') from error
        tell_present(name, config.tell)
        return image

    async def _pulled_now(self, name: str, full: str, uid: str, config: ContainerConfig, *, may_copy: bool) -> ImageT:
        """Pull an image for a pod. Another node never replaces a stored image. Raises ImageError."""
        found: list[ImageT] = []

        async def pull() -> int:
            size = await self._pull((full, tuple(config.pull_credentials), may_copy and not self._pulled.find(full)))
            self._permissions.give(self._pulled.image_of(full), uid)
            try:
                found.append(await self._unpacked(full))
            except (ArchiveError, OSError) as error:
                raise NotPulledError(f'image "{name}": {error}') from error
            return size

        await self._attempts.run(uid, name, pull, config.tell)
        return found[0]

    async def read(self, asked: str, digest: str, offset: int, node: str) -> AsyncGenerator[bytes]:
        """Read a blob for another node. ``asked`` is the full name of the image, with the node's proof.

        If ``digest`` is empty, read the manifest or index that the name refers to.

        Raises:
            LookupError: the blob is not stored, or the node may not have it.
        """
        name, proof = split_proof(asked)
        if not self._permissions.allows_copy(self._pulled.image_of(name), node, proof):
            raise LookupError(f"{name} is not stored on this node, or needs other credentials")
        file = await asyncio.to_thread(self._pulled.open, name, digest)
        try:
            file.seek(offset)
            while data := await asyncio.to_thread(file.read, _CHUNK_BYTES):
                yield data
        finally:
            file.close()

    async def forget(self, names: Collection[str]) -> None:
        """Remove the full names of images. :meth:`collect` removes their files. Raises OSError."""
        await asyncio.to_thread(self._pulled.forget, names)

    async def collect(self, *, partial: bool) -> None:
        """Remove blobs that no image refers to, except blobs that are being pulled or unpacked. If ``partial`` is true,
        also remove interrupted downloads. Raises OSError."""
        async with self._collecting:
            if partial or self._pulled.has_garbage:
                await asyncio.to_thread(self._pulled.collect, partial=partial)
                await self._permissions.keep_only(set(self.names.values()))

    async def _pull(self, wanted: _Wanted) -> int:
        """Pull an image. Callers with the same argument share one pull, which continues if a caller is cancelled."""
        task = self._pulls.get(wanted)
        if task is None:
            full, secrets, with_peers = wanted
            pull = self._puller.pull(full, secrets, with_peers=with_peers)
            task = self._pulls[wanted] = asyncio.get_running_loop().create_task(pull)
            task.add_done_callback(lambda done: self._ended(wanted, done))
        return await shielded(task)

    def _ended(self, wanted: _Wanted, task: asyncio.Task[int]) -> None:
        del self._pulls[wanted]
        if not task.cancelled():
            task.exception()  # callers that still wait get the exception; without callers, asyncio would log it

    async def _unpacked(self, full: str) -> ImageT:
        """Unpack a pulled image if necessary, and return it. After a failure, all calls within a minute fail at once.
        Raises ArchiveError and OSError."""
        name = self._pulled.find(full)
        version = name, self._pulled.digest_of(name)
        why, until_s = self._broken.get(version, ("", 0.0))
        if self._clock.monotonic() < until_s:
            raise ArchiveError(why)
        try:
            found = await asyncio.to_thread(self._pulled.describe, name)
            if found.refusal:
                raise ArchiveError(found.refusal)
            with self._pulled.holding({f"sha256:{place.rpartition('/')[2]}" for place, _ in found.layers}):
                return await self._unpack(found, self._pulled.folder)
        except (ArchiveError, OSError) as error:
            if await asyncio.to_thread(self._pulled.remove_damaged, name):
                await self.forget([name])  # so that the next pull downloads it again
            else:
                now_s = self._clock.monotonic()
                self._broken = {one: kept for one, kept in self._broken.items() if now_s < kept[1]}
                self._broken[version] = str(error), now_s + _RETRY_S
            raise
