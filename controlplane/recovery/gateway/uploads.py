"""Verifies what restic on a node uploads, and adds it to the real repository.

The gateway writes each pack, index and snapshot anew. From the node, it takes only blobs that match their hashes, and
the name of a snapshot's top directory.
"""

from __future__ import annotations

import threading
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Final

from controlplane.base.clock import Clock
from controlplane.base.restic import ResticError
from controlplane.kube.backups import moment_text
from controlplane.pb.quarterdeck.v1.backup_pb2 import SaveVolumes
from controlplane.recovery.gateway import restic_format
from controlplane.recovery.gateway.lock import SharedLock
from controlplane.recovery.gateway.repository import BlobIndex, VolumeRepository
from controlplane.recovery.gateway.restic_format import DATA, INDEX_BLOBS, TREE, Blob, file_id, parsing
from controlplane.recovery.gateway.view import RepositoryView

__all__ = ["BackupUploads"]

#: One for each pass of a backup.
_SNAPSHOTS_MAX: Final = 2
#: A blob has a small file, or about a mebibyte of a large one. Each takes about 500 bytes of memory during a job.
_BLOBS_MAX: Final = 20_000_000
_PASS_TAGS: Final = ("pass=first", "pass=last")


@dataclass(slots=True)
class BackupUploads:
    """The uploads of one job. The methods block, may run in several threads at once, and raise StorageError,
    ResticError or OSError. After an error, the job must end.

    Attributes:
        index: the index of the real repository, which must have been loaded under ``lock``.
        made: receives the id of each new snapshot.
    """

    job: SaveVolumes
    node: str
    repository: VolumeRepository
    index: BlobIndex
    view: RepositoryView
    lock: SharedLock
    clock: Clock
    made: Callable[[str], object]
    _mutex: threading.RLock = field(default_factory=threading.RLock)
    #: The new packs that no index file lists yet.
    _unlisted: dict[str, list[Blob]] = field(default_factory=dict)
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
        parts = [(blob, plain) for blob, plain in blobs if blob.kind == DATA and blob.name not in self.index]
        packs = dict(self.repository.write_pack(one) for one in (trees, parts) if one)
        with self._mutex:
            self._unlisted |= packs
            self._awaited |= references - self.view.known
            self.view.show_uploaded(blobs)
            self._awaited -= {blob.name for blob, _ in blobs}
            if len(self.view.known) + len(self._awaited) > _BLOBS_MAX:
                raise ResticError(f"the volumes have more than {_BLOBS_MAX:,} files, or mebibytes of large files")
            if sum(map(len, self._unlisted.values())) >= INDEX_BLOBS:
                self.write_index()

    def _verify(self, data: bytearray) -> tuple[list[tuple[Blob, bytes]], set[bytes]]:
        """Return the new blobs of a pack, and the names to which its trees refer."""
        blobs = {}
        references: set[bytes] = set()
        for blob, plain in restic_format.unpack(data, self.view.key):
            if blob.content_bytes and not self.repository.can_compress:
                raise ResticError("an uploaded blob is compressed, which the repository's format does not allow")
            content = restic_format.content_of(blob, plain)
            if blob.kind == TREE:
                references |= restic_format.references_of(content)
            if blob.name not in self.view.known:
                blobs[blob.name] = blob, plain
        return list(blobs.values()), references

    def write_index(self) -> None:
        """Renew the lock, and list the new packs. If this job fails, the next one need not store them again."""
        with self._mutex, self.lock.renewed():
            if self._unlisted:
                self.repository.write_document("index", restic_format.index_of(self._unlisted))
            self._unlisted = {}

    def add_snapshot(self, data: bytes) -> str:
        """Store a snapshot, and return its real id. A repeated upload gets the same answer."""
        with self._mutex:
            if file_id(data) not in self._snapshots:
                self._snapshots[file_id(data)] = self._store_snapshot(data)
            return self._snapshots[file_id(data)]

    def _store_snapshot(self, data: bytes) -> str:
        if len(self._snapshots) >= _SNAPSHOTS_MAX:
            raise ResticError(f"the node has sent more than {_SNAPSHOTS_MAX} snapshots for one backup")
        theirs = self.view.key.read_document(data, "an uploaded snapshot")
        with parsing("an uploaded snapshot"):
            root = restic_format.tree_name(theirs["tree"])
            tags = [*self.job.tags, *(tag for tag in _PASS_TAGS if tag in theirs.get("tags", ()))]
        if self._awaited or root not in self.view.known:
            raise ResticError("an uploaded snapshot refers to data that the node has not sent")
        self.view.show_uploaded_snapshot(data)
        self.write_index()
        snapshot = {
            "time": moment_text(self.clock.wall_ms()),
            "tree": root[1:].hex(),
            "paths": [f"/{handle}" for handle in self.job.handles],
            "hostname": self.node,
            "tags": tags,
        }
        with self.lock.renewed():
            snapshot_id = self.repository.write_document("snapshots", snapshot)
        self.made(snapshot_id)
        return snapshot_id
