"""Pulls an image: finds the manifest for this machine's platform, and downloads the missing blobs.

Layers are downloaded in parallel. An interrupted download continues where it stopped, either in the same pull or in the
next one. Files are written and hashed in threads.
"""

from __future__ import annotations

import asyncio
import json
import logging
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from concurrent.futures import Executor
from contextlib import aclosing
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Any, Final, ParamSpec, TypeVar
from weakref import WeakValueDictionary

import aiohttp

from controlplane.base.clock import Clock
from controlplane.base.errors import QuarterdeckError
from controlplane.pb.cri.v1 import runtime_pb2 as cri
from node.images import docker_config, registries
from node.images.archive import DIGEST, ArchiveError, DiskRoom, get, platform_here
from node.images.attempts import NotPulledError
from node.images.credentials import auth_of, credentials_for_repository
from node.images.names import HUB
from node.images.peers import Peers
from node.images.pulled import PartialBlob, PulledImages
from node.images.registries import HUB_HOST, Endpoint
from node.images.registry import NETWORK_ERRORS, ImageSource, Registry, RegistryError, network_reason, new_session

__all__ = ["Puller"]

log = logging.getLogger("quarterdeck.images")

_DOWNLOADS_MAX: Final = 6
#: A pull fails after this many attempts in a row in which the download of a blob makes no progress.
_TRIES: Final = 5
_PAUSE_S: Final = 1.0
_WRITE_BYTES: Final = 1 << 20
_LAYERS_MAX: Final = 500
_CONFIG_BYTES_MAX: Final = 4 << 20
#: The HTTP statuses after which a login may help. Without one, registries hide private images and allow fewer pulls.
_LOGIN_MAY_HELP: Final = (401, 403, 404, 429)

P = ParamSpec("P")
T = TypeVar("T")


@dataclass(frozen=True, slots=True)
class _Blob:
    digest: str
    size: int


@dataclass(slots=True)
class _Manifest:
    """The manifest of an image in a registry.

    Attributes:
        descriptor: describes the manifest or index that the name of the image refers to.
        config: the digest of the configuration.
        read: the manifest and the index, if there is one, by digest. They are downloaded already.
    """

    descriptor: Mapping[str, Any]
    blobs: Sequence[_Blob]
    config: str
    read: Mapping[str, bytes] = field(default_factory=dict)


class Puller:
    """Pulls images into ``images``.

    Args:
        settings: the file with the settings of registries; None: the default file of the machine. See ``registries``.
        threads: the threads that write files.
        is_stopping: returns whether all pulls must end. Pulls call this function regularly.
        peers: the other nodes, which provide images while a registry cannot be reached.
    """

    def __init__(
        self,
        images: PulledImages,
        settings: Path | None,
        *,
        clock: Clock,
        threads: Executor,
        is_stopping: Callable[[], bool] = lambda: False,
        peers: Peers | None = None,
    ) -> None:
        self._images = images
        self._settings = settings
        self._clock = clock
        self._threads = threads
        self._is_stopping = is_stopping
        self._peers = peers
        #: One lock for each digest and source: images that are pulled at the same time may share layers. The source is
        #: part of the key so that a slow or malicious registry does not delay pulls from others.
        self._locks: WeakValueDictionary[tuple[str, str], asyncio.Lock] = WeakValueDictionary()

    async def pull(self, name: str, secrets: Sequence[bytes] = (), *, with_peers: bool = False) -> int:
        """Pull an image, unless its current version is stored already. Return its compressed size in bytes.

        Args:
            name: the full name of the image.
            secrets: Docker configurations with credentials. The credentials of the agent's user and of the settings are
                tried after these.
            with_peers: ask other nodes if no registry can be reached.

        Raises:
            NotPulledError: no registry provides the image, or the image cannot be written to the disk.
        """
        host, _, rest = name.partition("/")
        path, separator, reference = rest.partition("@") if "@" in rest else rest.rpartition(":")
        assert separator, "a full name has a tag or a digest"
        try:
            endpoints = await self._endpoints(host)
            whys = [] if endpoints else [f"no registry is asked for {name}"]
            answered: set[tuple[str, str]] = set()
            is_reachable = not endpoints
            async with new_session() as http:
                for endpoint in endpoints:
                    place = endpoint.url.authority, endpoint.url.path
                    if place in answered:
                        continue  # the registry has answered over TLS, so do not try plain HTTP
                    try:
                        return await self._pull_from(http, endpoint, name, path, reference, secrets)
                    except (RegistryError, ArchiveError) as error:
                        whys.append(str(error))
                        if isinstance(error, RegistryError) and error.status:
                            answered.add(place)
                        is_reachable = is_reachable or not (isinstance(error, RegistryError) and error.is_unreachable)
            if self._peers is not None and with_peers and not is_reachable:
                async with aclosing(self._peers.having(name)) as having:
                    async for peer in having:
                        try:
                            size = await self._copy(peer, name, reference)
                        except (RegistryError, ArchiveError) as error:
                            whys.append(str(error))
                        else:
                            log.info("event=pulled-from-peer image=%s from=%s why=%s", name, peer, "; ".join(whys))
                            return size
        except QuarterdeckError as error:
            raise NotPulledError(str(error)) from error
        except OSError as error:
            raise NotPulledError(f"{self._images.folder}: {error.strerror or error}") from error
        raise NotPulledError("; ".join(dict.fromkeys(whys)))

    async def can_pull(self, name: str) -> bool:
        """Return whether the settings allow a pull of this image from any registry.

        Raises:
            NotPulledError: the settings cannot be read.
        """
        try:
            return bool(await self._endpoints(name.partition("/")[0]))
        except QuarterdeckError as error:
            raise NotPulledError(str(error)) from error

    async def _endpoints(self, host: str) -> Sequence[Endpoint]:
        # podman names the images that it builds `localhost/app`, so this host is no registry.
        return () if host == "localhost" else (await self._run(registries.load, self._settings)).endpoints(host)

    async def _pull_from(
        self,
        http: aiohttp.ClientSession,
        endpoint: Endpoint,
        name: str,
        path: str,
        reference: str,
        secrets: Sequence[bytes],
    ) -> int:
        """Pull from one endpoint, with the first credentials that it accepts.

        A credential helper is asked last. It may be missing, slow or locked, and public images do not need it.
        """

        async def pull_with(auth: cri.AuthConfig | None) -> int:
            # Loading the machine's certificate authorities takes tens of milliseconds.
            registry = await self._run(Registry, http, endpoint, path, auth, self._clock)
            digest = reference if ":" in reference else await registry.digest(reference)
            if (size := self._images.size_of(name, digest)) is not None:
                return size
            return await self._copy(registry, name, digest if DIGEST.fullmatch(digest) else reference)

        config = await self._run(docker_config.read)
        secrets = [*secrets, docker_config.stored_credentials(config)]
        host = HUB if endpoint.url.host == HUB_HOST else endpoint.url.authority
        found = [*credentials_for_repository(f"{host}/{path}", secrets), auth_of(endpoint.auth)]
        credentials: list[cri.AuthConfig | None] = [one for one in found if one is not None and one.ByteSize()]
        refused: RegistryError | None = None
        for auth in credentials or [None]:
            try:
                return await pull_with(auth)
            except RegistryError as error:
                refused = error
                if not error.is_denied:
                    break
        assert refused is not None
        if refused.status not in _LOGIN_MAY_HELP:
            raise refused
        try:
            auth = await self._run(docker_config.ask_helper, config, host)
        except docker_config.CredentialHelperError as error:
            raise RegistryError(f"{refused}; {error}", refused.status) from error
        if auth is None:
            raise refused
        return await pull_with(auth)

    async def _copy(self, source: ImageSource, name: str, reference: str) -> int:
        """Download the missing blobs of an image, and store the image under its name. Return its size in bytes."""
        manifest = await self._find(source, reference)
        size = sum(blob.size for blob in manifest.blobs)
        with self._images.holding({*manifest.read, *(blob.digest for blob in manifest.blobs)}):
            await self._download_all(source, manifest)
            await self._run(self._images.keep, name, manifest.descriptor, manifest.config, size)
        return size

    # -- manifests -----------------------------------------------------------------------------------------------

    async def _find(self, source: ImageSource, reference: str) -> _Manifest:
        """Read the manifest of the image for this machine's platform."""
        data, digest = await source.manifest(reference)
        value = _object(data, digest)
        read = {digest: data}
        descriptor = {"mediaType": get(value, "mediaType", str), "digest": digest, "size": len(data)}
        if "manifests" in value:
            data, inner = await source.manifest(_of_platform(get(value, "manifests", list)))
            value = _object(data, inner)
            read[inner] = data
        config, layers = _blob(get(value, "config", dict)), [_blob(one) for one in get(value, "layers", list)]
        if len(layers) > _LAYERS_MAX:
            raise RegistryError(f"it has more than {_LAYERS_MAX} layers")
        if config.size > _CONFIG_BYTES_MAX:
            raise RegistryError(f"its configuration has more than {_CONFIG_BYTES_MAX >> 20} MiB")
        return _Manifest(descriptor, tuple(dict.fromkeys((config, *layers))), config.digest, read)

    # -- blobs ---------------------------------------------------------------------------------------------------

    async def _download_all(self, source: ImageSource, manifest: _Manifest) -> None:
        room, slots = DiskRoom(self._images.folder, self._is_stopping), asyncio.Semaphore(_DOWNLOADS_MAX)
        try:
            async with asyncio.TaskGroup() as group:
                for blob in manifest.blobs:
                    group.create_task(self._download(source, blob, room, slots))
        except ExceptionGroup as errors:
            raise errors.exceptions[0] from None
        for digest, data in manifest.read.items():
            await self._run(self._images.add, digest, data)

    async def _download(self, source: ImageSource, blob: _Blob, room: DiskRoom, slots: asyncio.Semaphore) -> None:
        async with slots, self._locks.setdefault((blob.digest, str(source)), asyncio.Lock()):
            if self._images.has(blob.digest):
                return
            begun = self._images.partial(blob.digest, blob.size, room, str(source))
            try:
                await self._run(begun.open)
                await self._fill(source, blob, begun)
                await self._run(begun.finish)
            finally:
                begun.close()

    async def _fill(self, source: ImageSource, blob: _Blob, begun: PartialBlob) -> None:
        """Download the rest of a blob. After an interruption, try again.

        Raises:
            RegistryError: ``_TRIES`` attempts in a row have made no progress.
        """
        tries, furthest = _TRIES, begun.offset
        while begun.offset < blob.size:
            try:
                async with source.blob(blob.digest, begun.offset) as (start, parts):
                    if start != begun.offset:  # the source cannot send a part of a blob
                        await self._run(begun.restart)
                    await self._receive(parts, begun)
                why: object = f"it ended after {begun.offset} of {blob.size} bytes"
            except NETWORK_ERRORS as error:
                why = network_reason(error)
            if begun.offset >= blob.size:
                return
            tries = _TRIES if begun.offset > furthest else tries - 1
            furthest = max(furthest, begun.offset)
            if not tries:
                raise RegistryError(
                    f"{source}: the download of {blob.digest} was interrupted: {why}", is_unreachable=True
                )
            log.info("event=download-interrupted blob=%s bytes=%d why=%s", blob.digest, begun.offset, why)
            await self._clock.sleep(_PAUSE_S)

    async def _receive(self, received: AsyncIterator[bytes], begun: PartialBlob) -> None:
        """Write received data to the file in large pieces, because each write runs in a thread."""
        parts: list[bytes] = []
        size = 0
        try:
            async for part in received:
                parts.append(part)
                size += len(part)
                if size >= _WRITE_BYTES:
                    written, parts, size = parts, [], 0
                    await self._run(begun.write, written)
        except asyncio.CancelledError:
            parts = []  # a disk error would replace the cancellation, and the pull would continue
            raise
        finally:
            if parts:  # also keep the data that arrived before the connection broke
                await self._run(begun.write, parts)

    async def _run(self, work: Callable[P, T], *args: P.args, **kwargs: P.kwargs) -> T:
        """Run ``work`` in a thread. If the caller is cancelled, still wait for the thread, which would otherwise write
        to a closed file."""
        doing = asyncio.get_running_loop().run_in_executor(self._threads, partial(work, *args, **kwargs))
        try:
            return await asyncio.shield(doing)
        except asyncio.CancelledError:
            await asyncio.wait((doing,))
            doing.exception()  # otherwise asyncio logs the exception
            raise


def _of_platform(entries: Sequence[Any]) -> str:
    """Return the digest of the manifest for this machine's platform.

    Raises:
        RegistryError: the image does not support this platform.
    """
    there = []
    for entry in entries:
        platform = get(entry, "platform", dict)
        there.append(f"{get(platform, 'os', str)}/{get(platform, 'architecture', str)}")
        if there[-1] == platform_here():
            return _blob(entry).digest
    known = ", ".join(dict.fromkeys(one for one in there if not one.startswith("unknown"))) or "no machine"
    raise RegistryError(
        f"no match for platform in manifest: it is for {known[:500]}, and this machine is {platform_here()}"
    )


def _blob(entry: Any) -> _Blob:
    """Read a descriptor.

    Raises:
        RegistryError: the descriptor is invalid. This check matters because the digest becomes the name of a file.
    """
    digest, size = get(entry, "digest", str), get(entry, "size", int)
    if not DIGEST.fullmatch(digest) or isinstance(size, bool) or size < 0:
        raise RegistryError(f"its manifest has an invalid digest or size: {digest[:100]!r}, {size}")
    return _Blob(digest, size)


def _object(data: bytes, digest: str) -> dict[str, Any]:
    try:
        value = json.loads(data)
    except (ValueError, RecursionError) as error:
        raise RegistryError(f"the manifest {digest} is no JSON: {error}") from error
    if not isinstance(value, dict) or not value.keys() & {"manifests", "config"}:
        raise RegistryError(f"the manifest {digest} has a form that is not supported, such as Docker's schema 1")
    return value
