"""Finds the images of a node by name, and unpacks each image once for all pods. Images come from a folder of archives
or from a registry.

The store reads the folder whenever a container starts, so archives can be added at any time. If two archives contain an
image with the same name, the store uses the newer file as soon as it has read it. An unpacked image keeps its names
until it is removed, even if its archive is deleted. The store asks a registry only for images that no archive contains.

Unpacked images are in the agent's state directory, named by the digest of their configuration. Each image is unpacked
into a temporary directory, which gets its final name at the end. After a restart of the machine, the store unpacks the
images again. Data that was not yet written to the disk may be lost, and nothing shows which files are affected.
"""

from __future__ import annotations

import asyncio
import itertools
import logging
import os
import shutil
import stat
import tempfile
from collections.abc import AsyncGenerator, Callable, Collection, Iterable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path
from typing import Any, Final

from controlplane.base.agent_state.own_files import UNPACKED_IMAGE
from controlplane.base.clock import Clock, run_until_first
from controlplane.base.event_loop.cancellation import shielded
from controlplane.base.files.directories import remove_tree
from controlplane.base.formats.wording import some_of
from controlplane.pb.k8s.core_v1_pb2 import Container, Pod
from node.images.archive import ArchivedImage, ArchiveError, DiskRoom, get, open_archive
from node.images.attempts import tell_present
from node.images.credentials import policy_of
from node.images.names import InvalidNameError, full_name, without_tag
from node.images.peers import Peers
from node.images.platforms import platform_here
from node.images.registry_images import RegistryImages
from node.images.unpack import make_volumes, unpack
from node.layout import read_json, write_json
from node.runtime import procs
from node.runtime.base import ContainerConfig, ImageError

__all__ = ["Image", "ImageStore"]

log = logging.getLogger("quarterdeck.images")

_ARCHIVES_MAX: Final = 1_000
#: The time until a file that could not be read or unpacked is tried again. A changed file is tried at once.
_RETRY_S: Final = 60.0
#: The longest wait for the folder if an image with the requested name is already unpacked. A large compressed archive
#: takes minutes to read.
_LOOK_S_MAX: Final = 10.0
#: Images that were used within this time are not removed.
_UNUSED_S_MIN: Final = 120.0
#: Used shares of the disk. Above the first, images are removed until the use falls to the second.
_DISK_HIGH: Final = 0.85
_DISK_LOW: Final = 0.80
#: The maximum number of names or faults that one message lists.
_TOLD_MAX: Final = 5

_ADVICE: Final = "Save the image there with `docker save`, or use `image: host` to run a program of this machine"

#: Downloads and unpacking have their own threads, so that they do not delay other work of the agent.
_THREADS: Final = 8

#: The name of the file :attr:`Image.owners`.
_OWNERS: Final = "owners"

_Stamp = tuple[int, int, int]


@dataclass(frozen=True, slots=True)
class Image:
    """An unpacked image.

    Attributes:
        digest: the digest of the image's configuration.
        root: the directory with the image's files, which must not be changed.
        settings: see ``ArchivedImage``.
        names: full names from the archive. Names from registries are looked up each time, because they may later refer
            to another image.
        size: the size of the unpacked layers in bytes. 0 if a release before 0.4.0 has unpacked the image.
    """

    digest: str
    root: Path
    settings: Mapping[str, Any]
    names: frozenset[str] = frozenset()
    size: int = 0

    @property
    def owners(self) -> Path:
        """The file with the owners that ``unpack`` could not set. Releases before 0.4.0 did not write it."""
        return self.root.with_name(_OWNERS)


@dataclass(frozen=True, slots=True)
class _Read:
    """The content of an archive.

    Attributes:
        stamp: the version of the file that was read.
        at_s: the time when the file was read, on the monotonic clock.
        fault: the reason why the archive could not be read.
    """

    path: Path
    stamp: _Stamp
    at_s: float
    images: tuple[ArchivedImage, ...] = ()
    fault: str = ""

    @property
    def is_whole(self) -> bool:
        return not self.fault and not any(image.fault for image in self.images)


@dataclass(slots=True)
class _Failure:
    until_s: float
    why: str


@dataclass(slots=True)
class _Known:
    """The content of the folder when it was last read. ``fault`` is the reason why the folder could not be read."""

    archives: tuple[_Read, ...] = field(default=())
    fault: str = ""


class ImageStore:
    """Provides unpacked images for the containers of a node.

    Args:
        folder: the folder with the archives; None: there is none.
        unpacked: the directory for unpacked images. Nothing else may use it.
        pulled: the directory for images from registries. Nothing else may use it. None: the store asks no registry.
        registries: the file with the settings of registries; None: the default file of the machine. See ``registries``.
        peers: the other nodes, which are asked while a registry cannot be reached.
    """

    def __init__(
        self,
        folder: Path | None,
        unpacked: Path,
        *,
        clock: Clock,
        pulled: Path | None = None,
        registries: Path | None = None,
        peers: Peers | None = None,
    ) -> None:
        self.folder = folder.absolute() if folder is not None else None
        self._unpacked = unpacked
        self._threads = ThreadPoolExecutor(_THREADS, "images")
        self._registry: RegistryImages[Image] | None = None
        if pulled is not None:
            self._registry = RegistryImages(
                pulled,
                registries,
                clock=clock,
                threads=self._threads,
                unpack=self._unpack_pulled,
                is_stopping=self._closing,
                peers=peers,
            )
        self._clock = clock
        self._known = _Known()
        self._images: dict[str, Image] = {}
        #: The time of the last use of each image by digest, on the monotonic clock.
        self._used_s: dict[str, float] = {}
        #: Names and digests of images that containers wait for, because they are being searched, pulled or unpacked.
        self._awaited: list[str] = []
        self._failures: dict[tuple[str, _Stamp], _Failure] = {}
        #: Running work in threads by key. Callers with the same key share a task.
        self._running: dict[str, asyncio.Task[Any]] = {}
        self._is_closing = False

    async def start(self, pods: Callable[[], Iterable[Pod]] = list) -> None:
        """Load the images that earlier agents have unpacked, and remove incomplete or outdated ones. ``pods`` reads the
        pods that are on the node. Raises OSError."""
        self._images, left = await asyncio.to_thread(self._load)
        if left:
            self._share("left", partial(self._remove, left))
        if self._registry is not None:
            await self._registry.start(pods)
        self._used_s = dict.fromkeys(self._images, self._clock.monotonic())

    async def close(self) -> None:
        """Cancel all pulls, and stop the unpacking of images."""
        self._is_closing = True
        if self._registry is not None:
            await self._registry.close()
        await asyncio.gather(*self._running.values(), return_exceptions=True)
        self._threads.shutdown(wait=False)

    def check(self, name: str) -> str:
        """Return the full name of an image. Raises ImageError: the name is invalid."""
        try:
            return full_name(name)
        except InvalidNameError as error:
            raise ImageError("InvalidImageName", f'Failed to apply default image tag "{name}": {error}') from error

    async def ensure(self, name: str, uid: str = "", config: ContainerConfig | None = None) -> Image:
        """Return the unpacked image with this name.

        Args:
            uid, config: the pod and the container that need the image. Their pull policy and credentials are used for
                registries. Without ``config`` no registry is asked.

        Raises:
            ImageError: the image is not available.
        """
        full = self.check(name)
        with self._keeping(full):
            image = await self._from_archive(name, full)
            if image is not None and config is not None:
                tell_present(name, config.tell)
            if image is None and self._registry is not None and config is not None:
                image = await self._registry.ensure(name, full, uid, config)
            if image is None:
                policy = policy_of(name, config.container.imagePullPolicy) if config is not None else ""
                # For a kubelet, `localhost` is a registry that does not answer.
                reason = "ErrImagePull" if policy != "Never" and full.startswith("localhost/") else "ErrImageNeverPull"
                raise ImageError(reason, self._why_not_there(name, full, policy))
        return image

    async def _from_archive(self, name: str, full: str) -> Image | None:
        """Return the image if it comes from an archive, which may have been deleted since. Raises ImageError."""
        if any(full in image.names for image in self._images.values()):
            await run_until_first(self._shared("", self._look), self._clock.sleep(_LOOK_S_MAX))
        else:
            await self._shared("", self._look)
        found, archive = _newest(self._known.archives, full)
        if found is None or archive is None:
            unpacked = [image for image in self._images.values() if full in image.names]
            if not unpacked:
                return None
            there = max(unpacked, key=lambda image: self._used_s[image.digest])
            self._used_s[there.digest] = self._clock.monotonic()
            return there
        if why := found.refusal:
            raise ImageError("ErrImagePull", f'image "{name}": {archive.path}: {why}')
        with self._keeping(found.digest):
            image = self._images.get(found.digest) or await self._unpack(name, found, archive)
        self._used_s[image.digest] = self._clock.monotonic()
        return image

    async def collect(self, in_use: Collection[str]) -> None:
        """Remove images that no container uses. Raises OSError.

        An unused image is removed if no archive and no name from a registry refers to it, or if the disk is full. If
        the disk is full, interrupted downloads are removed, too.

        Args:
            in_use: the digests of the images that containers use.
        """
        now_s = self._clock.monotonic()
        pulled = dict(self._registry.names) if self._registry is not None else {}
        there = {*self._images, *pulled.values()}
        self._used_s = {digest: now_s if digest in in_use else self._used_s.get(digest, now_s) for digest in there}
        unused = [digest for digest in there if now_s - self._used_s[digest] >= _UNUSED_S_MIN]
        if unused:
            await self._remove_unused(unused, pulled)
        if self._registry is not None:
            disk = await asyncio.to_thread(shutil.disk_usage, self._unpacked)
            await self._registry.collect(partial=disk.used > _DISK_HIGH * disk.total)

    async def _remove_unused(self, unused: Sequence[str], pulled: Mapping[str, str]) -> None:
        """Remove the ``unused`` images that meet the conditions of :meth:`collect`. ``pulled`` has the digests of the
        images from registries by name."""
        await self._shared("", self._look)
        named = {image.digest for archive in self._known.archives for image in archive.images} | {*pulled.values()}
        disk = await asyncio.to_thread(shutil.disk_usage, self._unpacked)
        excess = disk.used - _DISK_LOW * disk.total if disk.used > _DISK_HIGH * disk.total else 0.0
        for digest in sorted(unused, key=lambda one: self._used_s.get(one, 0.0)):
            if digest in named and excess <= 0:
                continue
            image = self._images.get(digest)
            names = {name for name, of in pulled.items() if of == digest}
            is_awaited = not names.union(image.names if image else (), (digest,)).isdisjoint(self._awaited)
            now_s = self._clock.monotonic()
            if is_awaited or now_s - self._used_s.get(digest, now_s) < _UNUSED_S_MIN:
                continue  # a container needs the image
            await self._remove_image(digest, names)
            before, disk = disk, await asyncio.to_thread(shutil.disk_usage, self._unpacked)
            excess -= disk.free - before.free
            log.info("event=image-removed image=%s", min(names.union(image.names if image else ()), default=digest))

    async def _remove_image(self, digest: str, names: Collection[str]) -> None:
        """Remove an image. ``names`` are its names from registries. Raises OSError."""
        if (image := self._images.get(digest)) is not None:
            aside = self._set_aside(image.root.parent)
            del self._images[digest]
            await asyncio.to_thread(remove_tree, aside)
        if self._registry is not None and names:
            await self._registry.forget(names)
            await self._registry.collect(partial=True)

    # -- commands of ``qd images`` -----------------------------------------------------------------------------------

    def summaries(self) -> Iterator[tuple[str, Collection[str], int]]:
        """Yield the digest, the full names and the size in bytes of each stored image. Unknown sizes are 0."""
        pulled = self._registry.names if self._registry is not None else {}
        for digest in {*self._images, *pulled.values()}:
            image = self._images.get(digest)
            names = {name for name, of in pulled.items() if of == digest}.union(image.names if image else ())
            yield digest, {name for name in names if "@" not in name} or names, image.size if image else 0

    async def pull(self, name: str) -> Image:
        """Return the newest image with this name, unpacked. Raises ImageError."""
        config = ContainerConfig("", 0, name, (), {}, container=Container(imagePullPolicy="Always"))
        return await self.ensure(name, "", config)

    def read(self, name: str, digest: str, offset: int, node: str) -> AsyncGenerator[bytes]:
        """Read a blob of a pulled image for another node. See ``RegistryImages.read``. Raises LookupError."""
        if self._registry is None:
            raise LookupError(f"{name} is not stored on this node")
        return self._registry.read(name, digest, offset, node)

    async def remove(self, name: str, users: Mapping[str, str]) -> None:
        """Remove a name of an image. If the image has no other name, remove the image, too.

        Args:
            users: the digests of the images that containers use, each with the name of a pod.

        Raises:
            ImageError: there is no such image, an archive contains it, or a pod uses it.
            OSError: the files cannot be removed.
        """
        full = self.check(name)
        await self._shared("", self._look)
        if (archive := _newest(self._known.archives, full)[1]) is not None:
            raise ImageError("RemoveImageError", f"{full} is in the file {archive.path}: remove that file")
        pulled = self._registry.names if self._registry is not None else {}
        digest = pulled.get(full) or next((one.digest for one in self._images.values() if full in one.names), "")
        if not digest:
            raise ImageError("RemoveImageError", f"there is no image {full}")
        if self._registry is not None and [*pulled.values()].count(digest) > 1:
            await self._registry.forget([full])
            return
        if digest in users:
            raise ImageError("RemoveImageError", f"{full} is used by the pod {users[digest]}")
        if full in self._awaited or digest in self._awaited:
            raise ImageError("RemoveImageError", f"{full} is used by a pod that is starting")
        await self._remove_image(digest, [full] if full in pulled else [])

    # -- inside --------------------------------------------------------------------------------------------------

    @contextmanager
    def _keeping(self, name: str) -> Iterator[None]:
        self._awaited.append(name)
        try:
            yield
        finally:
            self._awaited.remove(name)

    async def _shared(self, key: str, work: Callable[[], Any]) -> Any:
        """Run ``work`` in a thread. Concurrent callers with the same key share one run, which continues if a caller is
        cancelled."""
        return await shielded(self._share(key, work))

    def _share(self, key: str, work: Callable[[], Any]) -> asyncio.Task[Any]:
        task = self._running.get(key)
        if task is None:
            task = self._running[key] = asyncio.get_running_loop().create_task(self._in_thread(work))
            task.add_done_callback(lambda done: self._done(key, done))
        return task

    async def _unpack_pulled(self, found: ArchivedImage, folder: Path) -> Image:
        """Unpack a pulled image from the OCI layout in ``folder``. Raises ArchiveError and OSError."""
        with self._keeping(found.digest):
            image = self._images.get(found.digest)
            if image is None:
                # Names in a registry may later refer to another image, so they are looked up each time.
                image = await self._shared(found.digest, partial(self._make, replace(found, names=frozenset()), folder))
        self._used_s[image.digest] = self._clock.monotonic()
        return image

    async def _in_thread(self, work: Callable[[], Any]) -> Any:
        return await asyncio.get_running_loop().run_in_executor(self._threads, work)

    def _done(self, key: str, task: asyncio.Task[Any]) -> None:
        del self._running[key]
        # Callers that still wait get the exception of a failed task.
        if not task.cancelled() and task.exception() is None and isinstance(image := task.result(), Image):
            self._images[image.digest] = image
            self._used_s[image.digest] = self._clock.monotonic()

    async def _unpack(self, name: str, found: ArchivedImage, archive: _Read) -> Image:
        key, now_s = (found.digest, archive.stamp), self._clock.monotonic()
        failure = self._failures.get(key)
        if failure is not None and now_s < failure.until_s:
            raise ImageError("ErrImagePull", failure.why)
        try:
            image: Image = await self._shared(found.digest, partial(self._make, found, archive.path))
        except (ArchiveError, OSError) as error:
            why = f'image "{name}": {archive.path}: {error}'
            self._failures = {one: kept for one, kept in self._failures.items() if now_s < kept.until_s}
            self._failures[key] = _Failure(self._clock.monotonic() + _RETRY_S, why)
            raise ImageError("ErrImagePull", why) from error
        return image

    def _why_not_there(self, name: str, full: str, policy: str = "") -> str:
        known = self._known
        why = f'Container image "{name}" is not present{" with pull policy of Never" if policy == "Never" else ""}: '
        if self.folder is None:
            return f"{why}the agent has no folder of image archives (--images). {_ADVICE}"
        if known.fault:
            return f"{why}{self.folder}: {known.fault}. {_ADVICE}"
        names = [one for archive in known.archives for image in archive.images for one in image.names]
        names.sort(key=lambda one: ("@" in one, one))  # names with digests last, because few people write them
        why += f"no archive in {self.folder} has {full}"
        why += f", only {some_of(names, _TOLD_MAX)}" if names else ""
        faults = [
            f"{archive.path.name} ({archive.fault or 'no image in it has a name that images can have'})"
            for archive in known.archives
            if archive.fault or not any(image.names for image in archive.images)
        ]
        why += f"; not read: {some_of(faults, _TOLD_MAX)}" if faults else ""
        if close := [one for one in names if _last(one) == _last(full) and "@" not in one]:
            return f"{why}. Perhaps you mean {' or '.join(close[:_TOLD_MAX])}"
        return f"{why}. {_ADVICE}"

    def _set_aside(self, path: Path) -> Path:
        """Rename a directory so that the store no longer finds it. This also works on a full disk. Raises OSError."""
        names = (self._unpacked / f".{path.name}.{number}" for number in itertools.count())
        aside = next(name for name in names if not name.exists())
        os.rename(path, aside)
        return aside

    # -- in threads ----------------------------------------------------------------------------------------------

    def _load(self) -> tuple[dict[str, Image], list[Path]]:
        """Return the unpacked images, and the directories to remove. The caller removes them, because that can take
        long."""
        self._unpacked.mkdir(exist_ok=True, mode=0o700)
        self._unpacked.chmod(0o700)  # programs in it may run as their owner
        found, left = dict[str, Image](), list[Path]()
        own = (path for path in self._unpacked.iterdir() if UNPACKED_IMAGE.fullmatch(path.name))
        for path in sorted(filter(Path.is_dir, own)):
            value = read_json(path / "image.json") or {}
            digest = get(value, "digest", str)
            if path.name.startswith("."):
                left.append(path)
                continue
            if get(value, "boot_id", str) != procs.boot_id() or not digest:
                left.append(self._set_aside(path))
                continue
            names = frozenset(map(str, get(value, "names", list)))
            found[digest] = Image(digest, path / "root", get(value, "settings", dict), names, get(value, "size", int))
        return found, left

    def _remove(self, left: Iterable[Path]) -> None:
        for path in left:
            try:
                remove_tree(path)
            except OSError as error:
                log.warning("event=image-kept path=%s why=%s", path, error)

    def _look(self) -> None:
        self._known = self._seen()

    def _seen(self) -> _Known:
        """Read the folder. Archives that have not changed are not read again."""
        if self.folder is None:
            return _Known()
        now_s = self._clock.monotonic()
        before = {archive.path: archive for archive in self._known.archives}
        try:
            inside = sorted(path for path in self.folder.iterdir() if not path.name.startswith("."))
        except OSError as error:
            return _Known(fault=error.strerror or str(error))
        if len(inside) > _ARCHIVES_MAX:
            return _Known(fault=f"it has more than {_ARCHIVES_MAX} files")
        if (self.folder / "index.json").exists():  # the folder itself is an OCI layout
            inside = [self.folder]
        found = []
        for path in inside:
            try:
                stamp = _stamp(path)
            except OSError:
                continue  # this is no archive, or it was deleted meanwhile
            there = before.get(path)
            if there is None or there.stamp != stamp or (not there.is_whole and now_s - there.at_s >= _RETRY_S):
                there = self._read(path, stamp, now_s)
            found.append(there)
        return _Known(tuple(found))

    def _read(self, path: Path, stamp: _Stamp, now_s: float) -> _Read:
        try:
            with open_archive(path, DiskRoom(self._unpacked, self._closing)) as archive:
                return _Read(path, stamp, now_s, tuple(archive.images()))
        except (ArchiveError, OSError) as error:
            return _Read(path, stamp, now_s, fault=str(error))

    def _make(self, found: ArchivedImage, path: Path) -> Image:
        """Unpack an image from the archive or layout at ``path``. Raises ArchiveError and OSError."""
        place = self._unpacked / found.digest.replace(":", "-")
        made = Path(tempfile.mkdtemp(prefix=".", dir=self._unpacked))
        try:
            root = made / "root"
            root.mkdir(mode=0o755)
            root.chmod(0o755)
            room = DiskRoom(self._unpacked, self._closing)
            with open_archive(path, room) as archive:
                layers = ((partial(archive.open, layer), digest) for layer, digest in found.layers)
                opened = room.used
                (made / _OWNERS).write_bytes(unpack(layers, root, room))
            make_volumes(root, get(found.settings, "Volumes", dict))
            size = room.used - opened
            known = {"digest": found.digest, "names": sorted(found.names), "settings": dict(found.settings)}
            write_json(made / "image.json", {**known, "size": size, "boot_id": procs.boot_id()})
            os.rename(made, place)
        except BaseException:
            remove_tree(made)
            raise
        log.info("event=image-unpacked image=%s archive=%s", min(found.names, default=found.digest), path)
        return Image(found.digest, place / "root", found.settings, found.names, size)

    def _closing(self) -> bool:
        return self._is_closing


def _stamp(path: Path) -> _Stamp:
    """Return a value that changes when the archive changes. Raises OSError: the path cannot be an archive."""
    found = os.stat(path)
    if stat.S_ISDIR(found.st_mode):
        # The files that list the images may exist before the images are complete.
        places = [path / name for name in ("index.json", "manifest.json", "blobs/sha256")]
        parts = [os.stat(place) for place in places if place.exists()] or [found]
        return max(part.st_mtime_ns for part in parts), sum(part.st_size for part in parts), parts[0].st_ino
    if not stat.S_ISREG(found.st_mode):
        raise FileNotFoundError(path)
    return found.st_mtime_ns, found.st_size, found.st_ino


def _newest(archives: Iterable[_Read], full: str) -> tuple[ArchivedImage | None, _Read | None]:
    """Return the newest image with this name, and its archive. Complete images are preferred, then images for this
    machine's platform."""
    found = [(image, archive) for archive in archives for image in archive.images if full in image.names]
    if not found:
        return None, None
    here = platform_here()
    return max(
        found,
        key=lambda one: (not one[0].fault, not one[0].refusal, one[0].platform == here, one[1].stamp[0], one[1].path),
    )


def _last(full: str) -> str:
    """Return the last part of an image's name. Users often write only this part, for which podman has
    ``localhost/app`` and Docker has ``docker.io/library/app``."""
    return without_tag(full).rpartition("/")[2]
