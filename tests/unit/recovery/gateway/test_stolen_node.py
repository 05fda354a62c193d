"""A node that sends whatever it likes reads only its own volume, and damages no backup."""

from __future__ import annotations

import random
from contextlib import suppress
from http import HTTPStatus
from pathlib import Path

import pytest

from controlplane.base.errors import StorageError
from controlplane.base.formats import compression
from controlplane.base.limits import MIB
from controlplane.client.restic.command import ResticError
from controlplane.recovery.gateway.repository import VolumeRepository
from controlplane.recovery.gateway.restic_format import DATA, TREE
from tests.unit.recovery.gateway.site import OWN, SECRET, Site, blob_of, tree_of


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


def test_a_frame_that_only_a_lenient_decoder_accepts_is_not_stored(site: Site) -> None:
    """libzstd accepts a match beyond the declared window, and restic does not. Later backups would rely on the blob."""
    content = random.Random(1).randbytes(140_000) * 2
    # The magic number, a header that declares only a window of 128 KiB, and the blocks.
    frame = b"\x28\xb5\x2f\xfd" + bytes([0, 7 << 3]) + compression.compress(content)[9:]
    blob = blob_of(DATA, content)[0]._replace(content_bytes=len(content))
    job = site.backup()
    job.upload((blob, frame), root := tree_of(own=(blob, content)))
    assert compression.compress(content) in site.restore("own", job.commit(root)).contents()


@pytest.mark.parametrize(
    "tree",
    [
        '{"nodes":[{"Content":["DATA"]}]}',
        '{"nodes":[{"\\u017fubtree":"TREE"}]}',
        '{"NODES":[{"content":["DATA"]}]}',
        '{"nodes":[{"content":["DATA"]}],"nodes":[{}]}',
    ],
)
def test_a_tree_cannot_hide_references_that_restic_would_follow(site: Site, tree: str) -> None:
    """Go ignores the case of keys, and merges the values of a repeated key."""
    tree = tree.replace("DATA", blob_of(DATA, SECRET)[0].name[1:].hex()).replace("TREE", site.other[0].name[1:].hex())
    with pytest.raises(ResticError, match="ambiguous key"):
        site.backup().upload(blob_of(TREE, tree.encode()))


@pytest.mark.quick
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
