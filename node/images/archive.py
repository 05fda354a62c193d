"""Reads image archives and OCI layouts.

``docker save`` writes a tar with ``manifest.json``, which lists the configuration, the names and the layers of each
image. An OCI layout is a folder, or a tar of a folder, with ``index.json``. This index refers to one manifest for each
platform, directly or through further indexes. Newer archives have both files. The reader then uses ``manifest.json``,
because its names are complete, and takes only digests from ``index.json``. Both kinds of tar may be compressed.

Archives are not trusted: their content is compared with digests, all sizes have limits, and names in an archive cannot
refer to files outside of it. If one image is broken, the other images of the archive are still available.
"""

from __future__ import annotations

import gzip
import hashlib
import io
import os
import posixpath
import re
import shutil
import stat
import struct
import tarfile
import tempfile
import zlib
from collections.abc import Callable, Iterator, Mapping
from compression.zstd import ZstdError, ZstdFile
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any, BinaryIO, Final, Protocol, cast

from controlplane.base.errors import QuarterdeckError
from controlplane.base.formats.json_limits import parse_json
from node.images.names import InvalidNameError, full_name, name_of_file, without_tag
from node.images.platforms import best_first, can_run, platform_here, platform_of

__all__ = [
    "BROKEN",
    "DIGEST",
    "SETTINGS",
    "Archive",
    "ArchiveError",
    "ArchivedImage",
    "DiskRoom",
    "decompressed",
    "get",
    "open_archive",
]

#: The maximum size of a manifest, an index or a configuration.
_JSON_BYTES_MAX: Final = 4 << 20
#: The maximum size of all manifests that are read from one archive. Indexes can name the same manifest many times, and
#: each read takes time.
_ALL_JSON_BYTES_MAX: Final = 32 << 20
_JSON_BYTES_COUNTED_MIN: Final = 4 << 10
_ALL_HEADER_BYTES_MAX: Final = 64 << 20
_FILES_MAX: Final = 20_000
#: The maximum size of an unpacked image, and of a decompressed archive.
_BYTES_MAX: Final = 64 << 30
#: The space that must stay free on the disk, and the number of written bytes between two checks of it.
_FREE_BYTES_MIN: Final = 256 << 20
_LOOK_BYTES: Final = 64 << 20
_IMAGES_MAX: Final = 1_000
#: The settings of an image that affect its containers.
SETTINGS: Final = ("Cmd", "Entrypoint", "Env", "StopSignal", "User", "Volumes", "WorkingDir")
_LAYERS_MAX: Final = 500
_INDEXES_MAX: Final = 4
_LINKS_MAX: Final = 4
_GZIP: Final = b"\x1f\x8b"
#: The magic numbers of zstd. Files of pzstd begin with the second one.
_ZSTD: Final = (b"\x28\xb5\x2f\xfd", b"\x50\x2a\x4d\x18")
#: Magic numbers of unsupported compressions, which containerd does not read either, and programs that decompress them.
_OTHERS: Final = {b"\xfd7zXZ\x00": "unxz", b"BZh91AY&SY": "bunzip2"}
_START_BYTES: Final = 10
DIGEST: Final = re.compile(r"sha256:[0-9a-f]{64}")
_HEX: Final = re.compile(r"[0-9a-f]{64}")
#: Annotations with the name of an image in an OCI layout. The second one contains the full name.
_REF: Final = "org.opencontainers.image.ref.name"
_WHOLE_REF: Final = "io.containerd.image.name"

#: Exceptions that readers of damaged data raise.
BROKEN: Final = (
    struct.error,
    LookupError,
    tarfile.TarError,
    ZstdError,
    zlib.error,
    gzip.BadGzipFile,
    EOFError,
    ValueError,
    OverflowError,
    RecursionError,
)


class ArchiveError(QuarterdeckError):
    """A file is no archive of images, or a part of the archive is missing or damaged."""


@dataclass(frozen=True, slots=True)
class ArchivedImage:
    """An image in an archive, as the archive describes it.

    Attributes:
        names: full names; see ``names.full_name``.
        digest: the digest of the configuration, which identifies the image.
        platform: the operating system and architecture, such as ``linux/amd64``.
        settings: the settings for containers, which are the part ``config`` of the configuration.
        layers: the path in the archive and the digest of the uncompressed content of each layer, lowest layer first.
        fault: the reason why the image cannot be used. Empty if the image seems to be complete.
        place: the path of the configuration in the archive.
    """

    names: frozenset[str]
    digest: str = ""
    platform: str = ""
    settings: Mapping[str, Any] = field(default_factory=dict)
    layers: tuple[tuple[str, str], ...] = ()
    fault: str = ""
    place: str = ""

    @property
    def refusal(self) -> str:
        """The reason why this machine cannot use the image. Empty if it can."""
        here = platform_here()
        if self.fault or can_run(self.platform):
            return self.fault
        return f"it is for {self.platform}, and this machine is {here}: build or save it with `--platform {here}`"


class DiskRoom:
    """Limits the disk space that the content of one archive uses.

    Args:
        folder: a folder on the disk.
        is_stopping: returns whether the work must end. Each call of :meth:`take` checks it.

    Attributes:
        used: the number of bytes that were taken.
    """

    def __init__(self, folder: Path, is_stopping: Callable[[], bool] = lambda: False) -> None:
        self.folder = folder
        self._is_stopping = is_stopping
        self.used = self._looked = 0

    def take(self, size: int) -> None:
        """Reserve space. Call this before ``size`` bytes are written.

        Raises:
            ArchiveError: there is not enough space, or the agent is stopping.
        """
        self.used += size
        if self._is_stopping():
            raise ArchiveError("the agent is stopping")
        if self.used > _BYTES_MAX:
            raise ArchiveError(f"it is larger than {_BYTES_MAX >> 30} GiB")
        if self.used >= self._looked:
            self._looked = self.used + _LOOK_BYTES
            if shutil.disk_usage(self.folder).free < _FREE_BYTES_MIN + size:
                raise ArchiveError(f"the disk of {self.folder} has less than {_FREE_BYTES_MIN >> 20} MiB left")


class _Files(Protocol):
    def open(self, name: str) -> BinaryIO:
        """Open a file of the archive. Raises ArchiveError: there is no such file."""
        ...

    def has(self, name: str) -> bool: ...


class _Folder:
    def __init__(self, path: Path) -> None:
        self._path = path.resolve()

    def has(self, name: str) -> bool:
        return self._place(name).is_file()

    def open(self, name: str) -> BinaryIO:
        if not self.has(name):
            raise ArchiveError(f"{name} is missing: it is damaged, or still being written")
        return open(self._place(name), "rb")

    def _place(self, name: str) -> Path:
        place = Path(os.path.realpath(self._path / name.lstrip("/")))
        if not place.is_relative_to(self._path):
            raise ArchiveError(f"{name!r} points outside the archive")
        return place


class _Tar:
    """The files of a tar. The headers are read once, and the files are not extracted."""

    def __init__(self, file: BinaryIO) -> None:
        self._file = file
        self._size = os.fstat(file.fileno()).st_size
        self._places: dict[str, tuple[int, int]] = {}
        self._links: dict[str, str] = {}
        with tarfile.TarFile(fileobj=_Headers(file)) as archive:  # type: ignore[arg-type]
            for _ in range(_FILES_MAX):
                if (entry := archive.next()) is None:
                    return
                archive.members.clear()  # type: ignore[attr-defined]
                name = posixpath.normpath(entry.name)
                if entry.issym():  # older versions of Docker save a layer once, and link to it
                    self._links[name] = posixpath.normpath(posixpath.join(posixpath.dirname(name), entry.linkname))
                elif entry.islnk():
                    self._links[name] = posixpath.normpath(entry.linkname)
                elif entry.isreg():
                    self._places[name] = entry.offset_data, entry.size
        raise ArchiveError(f"it has more than {_FILES_MAX} files, too many for an image archive")

    def has(self, name: str) -> bool:
        return self._target(name) in self._places

    def open(self, name: str) -> BinaryIO:
        try:
            offset, size = self._places[self._target(name)]
        except KeyError:
            raise ArchiveError(f"{name} is missing: it is damaged, or still being written") from None
        if offset + size > self._size:
            raise ArchiveError(f"it ends within {name}: it is damaged, or still being written")
        return io.BufferedReader(_Section(self._file.fileno(), offset, size), 1 << 20)

    def _target(self, name: str) -> str:
        name = posixpath.normpath(name)
        for _ in range(_LINKS_MAX):
            name = self._links.get(name, name)
        return name


class _Headers:
    """Limits the size of the headers that ``tarfile`` reads, because long headers could fill the memory."""

    def __init__(self, file: BinaryIO) -> None:
        self._file = file
        self._left = _ALL_HEADER_BYTES_MAX
        self.tell, self.seek, self.close = file.tell, file.seek, lambda: None

    def read(self, size: int) -> bytes:
        if not 0 <= size <= self._left:
            raise ArchiveError(f"it has headers of more than {_ALL_HEADER_BYTES_MAX >> 20} MiB")
        self._left -= size
        return self._file.read(size)


class _Section(io.RawIOBase):
    """A part of a file. Several parts of the same file can be read at the same time."""

    def __init__(self, descriptor: int, offset: int, size: int) -> None:
        self._descriptor = descriptor
        self._start = self._at = offset
        self._end = offset + size

    def readable(self) -> bool:
        return True

    def seekable(self) -> bool:
        return True

    def seek(self, offset: int, whence: int = io.SEEK_SET) -> int:
        self._at = (self._start, self._at, self._end)[whence] + offset
        return self._at - self._start

    def readinto(self, buffer: Any) -> int:
        data = os.pread(self._descriptor, min(len(buffer), self._end - self._at), self._at)
        buffer[: len(data)] = data
        self._at += len(data)
        return len(data)


class Archive:
    """An open archive; see :func:`open_archive`. Images without a name get the name of the file at ``path``."""

    def __init__(self, path: Path, files: _Files) -> None:
        self._path = path
        self._files = files
        self._json_bytes_left = _ALL_JSON_BYTES_MAX

    def open(self, place: str) -> BinaryIO:
        """Open a layer or configuration. Its content may be compressed. Raises ArchiveError."""
        return self._files.open(place)

    def images(self) -> list[ArchivedImage]:
        """Return all images in the archive. Raises ArchiveError."""
        if self._files.has("manifest.json"):
            manifest = self._json("manifest.json")
            if get(manifest, "layers", list):
                raise ArchiveError(
                    "it is a copy of a registry's files (`dir:` of skopeo, `docker-dir` of podman), which has no image "
                    "name: save the image as `oci:` or `oci-dir`"
                )
            found = [self._guarded(entry, self._docker_image) for entry in _entries(manifest)]
            digests = self._digests()
            return _told_apart([replace(one, names=one.names | digests.get(one.digest, set())) for one in found])
        if self._files.has("index.json"):
            return _told_apart(self._indexed())
        raise ArchiveError(
            "it has no manifest.json or index.json at its top: it is still being written, or is not a saved image "
            "(`docker export` writes a container's files, `docker save` an image)"
        )

    def image(self, entry: Mapping[str, Any]) -> ArchivedImage:
        """Return the image that an entry in the index of an OCI layout refers to. A broken image has a ``fault``."""
        return self._guarded(entry, self._oci_image)

    def _indexed(self) -> list[ArchivedImage]:
        entries = _entries(get(self._json("index.json"), "manifests", list))
        return [self._guarded(entry, self._oci_image) for entry in entries if not _is_attestation(entry)]

    def _digests(self) -> dict[str, set[str]]:
        """Return the names with digests from the ``index.json`` beside ``manifest.json``, by the digest of the image's
        configuration."""
        found: dict[str, set[str]] = {}
        try:
            whole = [image for image in self._indexed() if not image.fault] if self._files.has("index.json") else []
            for image in whole:
                found.setdefault(image.digest, set()).update(name for name in image.names if "@" in name)
        except ArchiveError, OSError:  # the images are still available by their tags
            return {}
        return found

    def _guarded(self, entry: Any, read: Any) -> ArchivedImage:
        names = frozenset(self._names(entry))
        try:
            found: ArchivedImage = read(entry, names)
        except (ArchiveError, OSError, *BROKEN) as error:
            return ArchivedImage(names, fault=str(error))
        return found

    def _names(self, entry: Any) -> Iterator[str]:
        notes = get(entry, "annotations", dict)
        tag = get(notes, _REF, str)
        wanted = [one for one in get(entry, "RepoTags", list) if isinstance(one, str)]
        if whole := get(notes, _WHOLE_REF, str) or (tag if "/" in tag or ":" in tag else ""):
            wanted.append(whole)
        for name in wanted or [name_of_file(self._path, tag)]:
            try:
                full = full_name(name)
            except InvalidNameError:
                continue  # no pod can have this name
            yield full
            if DIGEST.fullmatch(digest := get(entry, "digest", str)):
                yield f"{without_tag(full)}@{digest}"

    def _docker_image(self, entry: Any, names: frozenset[str]) -> ArchivedImage:
        place = get(entry, "Config", str)
        data = self._read(place)
        expected = _HEX.search(posixpath.basename(place))
        if expected is not None:
            _compare(data, f"sha256:{expected[0]}", place)
        layers = [one for one in get(entry, "Layers", list) if isinstance(one, str)]
        return replace(_image(data, layers, names), place=place)

    def _oci_image(self, entry: Any, names: frozenset[str]) -> ArchivedImage:
        found: list[ArchivedImage] = []
        why = "it names no manifest"
        for manifest, digests in self._manifests(entry, (), 0):
            config = get(manifest, "config", dict)
            layers = [_blob(get(one, "digest", str)) for one in get(manifest, "layers", list)]
            try:
                place = get(config, "digest", str)
                image = replace(_image(self._blob(place), layers, names), place=_blob(place))
            except ArchiveError as error:  # an archive may contain only one of the platforms in its index
                why = str(error)
                continue
            repositories = {without_tag(name) for name in names}
            more = {f"{repository}@{digest}" for repository in repositories for digest in digests}
            found.append(replace(image, names=names | more))
            if image.platform == platform_here():
                return found[-1]
        if not found:
            raise ArchiveError(why)
        return next((one for one in found if can_run(one.platform)), found[0])

    def _manifests(self, entry: Any, above: tuple[str, ...], depth: int) -> Iterator[tuple[Any, tuple[str, ...]]]:
        """Yield the manifests that an entry of an index refers to. Each comes with its digest, after the digests of the
        indexes that contain it."""
        if depth > _INDEXES_MAX:
            raise ArchiveError(f"its indexes are nested more than {_INDEXES_MAX} deep")
        if _is_attestation(entry):
            return
        digests = (*above, get(entry, "digest", str))
        if not self._files.has(_blob(digests[-1])) and depth:
            return  # the manifest of another platform, which was not saved
        value = _parsed(self._blob(digests[-1]), digests[-1])
        if not isinstance(value, dict) or "manifests" not in value:
            yield value, digests
            return
        for inner in best_first(_entries(get(value, "manifests", list))):
            yield from self._manifests(inner, digests, depth + 1)

    def _blob(self, digest: str) -> bytes:
        data = self._read(_blob(digest))
        _compare(data, digest, digest)
        return data

    def _json(self, name: str) -> Any:
        return _parsed(self._read(name), name)

    def _read(self, name: str) -> bytes:
        if self._json_bytes_left <= 0:
            raise ArchiveError(f"its manifests and configurations have more than {_ALL_JSON_BYTES_MAX >> 20} MiB")
        with self._files.open(name) as file:
            data = file.read(_JSON_BYTES_MAX + 1)
        if len(data) > _JSON_BYTES_MAX:
            raise ArchiveError(f"{name} has more than {_JSON_BYTES_MAX >> 20} MiB")
        self._json_bytes_left -= max(len(data), _JSON_BYTES_COUNTED_MIN)
        return data


@contextmanager
def open_archive(path: Path, room: DiskRoom) -> Iterator[Archive]:
    """Open an archive or a layout. A compressed archive is first decompressed into a temporary file, which is deleted
    at the end of the ``with`` block.

    Raises:
        ArchiveError: the file is no archive.
        OSError: the file cannot be read.
    """
    if path.is_dir():
        yield Archive(path, _Folder(path))
        return
    with ExitStack() as opened:
        file = cast("BinaryIO", opened.enter_context(open(path, "rb")))
        if not stat.S_ISREG(os.fstat(file.fileno()).st_mode):
            raise ArchiveError("it is not a regular file")
        try:
            plain = decompressed(file)
            if plain is not file:
                copy = cast("BinaryIO", opened.enter_context(tempfile.TemporaryFile(dir=room.folder)))
                while data := plain.read(1 << 20):
                    if copy.tell() == 0:  # do not copy a large file that is no tar
                        tarfile.TarInfo.frombuf(data[: tarfile.BLOCKSIZE], tarfile.ENCODING, "surrogateescape")
                    room.take(len(data))
                    copy.write(data)
                copy.flush()
                copy.seek(0)
                file = copy
            files = _Tar(file)
        except BROKEN as error:
            raise ArchiveError(f"it is not an image archive, or is damaged or still being written: {error}") from error
        yield Archive(path, files)


def decompressed(file: BinaryIO) -> BinaryIO:
    """Return a reader of the decompressed content if the file is compressed with gzip or zstd. Otherwise return the
    file itself. The position in the file must be its start.

    Raises:
        ArchiveError: the file has another compression.
    """
    if isinstance(file, io.BufferedReader):
        start = file.peek(_START_BYTES)[:_START_BYTES]
    else:
        start = file.read(_START_BYTES)
        file.seek(0)
    if start.startswith(_GZIP):
        return cast("BinaryIO", gzip.GzipFile(fileobj=file))
    if start.startswith(_ZSTD):
        return cast("BinaryIO", ZstdFile(file))
    if (program := next((one for mark, one in _OTHERS.items() if start.startswith(mark)), None)) is not None:
        raise ArchiveError(f"only gzip and zstd are decompressed here: use `{program}` first")
    return file


def get[T](value: Any, key: str, kind: type[T]) -> T:
    """Return a value of a JSON object. If it is missing or has another type, return the empty value of ``kind``."""
    found = value.get(key) if isinstance(value, dict) else None
    return found if isinstance(found, kind) else kind()


def _image(data: bytes, layers: list[str], names: frozenset[str]) -> ArchivedImage:
    value = _parsed(data, "its configuration")
    digests = [one for one in get(get(value, "rootfs", dict), "diff_ids", list) if isinstance(one, str)]
    if len(digests) != len(layers) or not all(map(DIGEST.fullmatch, digests)):
        raise ArchiveError(f"its configuration has the digests of {len(digests)} layers, and there are {len(layers)}")
    if len(layers) > _LAYERS_MAX:
        raise ArchiveError(f"it has more than {_LAYERS_MAX} layers")
    platform = platform_of(value)
    digest = f"sha256:{hashlib.sha256(data).hexdigest()}"
    return ArchivedImage(names, digest, platform, _settings(value), tuple(zip(layers, digests, strict=True)))


def _settings(configuration: Any) -> dict[str, Any]:
    """Return the settings for containers with their usual keys. As in Go, keys ignore case, and the last one wins."""
    usual = {name.casefold(): name for name in SETTINGS}
    settings: dict[str, Any] = {}
    for key, part in configuration.items() if isinstance(configuration, dict) else ():
        if key.casefold() == "config" and part is not None:
            if not isinstance(part, dict):
                raise ArchiveError(f"{key} in its configuration must be an object")
            for name, value in part.items():
                if value is not None:
                    settings[usual.get(name.casefold()) or name] = value
    return settings


def _told_apart(images: list[ArchivedImage]) -> list[ArchivedImage]:
    """Remove names that several images share, and add an entry that reports the reason.

    Images without a name get the name of the file, so several of them would have the same name.
    """
    owners: dict[tuple[str, str], set[str]] = {}
    for image in images:
        for name in image.names if not image.fault else ():
            owners.setdefault((name, image.platform), set()).add(image.digest)
    shared = frozenset(name for (name, _), digests in owners.items() if len(digests) > 1)
    if not shared:
        return images
    why = "several of its images would have this name: save each with a name of its own, or in a file of its own"
    return [*(replace(one, names=one.names - shared) for one in images), ArchivedImage(shared, fault=why)]


def _is_attestation(entry: Any) -> bool:
    """Return whether an entry is an attestation. It describes how an image was built, and is no image."""
    return get(get(entry, "platform", dict), "os", str) == "unknown"


def _entries(value: Any) -> list[Any]:
    if not isinstance(value, list):
        raise ArchiveError("its manifest.json or index.json lists no images")
    if len(value) > _IMAGES_MAX:
        raise ArchiveError(f"it has more than {_IMAGES_MAX} images")
    return value


def _blob(digest: str) -> str:
    if not DIGEST.fullmatch(digest):
        raise ArchiveError(f"{digest[:100]!r} is not a valid digest")
    return f"blobs/{digest.replace(':', '/')}"


def _compare(data: bytes, digest: str, what: str) -> None:
    if f"sha256:{hashlib.sha256(data).hexdigest()}" != digest:
        raise ArchiveError(f"{what} does not match its digest: it is damaged")


def _parsed(data: bytes, what: str) -> Any:
    try:
        return parse_json(data)
    except ValueError as error:
        raise ArchiveError(f"{what} is not valid JSON: {error}") from error
