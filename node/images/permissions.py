"""Remembers which credentials could pull each image of a node, so that no pod runs an image that it could not pull.

The rules follow the kubelet's (KEP-2535). A pod may use a stored image without asking the registry if the image is
public, if the node's own credentials have pulled it, or if the pod has credentials that have pulled it.

Releases up to 0.9.0 kept no such records. The pods that were on the node then keep their images. Further pods of their
namespaces get these images as long as no registry can be asked.
"""

from __future__ import annotations

import asyncio
import hashlib
import hmac
import json
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import lru_cache
from pathlib import Path
from typing import Final

from controlplane.base.event_loop.cancellation import despite_cancellation
from controlplane.pb.cri.v1 import runtime_pb2 as cri
from controlplane.pb.k8s.core_v1_pb2 import Pod
from node.images.archive import get
from node.images.names import repository_of
from node.layout import read_json, write_json
from node.rules.restart import ephemeral_containers

__all__ = ["OF_NODE", "PUBLIC", "ImagePermissions", "ImageRequester", "fingerprints", "proof_of"]

#: The marks of an image, apart from fingerprints: it needs no credentials, or those of the node.
PUBLIC: Final = "public"
OF_NODE: Final = "node"

#: The number of a pod's credentials for one registry that are compared with those of an image.
_CREDENTIALS_MAX: Final = 16
#: The number of fingerprints that are kept for an image. The oldest one goes first.
_FINGERPRINTS_MAX: Final = 100
_PODS_MAX: Final = 4096


@dataclass(frozen=True, slots=True)
class ImageRequester:
    """A pod that wants an image of ``repository``, with its credentials for that repository."""

    repository: str
    uid: str
    namespace: str
    credentials: Sequence[cri.AuthConfig]


class ImagePermissions:
    """The marks of each image by its ID, which is the digest of its configuration. They are stored in ``path``.

    Attributes:
        guarded: for a container runtime, the repositories whose images need a mark. Its other images were imported
            by the node's administrator, or pulled without a pod's credentials.
    """

    def __init__(self, path: Path) -> None:
        self._path = path
        self._marks: dict[str, list[str]] = {}
        #: By repository: the UIDs and the namespaces of the pods that an earlier release has run.
        self._earlier: dict[str, list[str]] = {}
        self.guarded: set[str] = set()
        #: The UIDs of pods, each with an image that the pod was given. A pod keeps the image if its Secret changes.
        self._given: dict[tuple[str, str], None] = {}
        self._saving = asyncio.Lock()

    async def load(self, pods: Callable[[], Iterable[Pod]], guarded: Iterable[str] = ()) -> None:
        """Read the file. If there is none, create it with the node's ``pods`` and ``guarded``. Raises OSError."""
        stored = await asyncio.to_thread(read_json, self._path)
        if stored is not None:
            self._marks = get(stored, "images", dict)
            self._earlier = get(stored, "earlier", dict)
            self.guarded = set(get(stored, "guarded", list))
            return
        for pod in await asyncio.to_thread(pods):
            holders = [pod.metadata.uid, *_holders(pod.metadata.namespace, has_secrets=bool(pod.spec.imagePullSecrets))]
            for name in _images_of(pod):
                self._earlier.setdefault(repository_of(name), []).extend(holders)
        self.guarded = set(guarded)
        with suppress(OSError):  # a full disk must not stop the agent; the next change tries again, and reports it
            await self._save()

    def knows(self, image: str) -> bool:
        """Whether a registry has said who may pull an image."""
        return image in self._marks

    def is_for_all_pods(self, image: str) -> bool:
        return not {PUBLIC, OF_NODE}.isdisjoint(self._marks.get(image, ()))

    async def allows(self, image: str, user: ImageRequester) -> bool:
        """Return whether a pod may use an image without asking the registry."""
        if self.is_for_all_pods(image) or (user.uid, image) in self._given:
            return True
        if user.uid in self._earlier.get(user.repository, ()):
            return True
        own = await fingerprints(user.repository, user.credentials)
        return not set(own).isdisjoint(self._marks.get(image, ()))

    def allows_without_registry(self, image: str, user: ImageRequester) -> bool:
        """Return whether a pod may use an image like the pods of its namespace under an earlier release."""
        plain, with_secrets = _holders(user.namespace, has_secrets=True)
        earlier = self._earlier.get(user.repository, ())
        return (plain in earlier and not self.knows(image)) or (with_secrets in earlier and bool(user.credentials))

    def allows_copy(self, image: str, node: str, proof: str) -> bool:
        """Return whether another node may copy an image. See :func:`proof_of`."""
        marks = self._marks.get(image, ())
        proofs = (proof_of(mark, node) for mark in marks if mark != OF_NODE)
        return PUBLIC in marks or any(hmac.compare_digest(one.encode(), proof.encode()) for one in proofs)

    def give(self, image: str, uid: str) -> None:
        """Note that a pod has got an image."""
        self._given[uid, image] = None
        if len(self._given) > _PODS_MAX:
            del self._given[next(iter(self._given))]

    async def mark(self, image: str, marks: Collection[str]) -> None:
        """Add marks to an image. With no marks, record only that the image is private. Raises OSError."""
        before = self._marks.get(image)
        if before is not None and set(marks) <= set(before):
            return
        every = dict.fromkeys([*(before or ()), *marks])
        general = [one for one in every if one in (PUBLIC, OF_NODE)]
        self._marks[image] = general + [one for one in every if one not in general][-_FINGERPRINTS_MAX:]
        await self._save()

    async def guard(self, repository: str) -> None:
        """Add a repository to :attr:`guarded`. Raises OSError."""
        self.guarded.add(repository)
        await self._save()

    async def keep_only(self, images: Collection[str], repositories: Collection[str] = ()) -> None:
        """Forget all other images and guarded repositories. Raises OSError."""
        marks = {image: marks for image, marks in self._marks.items() if image in images}
        if len(marks) < len(self._marks) or not self.guarded.issubset(repositories):
            self._marks = marks
            self.guarded.intersection_update(repositories)
            await self._save()

    async def _save(self) -> None:
        async with self._saving:
            stored = {"images": dict(self._marks), "earlier": self._earlier, "guarded": sorted(self.guarded)}
            # A thread that outlasted the lock could replace newer records.
            await despite_cancellation(asyncio.to_thread(write_json, self._path, stored, durable=True))


async def fingerprints(repository: str, credentials: Sequence[cri.AuthConfig]) -> list[str]:
    """Return hashes of credentials. The hash is slow, so that a stolen disk does not reveal weak passwords."""
    texts = [json.dumps([one.username, one.password, one.identity_token]) for one in credentials[:_CREDENTIALS_MAX]]
    return [await asyncio.to_thread(_hashed, repository, text) for text in texts]


@lru_cache(256)
def _hashed(repository: str, text: str) -> str:
    return hashlib.scrypt(text.encode(), salt=repository.encode(), n=1 << 13, r=8, p=1, dklen=32).hex()


def proof_of(mark: str, node: str) -> str:
    """Return the text with which a node shows that it has the credentials of a mark. Other nodes cannot reuse it."""
    return hmac.new(mark.encode(), node.encode(), "sha256").hexdigest()


def _holders(namespace: str, *, has_secrets: bool) -> list[str]:
    return [f"namespace {namespace}", *([f"secrets of {namespace}"] if has_secrets else [])]


def _images_of(pod: Pod) -> Iterator[str]:
    yield from (one.image for one in (*pod.spec.initContainers, *pod.spec.containers, *ephemeral_containers(pod)))
    yield from filter(None, (one.volumeSource.image.reference for one in pod.spec.volumes))
