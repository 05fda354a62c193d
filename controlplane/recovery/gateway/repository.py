"""The real repository of restic in a place.

All methods block, and may run in several threads at once. They raise StorageError or ResticError.

A failed request is retried for two minutes. That is safe, because the name of a file is the hash of its content.
"""

from __future__ import annotations

import errno
import logging
import struct
import threading
import time
from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager, suppress
from itertools import groupby
from typing import Any, Final

from controlplane.base.errors import StorageError
from controlplane.base.formats.json_limits import parse_json
from controlplane.base.rand import Rand
from controlplane.client.restic.command import ResticError, check_space
from controlplane.kube.backups import BackupSettings
from controlplane.recovery.gateway import restic_format
from controlplane.recovery.gateway.restic_format import NONCE_BYTES, Blob, RepositoryKey, content_of, file_id, parsing
from controlplane.recovery.object_store import StoredObject
from controlplane.recovery.place import BackupPlace

__all__ = ["BlobIndex", "VolumeRepository"]

log = logging.getLogger("quarterdeck.backup")


_FOLDER: Final = "volumes"
_VERSION_MAX: Final = 2
_READS_AT_ONCE: Final = 8
_POSITION: Final = struct.Struct("<32sIII")
_RETRY_DELAYS_S: Final = (1, 2, 4, 8, 15, 30, 60)
_LASTING_ERRORS: Final = (FileNotFoundError, NotADirectoryError, PermissionError)
_LASTING_ERRNOS: Final = (errno.ENOSPC, errno.EDQUOT, errno.EROFS)


class BlobIndex:
    """The positions of all blobs, which take about 200 bytes of memory each. A blob can be in several packs."""

    def __init__(self) -> None:
        self._positions: dict[bytes, bytes] = {}
        self.files: set[str] = set()
        #: The size that each pack must have.
        self.sizes: dict[str, int] = {}

    def __contains__(self, name: bytes) -> bool:
        return name in self._positions

    def add(self, pack: str, blobs: Sequence[Blob]) -> None:
        for blob in blobs:
            position = _POSITION.pack(bytes.fromhex(pack), blob.offset, blob.length, blob.content_bytes)
            self._positions[blob.name] = self._positions.get(blob.name, b"") + position
        self.sizes[pack] = restic_format.pack_size(blobs)

    def find(self, name: bytes) -> list[tuple[str, Blob]]:
        """Return each copy of a blob with the id of its pack. Raises ResticError if there is none."""
        if name not in self._positions:
            raise ResticError(f"the repository is damaged: its index lacks the blob {name[1:5].hex()}")
        positions = sorted(set(_POSITION.iter_unpack(self._positions[name])))
        return [(pack.hex(), Blob(name, *position)) for pack, *position in positions]

    def by_pack(self, names: Iterable[bytes]) -> dict[str, list[Blob]]:
        """Return the first copy of each blob, by its pack."""
        packs = defaultdict(list)
        for name in sorted(names):
            pack, blob = self.find(name)[0]
            packs[pack].append(blob)
        return packs

    def blobs_of(self, packs: Collection[str]) -> dict[str, list[Blob]]:
        """Return the blobs of those packs that the index lists. This searches the whole index."""
        found: dict[str, list[Blob]] = {pack: [] for pack in packs if pack in self.sizes}
        if found:
            for name in list(self._positions):  # another thread may add blobs
                for pack, blob in self.find(name):
                    if pack in found:
                        found[pack].append(blob)
        return found

    def packs_with_duplicates(self) -> set[str]:
        names = [name for name, positions in list(self._positions.items()) if len(positions) > _POSITION.size]
        return {pack for name in names for pack, _ in self.find(name)}


class VolumeRepository:
    """Opens the repository. All jobs share one instance, because the key and the index take seconds to load.

    Attributes:
        reads: the number of successful reads, which serves as a sign of progress.
        suspects: the packs that could not be read since the last trial.
        repairing: is held by the job that withdraws packs.
    """

    def __init__(self, settings: BackupSettings, rand: Rand) -> None:
        self._settings = settings
        self._place = BackupPlace(settings)
        self._rand = rand
        self._index = BlobIndex()
        self._index_lock = threading.Lock()
        self.reads = 0
        self.suspects: set[str] = set()
        self.repairing = threading.Lock()
        self._key = self._find_key()
        self.config = self._key.read_document(self._read("config"), self._locate("config"))
        if self.config["version"] > _VERSION_MAX:
            raise ResticError(f"{self._locate('config')} has format version {self.config['version']}, which is too new")
        self.can_compress: bool = self.config["version"] >= 2

    def _find_key(self) -> RepositoryKey:
        for name in sorted(self.names("keys"), key=lambda name: name != self._settings.node_key_id):
            with suppress(ResticError):  # the key has another password
                return RepositoryKey.of_key_file(self._read(f"keys/{name}"), self._settings.node_password)
        raise ResticError(f"{self._locate('keys')} lacks this cluster's key; repeat `qd backup enable`")

    def _locate(self, name: str) -> str:
        return self._place.locate(f"{_FOLDER}/{name}")

    def _read(self, name: str) -> bytes:
        data = _retrying(lambda: self._place.read(f"{_FOLDER}/{name}"))
        self.reads += 1
        return data

    def names(self, folder: str) -> list[str]:
        """List the files of a folder, without the temporary files of restic."""
        return [one.name for one in self._listing(folder) if len(one.name) == 64]

    def _listing(self, folder: str) -> list[StoredObject]:
        return _retrying(lambda: self._place.listing(f"{_FOLDER}/{folder}"))

    def last_change_ns(self, *folders: str) -> int:
        return max((one.modified_ns for folder in folders for one in self._listing(folder)), default=0)

    def packs(self) -> dict[str, StoredObject]:
        return _retrying(self._place.volume_packs)

    def read_document(self, folder: str, name: str) -> Any:
        return self._key.read_document(self._read(f"{folder}/{name}"), self._locate(f"{folder}/{name}"))

    def load_index(self) -> BlobIndex:
        """Read the new index files. After a prune, the result is a new object, and running jobs keep the old one."""
        with self._index_lock, ThreadPoolExecutor(_READS_AT_ONCE) as threads:
            names = set(self.names("index"))
            index = self._index if self._index.files <= names else BlobIndex()
            self._index = BlobIndex()  # an error must not leave a part of a file, whose deletion would go unnoticed
            new = sorted(names - index.files)
            for name, data in zip(new, threads.map(self._read, (f"index/{name}" for name in new)), strict=True):
                listed = restic_format.blobs_in(self._key.read_document(data, self._locate(f"index/{name}")))
                for pack, entries in groupby(listed, key=lambda entry: entry[0]):
                    index.add(pack, [blob for _, blob in entries])
                index.files.add(name)
            self._index = index
            return index

    def drop_from_index(self, packs: Collection[str], locked: Callable[[], AbstractContextManager[None]]) -> None:
        """Replace each index file that lists one of these packs. The other packs stay listed at every moment."""
        for name in self.names("index"):
            listed = self.read_document("index", name)["packs"] or []
            kept = [entry for entry in listed if entry["id"] not in packs]
            if len(kept) < len(listed):
                with locked(), self._index_lock:
                    if kept:
                        self.write_document("index", {"packs": kept})
                    self.remove_document("index", name)

    def read_root(self, snapshot: str) -> bytes:
        """Return the name of a snapshot's top directory."""
        with parsing(f"the snapshot {snapshot[:8]}"):
            return restic_format.tree_name(self.read_document("snapshots", snapshot)["tree"])

    def read_directories(self, index: BlobIndex, snapshot: str, handles: Collection[str]) -> list[Any]:
        """Return some entries of a snapshot's top directory. ``snapshot`` may be the start of an id."""
        names = [name for name in self.names("snapshots") if name.startswith(snapshot)]
        if len(names) != 1:
            raise ResticError(f"{self._locate('snapshots')} has {len(names)} snapshots with the id {snapshot[:8]}")
        _, blob, plain = self.read_first_intact(index.find(self.read_root(names[0])))
        with parsing(f"the snapshot {snapshot[:8]}"):
            return [node for node in parse_json(content_of(blob, plain))["nodes"] if node["name"] in handles]

    def _read_pack(self, pack: str, start: int, length: int) -> bytes:
        data = _retrying(lambda: self._place.read_part(f"{_FOLDER}/{_pack_file(pack)}", start, length))
        self.reads += 1
        return data

    def read_blobs(self, pack: str, blobs: Sequence[Blob]) -> list[tuple[Blob, bytes]]:
        """Read blobs of one pack in one request, and decrypt them."""
        start = min(blob.offset for blob in blobs)
        try:
            data = self._read_pack(pack, start, max(blob.end for blob in blobs) - start)
            with parsing(self._locate(_pack_file(pack))):
                return [(blob, self._key.decrypt(data[blob.offset - start : blob.end - start])) for blob in blobs]
        except ResticError, StorageError:
            self.suspects.add(pack)
            raise

    def read_header(self, pack: str, size: int) -> list[Blob]:
        def read_end(length: int) -> bytes:
            return self._read_remains(pack, max(0, size - length), length)

        with parsing(self._locate(_pack_file(pack))):
            return list(restic_format.read_header(read_end, self._key))

    def examine_pack(self, pack: str, blobs: Sequence[Blob]) -> tuple[bool, list[tuple[Blob, bytes]]]:
        """Return whether a pack is intact, and its readable blobs."""
        data = self._read_remains(pack, 0, restic_format.pack_size(blobs) + 1)  # one more shows that it has grown
        readable = []
        for blob in blobs:
            with suppress(ValueError, ResticError):  # the blob is damaged
                plain = self._key.decrypt(data[blob.offset : blob.end])
                with restic_format.memory_for(blob, plain):
                    content_of(blob, plain)
                readable.append((blob, plain))
        return file_id(data) == pack and len(readable) == len(blobs), readable

    def _read_remains(self, pack: str, start: int, length: int) -> bytes:
        """Read a part of a pack. The result is empty if the pack is missing, or if the disk cannot read it."""
        try:
            return self._read_pack(pack, start, length)
        except StorageError as error:
            if isinstance(error.__cause__, FileNotFoundError) or error.errno == errno.EIO:
                self._place.read(f"{_FOLDER}/config")  # raises if the whole repository is away
                return b""
            raise

    def read_trees(self, index: BlobIndex, names: Collection[bytes]) -> Iterator[list[tuple[Blob, bytes]]]:
        """Yield decrypted trees, pack by pack, in an order that depends only on the arguments."""
        batches = list(index.by_pack(names).items())
        with ThreadPoolExecutor(_READS_AT_ONCE) as threads:
            for start in range(0, len(batches), _READS_AT_ONCE):
                yield from threads.map(
                    lambda batch: self._read_any_copy(index, *batch), batches[start : start + _READS_AT_ONCE]
                )

    def _read_any_copy(self, index: BlobIndex, pack: str, blobs: Sequence[Blob]) -> list[tuple[Blob, bytes]]:
        try:
            return self.read_blobs(pack, blobs)
        except ResticError, StorageError:
            return [self.read_first_intact(index.find(blob.name))[1:] for blob in blobs]

    def read_first_intact(self, copies: Sequence[tuple[str, Blob]]) -> tuple[str, Blob, bytes]:
        """Return the pack, the position and the decrypted bytes of the first copy of a blob that can be read."""
        for pack, blob in copies[:-1]:
            with suppress(ResticError, StorageError):  # the last copy raises its error
                return pack, *self.read_blobs(pack, [blob])[0]
        pack, blob = copies[-1]
        return pack, *self.read_blobs(pack, [blob])[0]

    def readable_among(self, index: BlobIndex, names: Collection[bytes]) -> set[bytes]:
        """Return those of the blobs that the repository is proved to have."""
        found: set[bytes] = set()
        for pack, blobs in index.by_pack(name for name in names if name in index).items():
            with suppress(ResticError, StorageError):  # the pack is now a suspect
                found.update(blob.name for blob, _ in self.read_blobs(pack, blobs))
        return found

    def check_space(self) -> None:
        check_space(self._locate(""))

    def write_pack(self, plain: Sequence[tuple[Blob, bytes]]) -> tuple[str, list[Blob]]:
        """Encrypt and store blobs. Return the id of their pack, and their positions in it."""
        self.check_space()
        blobs, pack = restic_format.lay_out((blob, self._encrypt(data)) for blob, data in plain)
        pack += restic_format.pack_ending(blobs, self._key, self._rand.token(NONCE_BYTES))
        pack_id = file_id(pack)
        self._write(_pack_file(pack_id), pack)
        return pack_id, blobs

    def write_document(self, folder: str, value: object) -> str:
        """Store an index, a snapshot or a lock, and return its id."""
        data = self._encrypt(restic_format.document(value, compress=self.can_compress))
        self._write(f"{folder}/{file_id(data)}", data)
        return file_id(data)

    def remove_lock(self, name: str) -> None:
        self.remove_document("locks", name)

    def remove_pack(self, pack: str) -> None:
        _retrying(lambda: self._place.remove(f"{_FOLDER}/{_pack_file(pack)}"))

    def remove_document(self, folder: str, name: str) -> None:
        _retrying(lambda: self._place.remove(f"{_FOLDER}/{folder}/{name}"))

    def _encrypt(self, plain: bytes) -> bytes:
        return self._key.encrypt(plain, self._rand.token(NONCE_BYTES))

    def _write(self, name: str, data: bytes | bytearray) -> None:
        def write() -> None:
            with self._place.writing(f"{_FOLDER}/{name}") as file:
                file.write(data)

        _retrying(write)


def _retrying[T](request: Callable[[], T]) -> T:
    for delay_s in _RETRY_DELAYS_S:
        try:
            return request()
        except StorageError as error:
            if not _may_pass(error):
                raise
            log.warning("event=backup_request_failed retry_in_s=%s reason=%r", delay_s, str(error))
        time.sleep(delay_s)
    return request()


def _may_pass(error: StorageError) -> bool:
    """An error without a cause comes from a check of our own, such as that of the mount."""
    cause = error.__cause__
    if isinstance(cause, OSError):
        return not isinstance(cause, _LASTING_ERRORS) and cause.errno not in _LASTING_ERRNOS
    return cause is not None


def _pack_file(pack: str) -> str:
    return f"data/{pack[:2]}/{pack}"
