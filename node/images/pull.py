"""Pulls an image: finds the manifest for this machine's platform, and downloads the missing blobs.

Layers are downloaded in parallel. An interrupted download continues where it stopped, either in the same pull or in the
next one. Files are written and hashed in threads.
"""

from __future__ import annotations

import asyncio
import base64
import hashlib
import logging
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Collection, Mapping, Sequence
from concurrent.futures import Executor
from contextlib import aclosing, suppress
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Any, Final, ParamSpec, TypeVar
from weakref import WeakValueDictionary

from controlplane.base.clock import Clock
from controlplane.base.errors import ConfigError, QuarterdeckError
from controlplane.base.event_loop.cancellation import TaskGroup, keep_cancellation, shielded
from controlplane.base.formats.json_limits import parse_json
from controlplane.base.formats.text import printable
from controlplane.pb.cri.v1 import runtime_pb2 as cri
from node.images import docker_config, registries
from node.images.archive import DIGEST, ArchiveError, DiskRoom, get
from node.images.attempts import NotPulledError
from node.images.credentials import auth_of, credentials_for_repository
from node.images.names import without_tag
from node.images.peers import Peers
from node.images.permissions import OF_NODE, PUBLIC, ImagePermissions, fingerprints
from node.images.platforms import best_first, can_run, is_wanted, platform_here, platform_of
from node.images.pulled import PartialBlob, PulledImages
from node.images.registries import Endpoint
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
#: The maximum number of indexes above a manifest, and of manifests that are read in search of this machine's image.
_INDEXES_MAX: Final = 4
_MANIFESTS_MAX: Final = 32
#: The media types of the configurations of images. Registries also store other artifacts, such as Helm charts.
_CONFIG_TYPES: Final = (
    "application/vnd.oci.image.config.v1+json",
    "application/vnd.docker.container.image.v1+json",
    "application/octet-stream",
    "",
)
#: The HTTP statuses after which a login may help. Without one, registries hide private images and allow fewer pulls.
_LOGIN_MAY_HELP: Final = (401, 403, 404, 429)
_NO_TRUSTED_NODE: Final = (
    "no node that may resolve a tag has provided the image, and machines without a replica may not: name the image by "
    "digest, or configure a mirror in registries.yaml"
)

P = ParamSpec("P")
T = TypeVar("T")


@dataclass(frozen=True, slots=True)
class _Blob:
    digest: str
    size: int
    #: The content in base64, if the manifest has it.
    data: str = field(default="", compare=False)


@dataclass(slots=True)
class _Manifest:
    """The manifest of an image in a registry.

    Attributes:
        descriptor: describes the manifest or index that the name of the image refers to.
        blobs: the configuration, and then the layers.
        read: the manifest and the indexes above it, by digest. They are downloaded already.
        is_unlabelled: whether it is in an index that does not say its platform.
    """

    descriptor: Mapping[str, Any]
    blobs: Sequence[_Blob]
    read: Mapping[str, bytes]
    is_unlabelled: bool


class Puller:
    """Pulls images into ``images``, and notes in ``permissions`` which credentials have worked.

    Args:
        settings: the file with the settings of registries; None: the default file of the machine. See ``registries``.
        threads: the threads that write files.
        is_stopping: returns whether all pulls must end. Pulls call this function regularly.
        peers: the other nodes, which provide images while a registry cannot be reached.
    """

    def __init__(
        self,
        images: PulledImages,
        permissions: ImagePermissions,
        settings: Path | None,
        *,
        clock: Clock,
        threads: Executor,
        is_stopping: Callable[[], bool] = lambda: False,
        peers: Peers | None = None,
    ) -> None:
        self._images = images
        self._permissions = permissions
        self._settings = settings
        self._clock = clock
        self._threads = threads
        self._is_stopping = is_stopping
        self._peers = peers
        #: One lock for each digest and source: images that are pulled at the same time may share layers. The source is
        #: part of the key so that a slow or malicious registry does not delay pulls from others.
        self._locks: WeakValueDictionary[tuple[str, str], asyncio.Lock] = WeakValueDictionary()

    async def pull(
        self, name: str, secrets: Sequence[bytes] = (), *, with_peers: bool = False, version: str = ""
    ) -> int:
        """Pull an image, unless its current version is stored already. Return its compressed size in bytes.

        Args:
            name: the full name of the image.
            secrets: Docker configurations with credentials. The credentials of the agent's user and of the settings are
                tried after these.
            with_peers: ask other nodes if no registry can be reached.
            version: the digest to ask for instead of the name's tag.

        Raises:
            NotPulledError: no registry provides the image, or the image cannot be written to the disk.
        """
        host, _, rest = name.partition("/")
        path, separator, reference = rest.partition("@") if "@" in rest else rest.rpartition(":")
        assert separator, "a full name has a tag or a digest"
        reference = version or reference
        try:
            endpoints = await self._endpoints(host)
            #: The reason of the failure at each place. On loopback, plain HTTP follows TLS, and its reason replaces the
            #: error of the handshake.
            failures: dict[tuple[str, str], str] = {}
            answered: set[tuple[str, str]] = set()
            is_reachable = not endpoints
            async with new_session() as http:
                for endpoint in endpoints:
                    place = endpoint.url.authority, endpoint.api
                    if place in answered and endpoint.url.scheme == "http" and not endpoint.mirrored:
                        continue  # the registry has answered already, so do not try plain HTTP
                    is_last = endpoint.url.authority == endpoints[-1].url.authority
                    registry = partial(Registry, http, endpoint, clock=self._clock, is_patient=is_last)
                    try:
                        return await self._pull_from(registry, endpoint, name, path, reference, secrets)
                    except (RegistryError, ArchiveError) as error:
                        failures[place] = str(error)
                        is_unreachable = isinstance(error, RegistryError) and error.is_unreachable
                        is_reachable = is_reachable or not is_unreachable
                        if not isinstance(error, RegistryError) or error.status or error.is_untrusted:
                            answered.add(place)
            whys = list(failures.values()) or [f"no registry is asked for {name}"]
            if self._peers is not None and with_peers and not is_reachable:
                marks = await self._marks_for_peers(name, secrets)
                async with aclosing(self._peers.having(name, list(marks))) as having:
                    async for peer in having:
                        try:
                            size = await self._copy(peer, name, reference, "")
                            await self._permissions.mark(self._images.image_of(name), marks[peer.mark])
                        except (RegistryError, ArchiveError) as error:
                            whys.append(str(error))
                        else:
                            log.info("event=pulled-from-peer image=%s from=%s why=%s", name, peer, "; ".join(whys))
                            return size
                if "@" not in name:
                    whys.append(_NO_TRUSTED_NODE)
        except QuarterdeckError as error:
            raise NotPulledError(str(error)) from error
        except OSError as error:
            raise NotPulledError(f"{self._images.folder}: {error.strerror or error}") from error
        raise NotPulledError("; ".join(dict.fromkeys(whys)), is_unreachable=not is_reachable)

    async def can_pull(self, name: str) -> bool:
        """Return whether the settings allow a pull of this image from any registry.

        Raises:
            NotPulledError: the settings cannot be read.
        """
        try:
            return bool(await self._endpoints(name.partition("/")[0]))
        except QuarterdeckError as error:
            raise NotPulledError(str(error)) from error

    async def credentials(self, name: str, secrets: Sequence[bytes]) -> list[cri.AuthConfig]:
        """Return the credentials in ``secrets`` for the registry of an image and for its mirrors."""
        host, _, path = without_tag(name).partition("/")
        found = credentials_for_repository(f"{host}/{path}", secrets)
        with suppress(QuarterdeckError):  # a pull reports that the settings cannot be read
            for endpoint in await self._endpoints(host) if secrets else ():
                found += [one for one in _credentials_at(endpoint, path, secrets) if one not in found]
        return found

    async def _marks_for_peers(self, name: str, secrets: Sequence[bytes]) -> dict[str, list[str]]:
        """Return the marks that this node can prove, each with the marks that its copy then gets."""
        repository = without_tag(name)
        config, _ = await self._docker_config()
        of_node = await self.credentials(name, [docker_config.stored_credentials(config)])
        configured = (auth_of(one.auth) for one in await self._endpoints(name.partition("/")[0]))
        of_node += [one for one in configured if one is not None and one.ByteSize() and one not in of_node]
        marks = {PUBLIC: [PUBLIC]}
        marks |= {one: [one] for one in await fingerprints(repository, await self.credentials(name, secrets))}
        marks |= {one: [one, OF_NODE] for one in await fingerprints(repository, of_node)}
        return marks

    async def _docker_config(self) -> tuple[Mapping[str, Any], str]:
        """Return the Docker configuration of the agent's user, and the reason if it cannot be read."""
        try:
            return await self._run(docker_config.read), ""
        except ConfigError as error:  # public images do not need the file
            log.warning("event=docker_config_ignored reason=%r", str(error))
            return {}, f"the credentials of Docker were not used: {error}"

    async def _endpoints(self, host: str) -> Sequence[Endpoint]:
        # podman names the images that it builds `localhost/app`, so this host is no registry.
        return () if host == "localhost" else (await self._run(registries.load, self._settings)).endpoints(host)

    async def _pull_from(
        self,
        connect: Callable[..., Registry],
        endpoint: Endpoint,
        name: str,
        path: str,
        reference: str,
        secrets: Sequence[bytes],
    ) -> int:
        """Pull from one endpoint, with the first credentials that succeed.

        A credential helper is asked last. It may be missing, slow or locked, and public images do not need it.
        """
        of_pod = _credentials_at(endpoint, path, secrets)
        config, config_error = await self._docker_config()
        of_node = _credentials_at(endpoint, path, [docker_config.stored_credentials(config)])
        of_node.append(auth_of(endpoint.auth) or cri.AuthConfig())

        async def pull_with(auth: cri.AuthConfig | None) -> int:
            size = await self._update(connect(endpoint.repository(path), auth), name, reference)
            image = self._images.image_of(name)
            marks = [PUBLIC] if auth is None else await fingerprints(without_tag(name), [auth])
            if auth is not None and (auth in of_node or auth not in of_pod):
                marks.append(OF_NODE)
            if auth is not None and not self._permissions.knows(image):
                anonymous = connect(endpoint.repository(path), None, is_patient=False)
                marks += [PUBLIC] if await _provides(anonymous, self._images.digest_of(name)) else []
            await self._permissions.mark(image, marks)
            return size

        credentials: list[cri.AuthConfig | None] = [one for one in (*of_pod, *of_node) if one.ByteSize()]
        failures: list[RegistryError] = []
        for auth in credentials or [None]:
            try:
                return await pull_with(auth)
            except RegistryError as error:
                failures.append(error)  # a limit, a missing repository or a broken connection may concern one account
        refused = _combined(failures)
        if refused.status not in _LOGIN_MAY_HELP:
            raise refused
        if config_error:
            raise RegistryError(f"{refused}; {config_error}", refused.status)
        try:
            auth = await self._run(docker_config.ask_helper, config, endpoint.host)
        except docker_config.CredentialHelperError as error:
            raise RegistryError(f"{refused}; {error}", refused.status) from error
        if auth is None:
            raise refused
        return await pull_with(auth)

    async def _update(self, registry: Registry, name: str, reference: str) -> int:
        """Store the current version of an image, and return its size. The registry is asked even for a stored digest,
        because it must accept the credentials."""
        is_pinned = ":" in reference
        digest = reference if is_pinned and not self._images.digest_of(name) else await registry.digest(reference)
        if (size := self._images.size_of(name, digest)) is not None:
            return size
        wanted = digest if DIGEST.fullmatch(digest) and not is_pinned else reference
        return await self._copy(registry, name, wanted, name.partition("/")[0])

    async def _copy(self, source: ImageSource, name: str, reference: str, host: str) -> int:
        """Download the missing blobs of an image, and store the image under its name. Return its size in bytes.

        A manifest can name any blob. So the blobs of private images count as missing, unless they come from ``host``.
        """
        private = [
            other
            for other, image in self._images.names.items()
            if other.partition("/")[0] != host and not self._permissions.is_for_all_pods(image)
        ]
        foreign = await self._run(self._images.blobs_of, private)
        others: list[str] = []
        async with aclosing(self._manifests(source, reference, others)) as manifests:
            async for manifest in manifests:
                config, size = manifest.blobs[0], sum(blob.size for blob in manifest.blobs)
                with self._images.holding({*manifest.read, *(blob.digest for blob in manifest.blobs)}):
                    if manifest.is_unlabelled and not can_run(platform := await self._platform(source, config)):
                        others.append(platform)
                        continue
                    await self._download_all(source, manifest.blobs, foreign)
                    for digest, data in manifest.read.items():
                        await self._run(self._images.add, digest, data)
                    await self._run(self._images.keep, name, manifest.descriptor, config.digest, size)
                return size
        known = ", ".join(dict.fromkeys(one for one in others if one and not one.startswith("unknown")))
        there = printable(known[:500]) or "no machine"
        raise RegistryError(
            f"no match for platform in manifest: it is for {there}, and this machine is {platform_here()}"
        )

    # -- manifests -----------------------------------------------------------------------------------------------

    async def _manifests(self, source: ImageSource, reference: str, others: list[str]) -> AsyncGenerator[_Manifest]:
        """Yield the manifests that may be for this machine, best first. Add the platforms of the rest to ``others``."""
        descriptor: dict[str, Any] = {}
        #: A stack of references, each with the indexes above it, and whether its entry lacks a platform.
        waiting: list[tuple[str, dict[str, bytes], bool]] = [(reference, {}, False)]
        for _ in range(_MANIFESTS_MAX):
            if not waiting:
                return
            reference, above, is_unlabelled = waiting.pop()
            data, digest = await source.manifest(_digest(reference) if above else reference)
            value, read = _object(data, digest), {**above, digest: data}
            descriptor = descriptor or {"mediaType": get(value, "mediaType", str), "digest": digest, "size": len(data)}
            if "manifests" in value:
                if len(read) > _INDEXES_MAX:
                    raise RegistryError(f"its indexes are nested more than {_INDEXES_MAX} deep")
                entries = get(value, "manifests", list)
                others += [platform_of(get(one, "platform", dict)) for one in entries if not is_wanted(one)]
                waiting += [
                    (get(entry, "digest", str), read, not platform_of(get(entry, "platform", dict)))
                    for entry in reversed(best_first([one for one in entries if is_wanted(one)]))
                ]
            elif (kind := get(get(value, "config", dict), "mediaType", str)) in _CONFIG_TYPES:
                yield _Manifest(descriptor, _blobs(value), read, is_unlabelled)
            elif not is_unlabelled:
                raise RegistryError(f"it is not a container image, but an artifact of the type {kind[:100]!r}")
        raise RegistryError(f"none of its first {_MANIFESTS_MAX} manifests is for this machine")

    async def _platform(self, source: ImageSource, config: _Blob) -> str:
        """Download the configuration of an image, and return its platform."""
        await self._download_all(source, [config])
        return platform_of(await self._run(self._images.read_json, config.digest))

    # -- blobs ---------------------------------------------------------------------------------------------------

    async def _download_all(self, source: ImageSource, blobs: Sequence[_Blob], again: Collection[str] = ()) -> None:
        room, slots = DiskRoom(self._images.folder, self._is_stopping), asyncio.Semaphore(_DOWNLOADS_MAX)
        try:
            async with TaskGroup() as group:
                for blob in blobs:
                    group.create_task(self._download(source, blob, room, slots, again))
        except ExceptionGroup as errors:
            raise errors.exceptions[0] from None

    async def _download(
        self, source: ImageSource, blob: _Blob, room: DiskRoom, slots: asyncio.Semaphore, again: Collection[str]
    ) -> None:
        async with slots, self._locks.setdefault((blob.digest, str(source)), asyncio.Lock()):
            if self._images.has(blob.digest) and blob.digest not in again:
                return
            if (data := _embedded(blob)) is not None:
                await self._run(self._images.add, blob.digest, data)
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
            with keep_cancellation():
                if parts:  # also keep the data that arrived before the connection broke
                    await self._run(begun.write, parts)

    async def _run(self, work: Callable[P, T], *args: P.args, **kwargs: P.kwargs) -> T:
        """Run ``work`` in a thread. If the caller is cancelled, still wait for the thread, which would otherwise write
        to a closed file."""
        doing = asyncio.get_running_loop().run_in_executor(self._threads, partial(work, *args, **kwargs))
        try:
            return await shielded(doing)
        except asyncio.CancelledError:
            await asyncio.wait((doing,))
            doing.exception()  # otherwise asyncio logs the exception
            raise


def _credentials_at(endpoint: Endpoint, path: str, secrets: Sequence[bytes]) -> list[cri.AuthConfig]:
    """Return the credentials for a repository at an endpoint. They may name its default port."""
    hosts = dict.fromkeys((endpoint.host, endpoint.url.authority))
    return [one for host in hosts for one in credentials_for_repository(f"{host}/{endpoint.repository(path)}", secrets)]


async def _provides(registry: Registry, digest: str) -> bool:
    """Return whether a registry gives a manifest to this client."""
    try:
        return (await registry.digest(digest) or (await registry.manifest(digest))[1]) == digest
    except RegistryError:
        return False


def _blobs(manifest: Mapping[str, Any]) -> tuple[_Blob, ...]:
    """Return the configuration and the layers of an image. Raises RegistryError."""
    config, layers = _blob(get(manifest, "config", dict)), [_blob(one) for one in get(manifest, "layers", list)]
    if len(layers) > _LAYERS_MAX:
        raise RegistryError(f"it has more than {_LAYERS_MAX} layers")
    if config.size > _CONFIG_BYTES_MAX:
        raise RegistryError(f"its configuration has more than {_CONFIG_BYTES_MAX >> 20} MiB")
    return tuple(dict.fromkeys((config, *layers)))


def _blob(entry: Any) -> _Blob:
    """Read a descriptor. Raises RegistryError."""
    size = get(entry, "size", int)
    if isinstance(size, bool) or size < 0:
        raise RegistryError(f"its manifest has an invalid size: {size}")
    return _Blob(_digest(get(entry, "digest", str)), size, get(entry, "data", str))


def _digest(text: str) -> str:
    """Check a digest from a manifest, which becomes the name of a file and a part of a URL. Raises RegistryError."""
    if not DIGEST.fullmatch(text):
        raise RegistryError(f"its manifest has an invalid digest, or one that is not SHA-256: {text[:100]!r}")
    return text


def _embedded(blob: _Blob) -> bytes | None:
    """Return the content that a manifest has for a small blob. None if it has none, or if that is wrong."""
    try:
        data = base64.b64decode(blob.data)
    except ValueError:
        return None
    return data if f"sha256:{hashlib.sha256(data).hexdigest()}" == blob.digest else None


def _object(data: bytes, digest: str) -> dict[str, Any]:
    try:
        value = parse_json(data)
    except ValueError as error:
        raise RegistryError(f"the manifest {digest} is not valid JSON: {error}") from error
    if not isinstance(value, dict) or not value.keys() & {"manifests", "config"}:
        raise RegistryError(f"the manifest {digest} has a form that is not supported, such as Docker's schema 1")
    return value


def _combined(failures: Sequence[RegistryError]) -> RegistryError:
    """Return one error with the reasons of all credentials. An answer of the registry decides its status."""
    chosen = max(failures, key=lambda one: (one.status in _LOGIN_MAY_HELP, not one.is_unreachable))
    reasons = "; ".join(dict.fromkeys(map(str, failures)))
    combined = RegistryError(reasons, chosen.status, is_unreachable=chosen.is_unreachable)
    combined.is_untrusted = chosen.is_untrusted
    return combined
