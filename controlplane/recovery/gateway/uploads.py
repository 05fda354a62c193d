"""Verifies what restic on a node uploads, and adds it to the real repository.

The gateway compresses each blob anew, and writes each pack, index and snapshot anew. From the node, it takes only
contents that match their hashes, and the name of a snapshot's top directory.
"""

from __future__ import annotations

import threading
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Final

from controlplane.base.clock import Clock
from controlplane.base.formats import compression
from controlplane.base.limits import MIB
from controlplane.client.restic.command import ResticError
from controlplane.kube.backups import moment_text
from controlplane.pb.quarterdeck.v1.backup_pb2 import SaveVolumes
from controlplane.recovery.gateway import restic_format
from controlplane.recovery.gateway.lock import SharedLock
from controlplane.recovery.gateway.repository import BlobIndex, VolumeRepository
from controlplane.recovery.gateway.restic_format import DATA, INDEX_BLOBS, PACK_BYTES_MAX, TREE, Blob, file_id, parsing
from controlplane.recovery.gateway.view import RepositoryView

__all__ = ["BackupUploads"]

#: One for each pass of a backup.
_SNAPSHOTS_MAX: Final = 2
_SNAPSHOT_BYTES_MAX: Final = MIB
#: restic cuts files into smaller parts. A tree of this size describes about a million files of one directory.
_CONTENT_BYTES_MAX: Final = {DATA: 8 * MIB, TREE: 512 * MIB}
#: restic fills a pack with 16 MiB of compressed trees. The limit allows for 250 times as much text.
_PACK_TREES_BYTES_MAX: Final = 4_096 * MIB
#: The limit for the blobs of one pack, which may grow when they are compressed anew.
_STORED_BYTES_MAX: Final = 2 * PACK_BYTES_MAX
#: A blob has a small file, or about a mebibyte of a large one. Each takes about 500 bytes of memory during a job.
_BLOBS_MAX: Final = 20_000_000
_PASS_TAGS: Final = ("pass=first", "pass=last")


@dataclass(slots=True)
class BackupUploads:
    """The uploads of one job. The methods block, may run in several threads at once, and raise StorageError,
    ResticError or OSError. After an error, the job must end.

    Attributes:
        index: the index of the real repository, which must have been loaded under ``lock``.
        on_snapshot: receives the id of each new snapshot.
    """

    job: SaveVolumes
    node: str
    repository: VolumeRepository
    index: BlobIndex
    view: RepositoryView
    lock: SharedLock
    clock: Clock
    on_snapshot: Callable[[str], object]
    _mutex: threading.RLock = field(default_factory=threading.RLock)
    #: The new packs that no index file lists yet.
    _unindexed: dict[str, list[Blob]] = field(default_factory=dict)
    #: The blobs to which uploaded trees refer, and which the node has yet to upload.
    _awaited: set[bytes] = field(default_factory=set)
    #: The real id of each snapshot, by its id in the view.
    _snapshots: dict[str, str] = field(default_factory=dict)

    def add_pack(self, data: bytearray) -> None:
        """Store the new blobs of a pack. This empties ``data``, to save memory."""
        blobs, references = self._verify(data)
        data.clear()
        # A tree is always stored, so that a backup succeeds after the repository's copy was damaged.
        trees = [(blob, plain) for blob, plain in blobs if blob.kind == TREE]
        present = self.repository.readable_among(self.index, [blob.name for blob, _ in blobs if blob.kind == DATA])
        parts = [(blob, plain) for blob, plain in blobs if blob.kind == DATA and blob.name not in present]
        packs = dict(self.repository.write_pack(one) for one in (trees, parts) if one)
        with self._mutex:
            self._unindexed |= packs
            self._awaited |= references - self.view.known
            self.view.show_uploaded(blobs)
            self._awaited -= {blob.name for blob, _ in blobs}
            _check_count(len(self.view.known) + len(self._awaited))
            if sum(map(len, self._unindexed.values())) >= INDEX_BLOBS:
                self.write_index()

    def _verify(self, data: bytearray) -> tuple[list[tuple[Blob, bytes]], set[bytes]]:
        """Return the new blobs of a pack, and the names to which its trees refer."""
        blobs = {}
        references: set[bytes] = set()
        trees_bytes = 0
        stored_bytes = 0
        for blob, plain in restic_format.unpack(data, self.view.key):
            size = restic_format.content_size(blob, plain)
            if blob.kind == TREE:
                trees_bytes += size
            _check_sizes(blob, size, trees_bytes)
            with restic_format.memory_for(blob, plain):
                stored, referred = self._verify_blob(blob, plain)
            references |= referred
            _check_count(len(references))
            if blob.name not in self.view.known:
                blobs[blob.name] = blob, stored
                stored_bytes += len(stored)
            if stored_bytes > _STORED_BYTES_MAX:
                raise ResticError(f"an uploaded pack would take more than {_STORED_BYTES_MAX // MIB} MiB")
        return list(blobs.values()), references

    def _verify_blob(self, blob: Blob, plain: bytes) -> tuple[bytes, set[bytes]]:
        """Return the bytes to store, and the names to which the blob refers."""
        if blob.content_bytes and not self.repository.can_compress:
            raise ResticError("an uploaded blob is compressed, which the repository's format does not allow")
        content = restic_format.content_of(blob, plain)
        references = restic_format.references_of(content) if blob.kind == TREE else set()
        # The node's frame is never stored, because libzstd accepts some invalid frames that restic cannot read.
        return compression.compress(content) if blob.content_bytes else content, references

    def write_index(self) -> None:
        """Renew the lock, and list the new packs. If this job fails, the next one need not store them again."""
        with self._mutex, self.lock.renewed():
            if self._unindexed:
                self.repository.write_document("index", restic_format.index_of(self._unindexed))
            self._unindexed = {}

    def add_snapshot(self, data: bytes) -> str:
        """Store a snapshot, and return its real id. A repeated upload gets the same answer."""
        with self._mutex:
            if file_id(data) not in self._snapshots:
                self._snapshots[file_id(data)] = self._store_snapshot(data)
            return self._snapshots[file_id(data)]

    def _store_snapshot(self, data: bytes) -> str:
        if len(self._snapshots) >= _SNAPSHOTS_MAX:
            raise ResticError(f"the node has sent more than {_SNAPSHOTS_MAX} snapshots for one backup")
        theirs = self.view.key.read_document(data, "an uploaded snapshot", _SNAPSHOT_BYTES_MAX)
        with parsing("an uploaded snapshot"):
            root = restic_format.tree_name(theirs["tree"])
            tags = [*self.job.tags, *(tag for tag in _PASS_TAGS if tag in theirs.get("tags", ()))]
        if self._awaited or root not in self.view.known:
            raise ResticError("an uploaded snapshot refers to data that the node has not sent")
        self.view.show_uploaded_snapshot(data)
        self.write_index()
        self._check_nothing_was_withdrawn()
        snapshot = {
            "time": moment_text(self.clock.wall_ms()),
            "tree": root[1:].hex(),
            "paths": [f"/{handle}" for handle in self.job.handles],
            "hostname": self.node,
            "tags": tags,
        }
        with self.lock.renewed():
            snapshot_id = self.repository.write_document("snapshots", snapshot)
        self.on_snapshot(snapshot_id)  # first, so that the controller deletes the snapshot if the job fails now
        self.lock.renew()  # the write may have stalled until the lock was removed as stale
        return snapshot_id

    def _check_nothing_was_withdrawn(self) -> None:
        """Another job may have found a bad pack since this one began. Only then is the index a new object."""
        index = self.repository.load_index()
        if index is not self.index and not all(name in index for name in self.view.known):
            raise ResticError("the backup location has lost data during this backup; the next backup sends it again")


def _check_sizes(blob: Blob, size: int, trees_bytes: int) -> None:
    """Refuse a blob before it is decompressed. ``trees_bytes`` is the size of its pack's trees so far."""
    if blob.kind not in _CONTENT_BYTES_MAX:
        raise ResticError("an uploaded pack has a blob of an unknown type")
    if size > _CONTENT_BYTES_MAX[blob.kind]:
        limit = f"more than {_CONTENT_BYTES_MAX[blob.kind] // MIB} MiB"
        if blob.kind == TREE:
            raise ResticError(f"a directory has too many entries; split it (its list takes {limit})")
        raise ResticError(f"an uploaded part of a file has {limit}")
    if trees_bytes > _PACK_TREES_BYTES_MAX:
        raise ResticError(f"an uploaded pack has more than {_PACK_TREES_BYTES_MAX // MIB} MiB of lists of files")


def _check_count(blobs: int) -> None:
    if blobs > _BLOBS_MAX:
        raise ResticError(
            f"the volumes have more than {_BLOBS_MAX:,} blobs (small files, or 1 MiB parts of large files); split the "
            "volumes among pods"
        )
