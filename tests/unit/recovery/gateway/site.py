"""A repository, and jobs whose requests a test writes itself instead of restic."""

from __future__ import annotations

import hashlib
import json
from contextlib import ExitStack, closing
from http import HTTPStatus
from pathlib import Path

from controlplane.base.clock import SystemClock
from controlplane.base.rand import SystemRand
from controlplane.pb.quarterdeck.v1.backup_pb2 import RepositoryRequest, SaveVolumes
from controlplane.recovery.gateway import restic_format
from controlplane.recovery.gateway.lock import SharedLock
from controlplane.recovery.gateway.repository import VolumeRepository
from controlplane.recovery.gateway.restic_format import DATA, TREE, Blob
from controlplane.recovery.gateway.transfer import answer_request
from controlplane.recovery.gateway.uploads import BackupUploads
from controlplane.recovery.gateway.view import RepositoryView
from tests.unit.recovery.gateway.support import files_in, new_place

NONCE = b"\1" * 16
OWN = b"the rows of this node's volume"
SECRET = b"the rows of another volume"


def blob_of(kind: bytes, content: bytes) -> tuple[Blob, bytes]:
    return Blob(kind + hashlib.sha256(content).digest(), 0, 0, 0), content


def tree_of(**entries: tuple[Blob, bytes]) -> tuple[Blob, bytes]:
    ids = {name: (blob.kind, blob.name[1:].hex()) for name, (blob, _) in entries.items()}
    nodes = [
        {"name": name, **({"subtree": digest} if kind == TREE else {"content": [digest]})}
        for name, (kind, digest) in ids.items()
    ]
    return blob_of(TREE, json.dumps({"nodes": nodes}, separators=(",", ":")).encode())


class Job:
    """The view of one job, as its node uses it."""

    def __init__(self, view: RepositoryView, uploads: BackupUploads | None) -> None:
        self.key = view.key
        self._view = view
        self.uploads = uploads

    def send(self, method: str, path: str, data: bytes = b"", **part: int):
        return answer_request(
            RepositoryRequest(method=method, path=path, **part), bytearray(data), self._view, self.uploads
        )

    def names(self, folder: str) -> list[str]:
        return [f"{folder}/{one['name']}" for one in json.loads(self.send("GET", f"{folder}/").data)]

    def pack(self, *plain: tuple[Blob, bytes]) -> bytes:
        blobs, data = restic_format.lay_out((blob, self.key.encrypt(content, NONCE)) for blob, content in plain)
        return data + restic_format.pack_ending(blobs, self.key, NONCE)

    def upload(self, *plain: tuple[Blob, bytes]) -> None:
        self.send("POST", "data/any", self.pack(*plain))

    def commit(self, root: tuple[Blob, bytes], **fields: object) -> str:
        snapshot = json.dumps({"tree": root[0].name[1:].hex(), **fields}).encode()
        (snapshot_id,) = self.send("POST", "snapshots/any", self.key.encrypt(snapshot, NONCE)).snapshots
        return snapshot_id

    def contents(self) -> set[bytes]:
        """Read all blobs that the index of the view lists, and that the gateway hands out."""
        indexes = (self.key.read_document(self.send("GET", name).data, name) for name in self.names("index"))
        blobs = [found for index in indexes for found in restic_format.blobs_in(index)]
        answers = (self.send("GET", f"data/{pack}", offset=one.offset, length=one.length) for pack, one in blobs)
        return {self.key.decrypt(answer.data) for answer in answers if answer.status == HTTPStatus.OK}


class Site:
    """A repository with one snapshot. Its volumes ``own`` and ``other`` share their packs."""

    def __init__(self, folder: Path, ending: ExitStack) -> None:
        self.folder = folder
        self._ending = ending
        self.settings = new_place(str(folder))
        self.repository = VolumeRepository(self.settings, SystemRand())
        data = [blob_of(DATA, OWN), blob_of(DATA, SECRET), blob_of(DATA, OWN * 2)]
        self.other = tree_of(rows=data[1])
        own = tree_of(rows=data[0], more=data[2])
        self.root = tree_of(own=own, other=self.other)
        job = self.backup()
        job.upload(*data, own, self.other, self.root)
        self.snapshot = job.commit(self.root)
        job.uploads.lock.close()

    def _view(self, snapshot: str, handle: str, *, with_data: bool) -> RepositoryView:
        view = self._ending.enter_context(closing(RepositoryView(self.repository, SystemRand().token(32).hex())))
        if snapshot:
            view.show_snapshot(self.repository.load_index(), snapshot, [handle], with_data=with_data)
        return view

    def backup(self, parent: str = "") -> Job:
        lock = SharedLock(self.repository, SystemClock())
        lock.create()
        view = self._view(parent, "own", with_data=False)
        job = SaveVolumes(handles=["own"], tags=["claim=shop/own"])
        index = self.repository.load_index()
        return Job(view, BackupUploads(job, "plain", self.repository, index, view, lock, SystemClock(), lambda _: None))

    def restore(self, handle: str, snapshot: str = "") -> Job:
        return Job(self._view(snapshot or self.snapshot, handle, with_data=True), None)

    def files(self) -> dict[str, bytes]:
        return {name: data for name, data in files_in(self.folder / "volumes").items() if not name.startswith("locks/")}
