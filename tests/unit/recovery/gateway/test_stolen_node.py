"""A node that sends whatever it likes reads only its own volume, and damages no backup."""

from __future__ import annotations

import hashlib
import json
import random
from collections.abc import Iterator
from contextlib import ExitStack, closing, suppress
from http import HTTPStatus
from pathlib import Path

import pytest

from controlplane.base import compression
from controlplane.base.clock import SystemClock
from controlplane.base.errors import StorageError
from controlplane.base.limits import MIB
from controlplane.base.rand import SystemRand
from controlplane.base.restic import ResticError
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
        self.repository = VolumeRepository(new_place(str(folder)), SystemRand())
        data = [blob_of(DATA, OWN), blob_of(DATA, SECRET), blob_of(DATA, OWN * 2)]
        self.other = tree_of(rows=data[1])
        own = tree_of(rows=data[0], more=data[2])
        self.root = tree_of(own=own, other=self.other)
        job = self.backup()
        job.upload(*data, own, self.other, self.root)
        self.snapshot = job.commit(self.root)
        job.uploads.lock.release()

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


@pytest.fixture
def site(tmp_path: Path) -> Iterator[Site]:
    with ExitStack() as ending:
        yield Site(tmp_path, ending)


def test_a_restore_reads_only_its_volume_although_another_shares_the_snapshot_and_the_packs(site: Site) -> None:
    job = site.restore("own")
    assert {OWN, OWN * 2} < job.contents()
    assert not any(b"other" in content for content in job.contents())
    (other,) = site.repository.load_index().find(blob_of(DATA, SECRET)[0].name)
    pack, blob = other
    assert job.send("GET", f"data/{pack}", offset=blob.offset, length=blob.length).status == HTTPStatus.NOT_FOUND
    around = job.send("GET", f"data/{pack}", length=blob.end + len(OWN * 2) + 32).data
    assert around[blob.offset : blob.end] == bytes(blob.length)


def test_a_backup_reads_no_data_at_all(site: Site) -> None:
    assert all(b"nodes" in one and b"other" not in one for one in site.backup(site.snapshot).contents())


def test_a_node_gets_no_file_and_no_key_of_the_real_repository(site: Site) -> None:
    real = site.files()
    for job in (site.restore("own"), site.backup(site.snapshot)):
        paths = [*real, *(f"data/{Path(name).name}" for name in real), "../place.json", "keys/../../place.json"]
        assert [path for path in paths if job.send("GET", path).status == HTTPStatus.OK] == ["config"]
        with pytest.raises(ResticError, match="verification failed"):
            job.key.read_document(real["config"], "config")


def test_a_node_deletes_and_overwrites_nothing(site: Site) -> None:
    before = site.files()
    backup = site.backup(site.snapshot)
    for job in (site.restore("own"), backup):
        for path in (*before, *(f"locks/{name}" for name in site.repository.names("locks"))):
            for method in ("DELETE", "POST", "PUT"):
                with suppress(ResticError):
                    job.send(method, path, b"garbage")
    assert site.files() == before
    assert len(site.repository.names("locks")) == 1


def test_a_restore_uploads_nothing(site: Site) -> None:
    job = site.restore("own")
    assert job.send("POST", "data/any", job.pack(blob_of(DATA, b"new"))).status == HTTPStatus.FORBIDDEN


@pytest.mark.parametrize(
    ("content_bytes", "plain", "why"),
    [
        (0, b"other bytes under that hash", "does not match its hash"),
        (3, compression.compress(b"new") + compression.compress(b"more"), "not one complete frame"),
        (3, compression.compress(bytes(MIB)), "not one complete frame"),
        (9 * MIB, compression.compress(b"new"), "more than 8 MiB"),
    ],
    ids=["content", "second frame", "bomb", "size"],
)
def test_a_blob_that_could_displace_the_data_of_others_is_refused(site: Site, content_bytes, plain, why) -> None:
    before = site.files()
    with pytest.raises(ResticError, match=why):
        site.backup().upload((blob_of(DATA, b"new")[0]._replace(content_bytes=content_bytes), plain))
    assert site.files() == before


@pytest.mark.parametrize("stolen", ["data", "directory", "snapshot"])
def test_a_snapshot_cannot_refer_to_the_blobs_of_other_volumes(site: Site, stolen: str) -> None:
    """A restore of that snapshot would hand them out."""
    job = site.backup(site.snapshot)
    root = {"data": tree_of(own=blob_of(DATA, SECRET)), "directory": tree_of(own=site.other), "snapshot": site.root}
    if stolen != "snapshot":
        job.upload(root[stolen])
    with pytest.raises(ResticError, match="has not sent"):
        job.commit(root[stolen])
    assert site.repository.names("snapshots") == [site.snapshot]


def test_a_node_chooses_neither_the_number_nor_the_labels_of_its_snapshots(site: Site) -> None:
    job = site.backup()
    job.upload(root := tree_of())
    forged = {"time": "2999-01-01T00:00:00Z", "tags": ["claim=shop/other", "pass=first"], "hostname": "m1"}
    stored = site.repository.read_document("snapshots", job.commit(root, **forged))
    assert (stored["tags"], stored["hostname"]) == (["claim=shop/own", "pass=first"], "plain")
    assert stored["time"] < forged["time"]
    assert job.commit(root) == job.commit(root)
    with pytest.raises(ResticError, match="more than 2 snapshots"):
        job.commit(root, hostname="third")


def test_a_backup_that_has_lost_its_lock_stores_no_index_and_no_snapshot(site: Site) -> None:
    job = site.backup()
    job.upload(root := tree_of())
    before = site.files()
    site.repository.remove_lock(*site.repository.names("locks"))
    with pytest.raises(ResticError, match="lost its lock"):
        job.commit(root)
    assert site.files() == before


def test_data_that_a_prune_has_deleted_is_stored_again(site: Site) -> None:
    assert blob_of(DATA, OWN)[0].name in site.repository.load_index()
    for path in (*site.folder.glob("volumes/index/*"), *site.folder.glob("volumes/data/*/*")):
        path.unlink()
    job = site.backup()
    root = tree_of(own=blob_of(DATA, OWN))
    job.upload(blob_of(DATA, OWN), root)
    assert OWN in site.restore("own", job.commit(root)).contents()


@pytest.mark.parametrize("seed", range(4))
def test_every_snapshot_stays_readable_under_random_uploads_and_failed_writes(
    site: Site, seed: int, monkeypatch
) -> None:
    chance = random.Random(seed)
    write = VolumeRepository._write

    def write_or_fail(repository, name, data):
        if chance.random() > 0.03:
            write(repository, name, data)
        if chance.random() < 0.03 or not (site.folder / "volumes" / name).exists():
            raise StorageError("the place is away")

    def damaged(data: bytes) -> bytes:
        position = chance.randrange(len(data))
        return chance.choice([data] * 16 + [data[:position], data[:position] + b"1" + data[position + 1 :]])

    before = site.files()
    monkeypatch.setattr(VolumeRepository, "_write", write_or_fail)
    for _ in range(30):
        data = blob_of(DATA, chance.choice([OWN, SECRET, chance.randbytes(9)]))
        own = blob_of(TREE, damaged(tree_of(rows=data)[1]))
        blobs = [(data[0], damaged(data[1])), own, tree_of(own=own)]
        with suppress(ResticError, StorageError):
            job = site.backup(chance.choice(["", site.snapshot]))
            for one in chance.sample(blobs, chance.choice([2, 3, 3, 3])):
                job.send("POST", "data/any", damaged(job.pack(one)))
            job.commit(blobs[-1])
    assert site.files().items() > before.items()
    assert SECRET in site.restore("other").contents()
    snapshots = site.repository.names("snapshots")
    assert len(snapshots) > 1
    for snapshot in snapshots:
        assert site.restore("own", snapshot).contents()
