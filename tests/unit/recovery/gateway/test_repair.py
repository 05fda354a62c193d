"""The repair of the index, and the prune of a damaged repository, under random faults."""

from __future__ import annotations

import os
import random
from pathlib import Path

import pytest

from controlplane.base.clock import SystemClock
from controlplane.base.errors import StorageError
from controlplane.client.restic.command import ResticError
from controlplane.recovery.gateway import restic_format
from controlplane.recovery.gateway.lock import ExclusiveLock, SharedLock
from controlplane.recovery.gateway.repair import RepositoryRepair
from controlplane.recovery.gateway.restic_format import DATA, Blob
from tests.unit.recovery.gateway.site import OWN, Site, blob_of, tree_of


def packs_of(site: Site) -> list[Path]:
    return sorted((site.folder / "volumes/data").glob("*/*"))


def pack_with(site: Site, content: bytes) -> tuple[Path, Blob]:
    pack, blob = site.repository.load_index().find(blob_of(DATA, content)[0].name)[0]
    return site.folder / "volumes/data" / pack[:2] / pack, blob


def flip_bit(path: Path, offset: int) -> None:
    """Damage a file as a disk does, without changing its size or time."""
    facts = path.stat()
    data = bytearray(path.read_bytes())
    data[offset] ^= 1
    path.write_bytes(data)
    os.utime(path, ns=(facts.st_atime_ns, facts.st_mtime_ns))


def save(site: Site, *contents: bytes) -> str:
    job = site.backup()
    data = {f"file{number}": blob_of(DATA, content) for number, content in enumerate(contents)}
    job.upload(*data.values(), own := tree_of(**data), root := tree_of(own=own))
    snapshot = job.commit(root)
    job.uploads.lock.close()
    return snapshot


def locked(site: Site) -> ExclusiveLock:
    lock = ExclusiveLock(site.repository, SystemClock())
    lock.create()
    return lock


@pytest.mark.parametrize("seed", range(12))
def test_no_repair_or_prune_deletes_what_a_backup_needs_when_its_lost_packs_return(site: Site, seed: int) -> None:
    chance = random.Random(seed)
    repair = RepositoryRepair(site.repository)
    lock = locked(site)
    rows = [b"row %d" % number for number in range(12)]
    backups = {}
    away = {}
    for _ in range(5):
        contents = chance.sample(rows, 3)
        backups[save(site, *contents)] = set(contents)
        if chance.random() < 0.3:
            expired = chance.choice(list(backups))
            site.repository.remove_document("snapshots", expired)
            del backups[expired]
        pack = chance.choice(packs_of(site))
        away.setdefault(pack, pack.read_bytes())
        if chance.random() < 0.5:
            pack.unlink()
        else:
            os.truncate(pack, chance.randrange(len(away[pack])))
        repair.withdraw(repair.find_bad_packs(), lock)
        repair.free_unused(lock)
        damaged = repair.survey().damaged
        for snapshot in backups.keys() - damaged:
            assert backups[snapshot] <= site.restore("own", snapshot).contents()
    for pack, data in away.items():
        pack.write_bytes(data)
    while repair.take_back(repair.survey().lost, lock):
        pass
    assert repair.survey().damaged == []
    for snapshot, contents in backups.items():
        assert contents <= site.restore("own", snapshot).contents()


def test_a_prune_keeps_the_packs_of_an_index_file_that_one_listing_lacks(site: Site, monkeypatch) -> None:
    repository = site.repository
    earlier = set(repository.names("index"))
    job = site.backup()
    job.upload(rows := blob_of(DATA, b"rows"))
    job.uploads.write_index()
    (hidden,) = set(repository.names("index")) - earlier
    job.upload(own := tree_of(rows=rows), root := tree_of(own=own))
    snapshot = job.commit(root)
    names = repository.names

    def list_short_once(folder: str) -> list[str]:
        if folder == "index":
            monkeypatch.setattr(repository, "names", names)
        return [name for name in names(folder) if name != hidden]

    monkeypatch.setattr(repository, "names", list_short_once)
    RepositoryRepair(repository).free_unused(locked(site))
    assert b"rows" in site.restore("own", snapshot).contents()


def test_a_prune_keeps_a_returned_pack_while_a_lost_tree_refers_to_it(site: Site) -> None:
    repair = RepositoryRepair(site.repository)
    lock = locked(site)
    away = {pack: pack.read_bytes() for pack in packs_of(site)}
    data_pack, _ = pack_with(site, OWN)
    expiring = save(site, OWN)
    for pack in away:
        pack.unlink()
    repair.withdraw(repair.find_bad_packs(), lock)
    repair.free_unused(lock)
    data_pack.write_bytes(away[data_pack])
    assert repair.take_back(repair.survey().lost, lock)
    site.repository.remove_document("snapshots", expiring)
    repair.free_unused(lock)
    assert data_pack.exists()


def test_a_pack_that_was_away_for_a_moment_is_neither_copied_nor_withdrawn(site: Site) -> None:
    before = site.files()
    repair = RepositoryRepair(site.repository)
    data = (site.folder / "volumes/data").rename(site.folder / "away")
    bad = repair.find_bad_packs()
    data.rename(site.folder / "volumes/data")
    assert bad
    repair.withdraw(bad, locked(site))
    assert site.files() == before


def test_a_pack_does_not_count_as_lost_while_the_whole_repository_is_away(site: Site) -> None:
    path, blob = pack_with(site, OWN)
    (site.folder / "volumes").rename(site.folder / "away")
    with pytest.raises(StorageError):
        site.repository.examine_pack(path.name, [blob])


def test_one_flipped_bit_costs_only_its_blob(site: Site) -> None:
    other = save(site, OWN * 2)
    path, blob = pack_with(site, OWN)
    flip_bit(path, blob.offset)
    repair = RepositoryRepair(site.repository)
    repair.withdraw(repair.find_bad_packs(sample=[path.name]), locked(site))
    survey = repair.survey()
    assert (survey.lost, survey.damaged) == ({blob.name}, [site.snapshot])
    assert OWN * 2 in site.restore("own", other).contents()


def test_a_running_backup_fails_if_another_job_finds_its_parent_damaged(site: Site) -> None:
    job = site.backup(site.snapshot)
    pack_with(site, OWN)[0].unlink()
    repair = RepositoryRepair(site.repository)
    repair.withdraw(repair.find_bad_packs(), locked(site))
    job.upload(root := tree_of(own=blob_of(DATA, OWN)))
    with pytest.raises(ResticError, match="lost data during this backup"):
        job.commit(root)


def test_an_upload_is_stored_if_the_repository_s_copy_is_damaged_unnoticed(site: Site) -> None:
    path, blob = pack_with(site, OWN)
    flip_bit(path, blob.offset)
    assert OWN in site.restore("own", save(site, OWN)).contents()


@pytest.mark.parametrize("compressed", [False, True])
@pytest.mark.parametrize("bad_copy", [0, 1])
def test_a_restore_uses_any_intact_copy_of_a_blob(site: Site, bad_copy: int, compressed: bool) -> None:
    blob, plain = blob_of(DATA, OWN)
    if compressed:
        blob, plain = blob._replace(content_bytes=len(OWN)), restic_format.compression.compress(OWN)
    site.repository.write_document("index", restic_format.index_of(dict([site.repository.write_pack([(blob, plain)])])))
    pack, position = site.repository.load_index().find(blob.name)[bad_copy]
    flip_bit(site.folder / "volumes/data" / pack[:2] / pack, position.offset)
    assert {OWN, plain} & site.restore("own").contents()


def test_the_prune_of_a_damaged_repository_does_not_run_beside_a_backup(site: Site) -> None:
    SharedLock(site.repository, SystemClock()).create()
    assert locked(site).finds_exclusive_lock()
