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
from collections.abc import Callable, Collection, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from typing import Any, Final

from controlplane.base.errors import StorageError
from controlplane.base.rand import Rand
from controlplane.client.restic.command import ResticError, check_space
from controlplane.kube.backups import BackupSettings
from controlplane.recovery.gateway import restic_format
from controlplane.recovery.gateway.restic_format import NONCE_BYTES, Blob, RepositoryKey, file_id, parsing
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

    def __contains__(self, name: bytes) -> bool:
        return name in self._positions

    def add(self, pack: str, blob: Blob) -> None:
        position = _POSITION.pack(bytes.fromhex(pack), blob.offset, blob.length, blob.content_bytes)
        self._positions[blob.name] = self._positions.get(blob.name, b"") + position

    def find(self, name: bytes) -> list[tuple[str, Blob]]:
        """Return each copy of a blob with the id of its pack. Raises ResticError if there is none."""
        if name not in self._positions:
            raise ResticError(f"the repository is damaged: its index lacks the blob {name[1:5].hex()}")
        positions = sorted(_POSITION.iter_unpack(self._positions[name]))
        return [(pack.hex(), Blob(name, *position)) for pack, *position in positions]


class VolumeRepository:
    """Opens the repository. All jobs share one instance, because the key and the index take seconds to load.

    Attributes:
        reads: the number of successful reads, which serves as a sign of progress.
    """

    def __init__(self, settings: BackupSettings, rand: Rand) -> None:
        self._settings = settings
        self._place = BackupPlace(settings)
        self._rand = rand
        self._index = BlobIndex()
        self._index_lock = threading.Lock()
        self.reads = 0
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
        files = _retrying(lambda: self._place.listing(f"{_FOLDER}/{folder}"))
        return [one.name for one in files if len(one.name) == 64]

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
                for pack, blob in restic_format.blobs_in(self._key.read_document(data, self._locate(f"index/{name}"))):
                    index.add(pack, blob)
                index.files.add(name)
            self._index = index
            return index

    def root_of(self, snapshot: str) -> bytes:
        """Return the name of a snapshot's top directory. ``snapshot`` may be the start of an id."""
        names = [name for name in self.names("snapshots") if name.startswith(snapshot)]
        if len(names) != 1:
            raise ResticError(f"{self._locate('snapshots')} has {len(names)} snapshots with the id {snapshot[:8]}")
        with parsing(f"the snapshot {snapshot[:8]}"):
            return restic_format.tree_name(self.read_document("snapshots", names[0])["tree"])

    def read_blobs(self, pack: str, blobs: Sequence[Blob]) -> list[tuple[Blob, bytes]]:
        """Read blobs of one pack in one request, and decrypt them."""
        name = _pack_file(pack)
        start = min(blob.offset for blob in blobs)
        length = max(blob.end for blob in blobs) - start
        data = _retrying(lambda: self._place.read_part(f"{_FOLDER}/{name}", start, length))
        self.reads += 1
        with parsing(self._locate(name)):
            return [(blob, self._key.decrypt(data[blob.offset - start : blob.end - start])) for blob in blobs]

    def read_trees(self, index: BlobIndex, names: Collection[bytes]) -> Iterator[list[tuple[Blob, bytes]]]:
        """Yield decrypted trees, pack by pack, in an order that depends only on the arguments."""
        packs = defaultdict(list)
        for name in sorted(names):
            pack, blob = index.find(name)[0]
            packs[pack].append(blob)
        batches = list(packs.items())
        with ThreadPoolExecutor(_READS_AT_ONCE) as threads:
            for start in range(0, len(batches), _READS_AT_ONCE):
                yield from threads.map(
                    lambda batch: self._read_any_copy(index, *batch), batches[start : start + _READS_AT_ONCE]
                )

    def _read_any_copy(self, index: BlobIndex, pack: str, blobs: Sequence[Blob]) -> list[tuple[Blob, bytes]]:
        try:
            return self.read_blobs(pack, blobs)
        except ResticError, StorageError:
            return [self._read_first_intact(index.find(blob.name)) for blob in blobs]

    def _read_first_intact(self, copies: Sequence[tuple[str, Blob]]) -> tuple[Blob, bytes]:
        for pack, blob in copies[:-1]:
            with suppress(ResticError, StorageError):  # the last copy raises its error
                return self.read_blobs(pack, [blob])[0]
        pack, blob = copies[-1]
        return self.read_blobs(pack, [blob])[0]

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
        _retrying(lambda: self._place.remove(f"{_FOLDER}/locks/{name}"))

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
