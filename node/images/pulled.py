"""Stores the images that were pulled from registries, in an OCI layout that belongs to the agent.

::

    index.json              names of images, each with the digest of its manifest or index
    blobs/sha256/HEX        manifests, configurations and layers, with the same bytes as in the registry
    permissions.json        who may use each image; see ``permissions``
    partial/HEX-SOURCE      incomplete blobs, from which interrupted downloads continue

A blob gets its final name after its digest is verified. Layers are kept after they are unpacked, for two reasons:
images share layers, and after a restart of the machine images are unpacked again without a registry.
"""

from __future__ import annotations

import hashlib
import os
import threading
from collections import Counter
from collections.abc import Collection, Iterable, Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import Any, BinaryIO, Final

from controlplane.base.host.system import sync_directory, sync_to_disk
from node.images.archive import DIGEST, ArchivedImage, ArchiveError, DiskRoom, get, open_archive
from node.images.names import without_tag
from node.images.registry import MANIFEST_BYTES_MAX
from node.layout import read_json, write_atomic, write_json

__all__ = ["PartialBlob", "PulledImages"]

_NAME: Final = "io.containerd.image.name"
_CONFIG: Final = "dev.quarterdeck.image"
_SIZE: Final = "dev.quarterdeck.size"
_CHUNK_BYTES: Final = 1 << 20
_HEX_DIGITS: Final = 64
_SOURCE_DIGITS: Final = 8


class PulledImages:
    """The images in ``folder``. Methods that read or write blobs can take long, so call them in a thread."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self._blobs = folder / "blobs" / "sha256"
        self._partial = folder / "partial"
        #: The entries of the index by image name.
        self._entries: dict[str, dict[str, Any]] = {}
        #: Whether there may be blobs that no image refers to.
        self.has_garbage = True
        #: Protects the entries and the fields below. The lock is not held while files are read or removed.
        self._lock = threading.Lock()
        #: Digests that are in use, and digests that were released since :meth:`collect` started.
        self._held: Counter[str] = Counter()
        self._released: set[str] = set()

    def load(self) -> None:
        """Create the folder if it does not exist, and read the index. Raises OSError."""
        for directory in (self.folder, self._blobs, self._partial):
            directory.mkdir(parents=True, exist_ok=True, mode=0o700)
        for path in self._partial.glob(".*"):
            path.unlink()
        write_json(self.folder / "oci-layout", {"imageLayoutVersion": "1.0.0"}, durable=True)
        entries = get(read_json(self.folder / "index.json"), "manifests", list)
        self._entries = {
            get(get(one, "annotations", dict), _NAME, str): one for one in entries if isinstance(one, dict)
        }

    @property
    def names(self) -> Mapping[str, str]:
        """Full names of all images, each with the digest of its configuration."""
        return {name: entry["annotations"].get(_CONFIG, "") for name, entry in self._entries.items()}

    def find(self, name: str) -> str:
        """Return the name under which an image is stored. Empty if the image is not stored.

        If ``name`` has a digest, the image may be stored under a tag.
        """
        if name in self._entries:
            return name
        repository, _, digest = name.partition("@")
        same = (one for one, entry in self._entries.items() if digest and entry.get("digest") == digest)
        return next((one for one in same if without_tag(one) == repository), "")

    def describe(self, name: str) -> ArchivedImage:
        """Read the configuration and the layers of an image. ``name`` is one of :attr:`names`.

        Raises:
            ArchiveError: a part of the image is missing or damaged, or the image has just been removed.
        """
        entry = self._entries.get(name)
        if entry is None:
            raise ArchiveError("the image was removed")
        with open_archive(self.folder, DiskRoom(self.folder)) as archive:
            image = archive.image(entry)
        if image.fault:
            raise ArchiveError(image.fault)
        return image

    def digest_of(self, name: str) -> str:
        """Return the digest of the manifest or index that a name refers to. Empty if no image has the name."""
        return get(self._entries.get(name), "digest", str)

    def size_of(self, name: str, digest: str) -> int | None:
        """Return the compressed size of an image in bytes. None if the name does not refer to this digest."""
        entry = self._entries.get(name)
        if entry is None or entry.get("digest") != digest:
            return None
        size: str = entry["annotations"].get(_SIZE, "")
        return int(size) if size.isdecimal() else None

    def keep(self, name: str, descriptor: Mapping[str, Any], image: str, size: int) -> None:
        """Store the name of an image whose blobs are stored already. Raises OSError.

        Args:
            descriptor: the descriptor of the manifest, or of an index that contains the manifest.
            image: the digest of the image's configuration.
            size: the compressed size in bytes.
        """
        notes = {_NAME: name, "org.opencontainers.image.ref.name": name, _CONFIG: image, _SIZE: str(size)}
        with self._lock:
            self.has_garbage = self.has_garbage or name in self._entries
            self._entries = {**self._entries, name: {**descriptor, "annotations": notes}}
            self._save()

    def forget(self, names: Collection[str]) -> None:
        """Remove names of images. :meth:`collect` removes their blobs. Raises OSError."""
        with self._lock:
            self.has_garbage = True
            self._entries = {name: entry for name, entry in self._entries.items() if name not in names}
            self._save()

    @contextmanager
    def holding(self, digests: Collection[str]) -> Iterator[None]:
        """Keep :meth:`collect` from removing blobs and their partial downloads, even if no image refers to them."""
        with self._lock:
            self._held.update(digests)
        try:
            yield
        finally:
            with self._lock:
                self._held -= Counter(digests)
                self._released.update(digests)

    def open(self, name: str, digest: str) -> BinaryIO:
        """Open a blob of an image. If ``digest`` is empty, open the manifest or index that the name refers to.

        Raises:
            LookupError: the blob is not stored.
        """
        found = self.find(name)
        digest = digest or self.digest_of(found)
        if not self.has(digest) or digest not in self.blobs_of([found]):
            raise LookupError(f"{digest or name} is not stored on this node")
        return open(self._place(digest), "rb")

    def blobs_of(self, names: Iterable[str]) -> set[str]:
        """Return the digests of all blobs of these images."""
        return set(self._reachable([self.digest_of(name) for name in names]))

    def image_of(self, name: str) -> str:
        """Return the digest of an image's configuration. Empty if the image is not stored. See :meth:`find`."""
        return get(get(self._entries.get(self.find(name)), "annotations", dict), _CONFIG, str)

    def has(self, digest: str) -> bool:
        """Return whether a complete blob is stored. ``digest`` may be any text from a manifest, such as a path."""
        return DIGEST.fullmatch(digest) is not None and self._place(digest).exists()

    def read_json(self, digest: str) -> Any:
        """Return the content of a stored configuration. None if it is missing or is not JSON."""
        return read_json(self._place(digest))

    def add(self, digest: str, data: bytes) -> None:
        """Store a small blob whose digest is verified already. Raises OSError."""
        write_atomic(self._place(digest), data, durable=True)

    def partial(self, digest: str, size: int, room: DiskRoom, source: str) -> PartialBlob:
        """Return a blob to download. Only one caller at a time may download a blob from the same source."""
        name = f"{digest.removeprefix('sha256:')}-{hashlib.sha256(source.encode()).hexdigest()[:_SOURCE_DIGITS]}"
        return PartialBlob(self._partial / name, self._place(digest), size, room)

    def remove_damaged(self, name: str) -> bool:
        """Remove an image's blobs whose content does not match their digest, as after a power cut. Return whether any
        blob was damaged or missing. Raises OSError."""
        root = self.digest_of(name)
        found = not self.has(root)
        for digest in filter(DIGEST.fullmatch, {root, *self._reachable([root])}):
            path = self._place(digest)
            if path.exists():
                with open(path, "rb") as file:
                    if hashlib.file_digest(file, "sha256").hexdigest() == path.name:
                        continue
                path.unlink(missing_ok=True)
            found = True
        return found

    def collect(self, *, partial: bool) -> None:
        """Remove blobs that no image refers to and that are not held. Only one call may run at a time. ``partial``:
        also remove interrupted downloads. Raises OSError."""
        with self._lock:
            self.has_garbage = False
            self._released.clear()
            entries = self._entries
        try:
            self._remove_garbage(entries.values(), partial=partial)
        except OSError:
            self.has_garbage = True
            raise

    def _remove_garbage(self, entries: Iterable[Mapping[str, Any]], *, partial: bool) -> None:
        kept: set[str] = set()
        for entry in entries:
            kept.update(self._reachable([get(entry, "digest", str)]))
        garbage = [path for path in self._blobs.iterdir() if f"sha256:{path.name}" not in kept]
        for path in (*garbage, *(self._partial.iterdir() if partial else ())):
            # A manifest that is being written has a name such as `.HEX.tmp`.
            digest, aside = f"sha256:{path.name.lstrip('.')[:_HEX_DIGITS]}", self._partial / f".{path.name}"
            with self._lock:
                if self._held[digest] or digest in self._released:
                    self.has_garbage = True
                    continue
                path.rename(aside)  # the removal of a large file can take long, so it follows without the lock
            aside.unlink()

    def _reachable(self, waiting: list[str]) -> Iterable[str]:
        """Return the digests of all blobs that these manifests or indexes refer to. An index also names manifests of
        other platforms, which are not stored."""
        seen: set[str] = set()
        while waiting:
            digest = waiting.pop()
            if digest in seen or not self.has(digest):
                continue
            seen.add(digest)
            path = self._place(digest)
            if path.stat().st_size > MANIFEST_BYTES_MAX:
                continue  # an invalid index may name a layer, which can fill the memory
            value = read_json(path)
            layers = [get(value, "config", dict), *get(value, "layers", list)]
            seen.update(get(one, "digest", str) for one in layers)
            waiting += [get(one, "digest", str) for one in get(value, "manifests", list)]
        return seen

    def _save(self) -> None:
        write_json(
            self.folder / "index.json", {"schemaVersion": 2, "manifests": list(self._entries.values())}, durable=True
        )

    def _place(self, digest: str) -> Path:
        return self._blobs / digest.removeprefix("sha256:")


class PartialBlob:
    """A blob that is being downloaded. All methods can take long, so call them in a thread.

    Raises:
        ArchiveError: the disk reports an error, or the received data is wrong.
    """

    def __init__(self, path: Path, target: Path, size: int, room: DiskRoom) -> None:
        self._path = path
        self._target = target
        self._size = size
        self._room = room
        self._hash = hashlib.sha256()
        self._file: BinaryIO | None = None
        #: The number of bytes that are stored.
        self.offset = 0

    def open(self) -> None:
        """Open the file. It may contain data of an interrupted download."""
        with _disk_errors(self._path):
            self._file = os.fdopen(os.open(self._path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600), "r+b")
            while data := self._file.read(_CHUNK_BYTES):
                self._hash.update(data)
                self.offset += len(data)
        if self.offset > self._size:
            self.restart()

    def restart(self) -> None:
        """Discard the data downloaded so far."""
        assert self._file is not None
        with _disk_errors(self._path):
            self._file.seek(0)
            self._file.truncate()
        self._hash = hashlib.sha256()
        self.offset = 0

    def write(self, parts: Iterable[bytes]) -> None:
        """Append received data."""
        assert self._file is not None
        for part in parts:
            if self.offset + len(part) > self._size:
                self.restart()
                raise ArchiveError(f"{self._digest} has more than the {self._size} bytes that its manifest states")
            self._room.take(len(part))
            with _disk_errors(self._path):
                self._file.write(part)
            self._hash.update(part)
            self.offset += len(part)

    def finish(self) -> None:
        """Verify the digest, and rename the file to the final name of the blob."""
        assert self._file is not None
        if (found := self._hash.hexdigest()) != self._target.name:
            self.restart()
            raise ArchiveError(f"the registry sent a blob with the digest sha256:{found} instead of {self._digest}")
        with _disk_errors(self._path):
            self._file.flush()
            sync_to_disk(self._file.fileno())
            os.rename(self._path, self._target)
            sync_directory(self._target.parent)

    def close(self) -> None:
        """Close the file. An incomplete file stays, and the next download continues it."""
        if self._file is not None:
            with _disk_errors(self._path):
                self._file.close()

    @property
    def _digest(self) -> str:
        return f"sha256:{self._target.name}"


@contextmanager
def _disk_errors(path: Path) -> Iterator[None]:
    """Turn OSError into ArchiveError, so that callers can tell disk errors from network errors."""
    try:
        yield
    except OSError as error:
        raise ArchiveError(f"{path}: {error.strerror or error}") from error
