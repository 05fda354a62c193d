"""The gateway with a place that fails or is slow, and with a machine that is suspended."""

from __future__ import annotations

import asyncio
import errno
import os
import threading
from collections import Counter
from contextlib import closing
from types import SimpleNamespace

import pytest

from controlplane.base.clock import ManualClock
from controlplane.base.errors import StorageError
from controlplane.base.rand import SystemRand
from controlplane.client.restic.command import ResticError
from controlplane.pb.k8s.core_v1_pb2 import Node
from controlplane.pb.quarterdeck.internal.v1.backup_gateway_pb2 import GatewayJobs
from controlplane.pb.quarterdeck.v1.backup_pb2 import (
    RepositoryGrant,
    RestoreVolume,
    SavedVolume,
    SaveVolumes,
    VolumeJob,
)
from controlplane.recovery import object_store
from controlplane.recovery.gateway import repository
from controlplane.recovery.gateway.jobs import BackupGateway
from controlplane.recovery.gateway.lock import SharedLock
from controlplane.recovery.gateway.repository import VolumeRepository
from controlplane.recovery.gateway.restic_format import DATA
from controlplane.recovery.gateway.transfer import VolumeTransfer
from tests.unit.recovery.gateway.site import Site, blob_of, tree_of


def fail_requests(site: Site, monkeypatch, number: int, *, times: int) -> Counter[str]:
    """Let each request to the place fail ``times`` times before it succeeds. Return the attempts by method."""
    attempts: Counter[str] = Counter()

    def failing(name: str, method):
        def attempt(*arguments):
            attempts[name] += 1
            if attempts[name] % (times + 1):
                with object_store._remote_refusals(name, "the bucket"):
                    raise OSError(number, os.strerror(number))
            return method(*arguments)

        return attempt

    monkeypatch.setattr(repository, "_RETRY_DELAYS_S", (0, 0, 0))
    place = site.repository._place
    for name in ("listing", "read", "read_part", "writing", "remove"):
        monkeypatch.setattr(place, name, failing(name, getattr(place, name)))
    monkeypatch.setattr(place, "_check_mounted", lambda: None)
    return attempts


def test_a_backup_and_a_restore_outlast_a_short_outage_of_the_place(site: Site, monkeypatch) -> None:
    attempts = fail_requests(site, monkeypatch, errno.EBUSY, times=3)
    job = site.backup(site.snapshot)
    job.upload(data := blob_of(DATA, b"new"), root := tree_of(own=data))
    assert b"new" in site.restore("own", job.commit(root)).contents()
    assert len(attempts) == 5


@pytest.mark.parametrize(
    ("number", "expected"), [(errno.EBUSY, 4), (errno.ENOENT, 1), (errno.EACCES, 1), (errno.ENOSPC, 1)]
)
def test_only_errors_that_may_pass_are_retried_and_not_forever(site: Site, monkeypatch, number, expected) -> None:
    attempts = fail_requests(site, monkeypatch, number, times=9)
    with pytest.raises(StorageError, match=os.strerror(number)):
        site.repository.read_document("snapshots", site.snapshot)
    assert attempts == {"read": expected}


@pytest.mark.parametrize("stalled", ["locks", "snapshots"])
def test_a_backup_fails_if_its_lock_is_removed_while_a_write_stalls(site: Site, monkeypatch, stalled: str) -> None:
    """A prune may have run meanwhile. The controller must learn of a stored snapshot, so that it deletes it."""
    write = site.repository.write_document
    reported = []

    def unlock_and_write(folder: str, value: object) -> str:
        if folder == stalled:
            monkeypatch.undo()
            site.repository.remove_lock(*site.repository.names("locks"))
        return write(folder, value)

    job = site.backup()
    job.uploads.on_snapshot = reported.append
    job.upload(root := tree_of())
    monkeypatch.setattr(site.repository, "write_document", unlock_and_write)
    with pytest.raises(ResticError, match="lost its lock"):
        job.commit(root)
    with pytest.raises(ResticError, match="lost its lock"):
        job.uploads.write_index()
    assert set(site.repository.names("snapshots")) == {site.snapshot, *reported}
    assert site.repository.names("locks") == []


async def test_the_gateway_reports_progress_until_it_calls_the_agent(site: Site, monkeypatch) -> None:
    """Otherwise the controller ends each job whose index and trees take ten minutes to load."""
    loop = asyncio.get_running_loop()
    is_loading = asyncio.Event()
    is_called = asyncio.Event()
    may_continue = threading.Semaphore(0)
    read_blobs = VolumeRepository.read_blobs

    def read_slowly(*arguments):
        loop.call_soon_threadsafe(is_loading.set)
        may_continue.acquire()
        return read_blobs(*arguments)

    async def stream(*_):
        is_called.set()
        yield await loop.create_future()

    async def progress_after(event: asyncio.Event) -> str:
        await event.wait()
        event.clear()
        clock.advance(1)
        await asyncio.sleep(0)
        return gateway.answer(request).jobs[0].progress

    monkeypatch.setattr(VolumeRepository, "read_blobs", read_slowly)
    clock = ManualClock()
    gateway = BackupGateway(SimpleNamespace(stream=stream), clock, SystemRand())
    restore = RestoreVolume(source=SavedVolume(snapshot=site.snapshot, handle="own"))
    request = GatewayJobs(jobs=[VolumeJob(id="1", restore=restore)], settings=site.settings.encode())
    gateway.answer(request)
    texts = []
    for _ in ("the top directory", "the volume"):
        texts.append(await progress_after(is_loading))
        may_continue.release()
    texts.append(await progress_after(is_called))
    gateway.answer(GatewayJobs())
    await asyncio.wait(gateway._tasks)
    assert len(set(texts)) == 3
    assert texts[-1] == ""


@pytest.mark.quick
def test_an_exclusive_lock_is_found_although_its_owner_has_just_replaced_it(site: Site, monkeypatch) -> None:
    old = site.repository.write_document("locks", {"exclusive": True})
    read = site.repository.read_document

    def replace_and_read(folder: str, name: str):
        if name == old:
            site.repository.write_document("locks", {"exclusive": True, "time": "later"})
            site.repository.remove_lock(old)
        return read(folder, name)

    monkeypatch.setattr(site.repository, "read_document", replace_and_read)
    assert SharedLock(site.repository, ManualClock()).finds_exclusive_lock()


@pytest.mark.quick
def test_a_lock_that_cannot_be_read_does_not_count_as_shared(site: Site, monkeypatch) -> None:
    def refuse(*_):
        raise StorageError("the bucket does not answer")

    site.repository.write_document("locks", {"exclusive": True})
    monkeypatch.setattr(site.repository, "read_document", refuse)
    with pytest.raises(StorageError, match="does not answer"):
        SharedLock(site.repository, ManualClock()).finds_exclusive_lock()


@pytest.mark.quick
def test_a_cancelled_backup_stores_no_lock(site: Site) -> None:
    lock = SharedLock(site.repository, ManualClock())
    lock.close()
    with pytest.raises(ResticError, match="cancelled"):
        lock.create()
    assert site.repository.names("locks") == []


@pytest.mark.quick
async def test_no_backup_starts_beside_a_prune_whose_lock_appears_late(site: Site, monkeypatch) -> None:
    """A bucket may list a new lock only after a moment."""
    clock = ManualClock()

    async def show_lock(_seconds: float) -> None:
        site.repository.write_document("locks", {"exclusive": True})
        await asyncio.sleep(0)

    async def run_restic(*_) -> None:
        raise ResticError("the repository is already locked")

    def load_index():
        raise AssertionError("the backup has started")

    monkeypatch.setattr(clock, "sleep", show_lock)
    monkeypatch.setattr(site.repository, "load_index", load_index)
    transfer = VolumeTransfer(Node(), RepositoryGrant(), site.repository, SimpleNamespace(), clock, print)
    with closing(transfer), pytest.raises(ResticError, match="already locked"):
        await transfer.save(SaveVolumes(), SimpleNamespace(run=run_restic), print)
