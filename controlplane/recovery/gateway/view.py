"""The repository that restic on a node sees during one job.

A view for a restore has the trees and the data of one volume. A view for a backup has the trees of the parent snapshot,
but only the hashes of its data, which is all that restic needs to skip unchanged files.

A view depends only on its password and on the real repository. So a restore continues with the next manager's gateway.
All methods block, and may run in several threads at once. They raise StorageError, ResticError or OSError.
"""

from __future__ import annotations

import hashlib
import json
import tempfile
import threading
from collections import defaultdict
from collections.abc import Collection, Iterable, Sequence
from pathlib import Path
from typing import Final

from controlplane.base.errors import StorageError
from controlplane.base.limits import MIB
from controlplane.client.restic.command import ResticError
from controlplane.recovery.gateway import restic_format
from controlplane.recovery.gateway.repository import BlobIndex, VolumeRepository
from controlplane.recovery.gateway.restic_format import (
    DATA,
    INDEX_BLOBS,
    NONCE_BYTES,
    TREE,
    Blob,
    RepositoryKey,
    file_id,
)
from controlplane.recovery.object_store import check_reserve

__all__ = ["RepositoryView"]

#: The trees and indexes of a view are in a temporary file. They take about 150 bytes for each file of a volume.
_SPOOL_BYTES_MAX: Final = 4_096 * MIB
#: The index of a backup's view names this pack for all data.
_NO_PACK: Final = "f" * 64


class RepositoryView:
    """Call :meth:`close` at the end.

    Attributes:
        known: the blobs of the real repository that the node has seen or has uploaded.
    """

    def __init__(self, repository: VolumeRepository, password: str) -> None:
        self._repository = repository
        self.key = RepositoryKey(hashlib.sha512(password.encode()).digest())
        self.known: set[bytes] = set()
        self._mutex = threading.RLock()
        self._spool = tempfile.TemporaryFile(prefix="qd-view-")  # noqa: SIM115 - see close
        #: The start and the length of each file in the spool, by its path.
        self._files: dict[str, tuple[int, int]] = {}
        #: The blobs that the node may read, by their real pack.
        self._readable: dict[str, list[Blob]] = defaultdict(list)
        #: All positions of those readable blobs that are in several packs.
        self._copies: dict[bytes, list[tuple[str, Blob]]] = {}
        #: The blobs that no index file of the view lists yet, each with its pack.
        self._unindexed: list[tuple[str, Blob]] = []
        self._keep("config", self._encrypt(restic_format.document(repository.config, compress=False)))
        self._add_file("keys", self.key.key_file(password))

    def close(self) -> None:
        with self._mutex:
            self._spool.close()

    # -- filling the view --------------------------------------------------------------------------------------------

    def show_snapshot(self, index: BlobIndex, snapshot: str, handles: Collection[str], *, with_data: bool) -> str:
        """Add the directories ``handles`` of a real snapshot. Return the id of the snapshot in this view."""
        nodes = self._repository.read_directories(index, snapshot, handles)
        # restic writes JSON without spaces. So it never takes this tree, which is not stored, for one of its own.
        top = json.dumps({"nodes": nodes}).encode()
        names = self._show_trees(index, restic_format.references_of(top))
        for name in sorted(name for name in names if name[:1] == DATA):
            copies = index.find(name)
            if with_data:
                self._show_data(copies)
            else:
                self._list_hash(name)
        self.known |= names
        self._add_trees([(Blob(TREE + hashlib.sha256(top).digest(), 0, 0, 0), top)])
        return self._add_document("snapshots", {"tree": file_id(top), "paths": [f"/{one}" for one in handles]})

    def _show_data(self, copies: list[tuple[str, Blob]]) -> None:
        """Add one copy of a blob. Another copy can later stand in for it only if that has the same length."""
        pack, blob = copies[0]
        if any((one.length, one.content_bytes) != (blob.length, blob.content_bytes) for _, one in copies):
            pack, blob, _ = self._repository.read_first_intact(copies)
        elif len(copies) > 1:
            self._copies[blob.name] = copies
        self._readable[pack].append(blob)
        self._unindexed.append((pack, blob))

    def _show_trees(self, index: BlobIndex, names: set[bytes]) -> set[bytes]:
        """Add the trees among ``names``, and all below them. Return the names of all their blobs."""
        found = set(names)
        while trees := [name for name in names if name[:1] == TREE]:
            names = set()
            for batch in self._repository.read_trees(index, trees):
                self._add_trees(batch)
                for blob, plain in batch:
                    names |= restic_format.references_in(blob, plain)
            names -= found
            found |= names
        return found

    def show_uploaded(self, blobs: Sequence[tuple[Blob, bytes]]) -> None:
        """Add blobs that the real repository now has. The next pass of the backup builds on them."""
        with self._mutex:
            if trees := [(blob, plain) for blob, plain in blobs if blob.kind == TREE]:
                self._add_trees(trees)
            for blob, _ in blobs:
                self.known.add(blob.name)
                if blob.kind == DATA:
                    self._list_hash(blob.name)

    def show_uploaded_snapshot(self, data: bytes) -> None:
        self._add_file("snapshots", data)

    def _list_hash(self, name: bytes) -> None:
        self._unindexed.append((_NO_PACK, Blob(name, 0, 64, 0)))

    def _add_trees(self, trees: Iterable[tuple[Blob, bytes]]) -> None:
        blobs, data = restic_format.lay_out((blob, self._encrypt(plain)) for blob, plain in trees)
        pack = self._add_file("data", bytes(data))
        self._unindexed += [(pack, blob) for blob in blobs]

    def _add_document(self, folder: str, value: object) -> str:
        plain = restic_format.document(value, compress=self._repository.can_compress)
        return self._add_file(folder, self._encrypt(plain))

    def _add_file(self, folder: str, data: bytes) -> str:
        name = file_id(data)
        self._keep(f"{folder}/{name}", data)
        return name

    def _keep(self, path: str, data: bytes) -> None:
        check_reserve(Path(tempfile.gettempdir()))
        with self._mutex:
            start = self._spool.seek(0, 2)
            if start + len(data) > _SPOOL_BYTES_MAX:
                raise ResticError(f"the lists of the volumes' files take more than {_SPOOL_BYTES_MAX // MIB} MiB")
            self._spool.write(data)
            self._files[path] = start, len(data)

    def _encrypt(self, plain: bytes) -> bytes:
        return self.key.encrypt(plain, hashlib.sha256(plain).digest()[:NONCE_BYTES])

    # -- reading it --------------------------------------------------------------------------------------------------

    def listing(self, folder: str) -> dict[str, int]:
        """Return the size of each file of a folder."""
        with self._mutex:
            self._write_index()
            paths = ((path.partition("/"), size) for path, (_, size) in self._files.items())
            return {name: size for (parent, _, name), size in paths if parent == folder and name}

    def _write_index(self) -> None:
        for start in range(0, len(self._unindexed), INDEX_BLOBS):
            packs = defaultdict(list)
            for pack, blob in self._unindexed[start : start + INDEX_BLOBS]:
                packs[pack].append(blob)
            self._add_document("index", restic_format.index_of(packs))
        self._unindexed = []

    def read(self, path: str, offset: int, length: int) -> bytes | None:
        """Return a part of a file, or None if the view lacks it. The length 0 means the rest of the file."""
        with self._mutex:
            if path in self._files:
                start, size = self._files[path]
                rest = max(0, size - offset)
                self._spool.seek(start + size - rest)
                return self._spool.read(min(length or rest, rest))
        pack = path.removeprefix("data/")
        blobs = [one for one in self._readable.get(pack, ()) if offset <= one.offset and one.end <= offset + length]
        if not blobs or offset + length > max(one.end for one in self._readable[pack]):
            return None
        part = bytearray(length)  # the gaps, where the real pack has the data of other volumes, stay empty
        for blob, plain in self._read_any_copy(pack, blobs):
            part[blob.offset - offset : blob.end - offset] = self.key.encrypt(plain, blob.name[-NONCE_BYTES:])
        return bytes(part)

    def _read_any_copy(self, pack: str, blobs: Sequence[Blob]) -> list[tuple[Blob, bytes]]:
        try:
            return self._repository.read_blobs(pack, blobs)
        except ResticError, StorageError:
            read = self._repository.read_first_intact
            return [(blob, read(self._copies.get(blob.name, [(pack, blob)]))[2]) for blob in blobs]
