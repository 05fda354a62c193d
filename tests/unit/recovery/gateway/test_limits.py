"""The limits of the gateway. The tests lower most of them."""

from __future__ import annotations

import asyncio
import random
from contextlib import closing
from types import SimpleNamespace

import pytest

from controlplane.base.clock import ManualClock
from controlplane.base.formats import compression
from controlplane.base.limits import MIB
from controlplane.base.rand import SystemRand
from controlplane.client.restic.command import ResticError
from controlplane.kube.backups import JOB_WAITS
from controlplane.pb.k8s.core_v1_pb2 import Node
from controlplane.pb.quarterdeck.internal.v1.backup_gateway_pb2 import GatewayJobs
from controlplane.pb.quarterdeck.v1.backup_pb2 import (
    RepositoryGrant,
    RepositoryRequest,
    RestoreVolume,
    SavedVolume,
    VolumeJob,
)
from controlplane.recovery.gateway import jobs, restic_format, transfer, uploads, view
from controlplane.recovery.gateway.restic_format import DATA, TREE
from tests.unit.recovery.gateway.site import NONCE, OWN, Site, blob_of, tree_of


def test_a_job_has_a_limited_number_of_blobs(site: Site, monkeypatch) -> None:
    monkeypatch.setattr(uploads, "_BLOBS_MAX", 2)
    job = site.backup()
    job.upload(blob_of(DATA, b"1"), blob_of(DATA, b"2"))
    with pytest.raises(ResticError, match="more than 2 blobs"):
        job.upload(blob_of(DATA, b"3"))


def test_too_many_references_end_an_upload_before_it_is_stored(site: Site, monkeypatch) -> None:
    monkeypatch.setattr(uploads, "_BLOBS_MAX", 2)
    before = site.files()
    with pytest.raises(ResticError, match="more than 2 blobs"):
        site.backup().upload(tree_of(**{name: blob_of(DATA, name.encode()) for name in "abc"}))
    assert site.files() == before


def test_the_lists_of_files_take_limited_space(site: Site, monkeypatch) -> None:
    monkeypatch.setattr(view, "_SPOOL_BYTES_MAX", MIB)
    job = site.backup()
    job.upload(blob_of(TREE, b"{}".ljust(MIB // 2)))
    with pytest.raises(ResticError, match="take more than 1 MiB"):
        job.upload(blob_of(TREE, b"{}".rjust(MIB // 2)))


@pytest.mark.parametrize("compress", [False, True])
def test_a_large_snapshot_is_refused(site: Site, compress: bool) -> None:
    job = site.backup()
    job.upload(root := tree_of())
    snapshot = restic_format.document({"tree": root[0].name[1:].hex(), "more": "x" * MIB}, compress=compress)
    with pytest.raises(ResticError, match=f"{MIB} bytes"):
        job.send("POST", "snapshots/any", job.key.encrypt(snapshot, NONCE))


def test_the_limit_of_a_directory_applies_to_uploads_but_not_to_existing_backups(site: Site, monkeypatch) -> None:
    monkeypatch.setitem(uploads._CONTENT_BYTES_MAX, TREE, 5)
    assert OWN in site.restore("own").contents()
    with pytest.raises(ResticError, match="too many entries; split it"):
        site.backup().upload(tree_of())


def test_the_trees_of_a_pack_have_a_limited_size_together(site: Site, monkeypatch) -> None:
    monkeypatch.setattr(uploads, "_PACK_TREES_BYTES_MAX", MIB)
    trees = [blob_of(TREE, b"{}".ljust(MIB // 2 + extra)) for extra in (1, 2)]
    site.backup().upload(trees[0])
    with pytest.raises(ResticError, match="more than 1 MiB of lists"):
        site.backup().upload(*trees)


def test_a_pack_cannot_grow_without_limit_when_it_is_compressed_anew(site: Site, monkeypatch) -> None:
    monkeypatch.setattr(uploads, "_STORED_BYTES_MAX", MIB)
    content = random.Random(1).randbytes(MIB + 1)
    blob = blob_of(DATA, content)[0]._replace(content_bytes=len(content))
    with pytest.raises(ResticError, match="more than 1 MiB"):
        site.backup().upload((blob, compression.compress(content)))


def test_a_large_tree_waits_for_that_of_another_job_and_a_small_one_does_not(site: Site, monkeypatch) -> None:
    monkeypatch.setattr(restic_format, "_LARGE_BYTES", 1_000)
    parse = restic_format.references_of
    was_locked = {}

    def note_lock(tree: bytes) -> set[bytes]:
        was_locked[len(tree)] = restic_format._large_blob_lock.locked()
        return parse(tree)

    monkeypatch.setattr(restic_format, "references_of", note_lock)
    site.backup().upload(blob_of(TREE, b"{}"), blob_of(TREE, b"{}".ljust(2_000)))
    assert was_locked == {2: False, 2_000: True}


async def test_a_request_has_a_limited_size(site: Site, monkeypatch) -> None:
    async def stream(*_):
        for _ in range(2):
            yield RepositoryRequest(data=bytes(MIB))

    monkeypatch.setattr(transfer, "PACK_BYTES_MAX", MIB)
    agents = SimpleNamespace(stream=stream)
    job = transfer.VolumeTransfer(Node(), RepositoryGrant(), site.repository, agents, ManualClock(), lambda _: None)
    with closing(job), pytest.raises(ResticError, match="a file of more than 1 MiB"):
        await job.restore(SavedVolume(snapshot=site.snapshot, handle="own"))


async def test_further_jobs_wait_until_a_transfer_ends(site: Site, monkeypatch) -> None:
    started: asyncio.Queue[str] = asyncio.Queue()

    async def run_forever(_gateway, _node, job, *_):
        started.put_nowait(job.id)
        await asyncio.Event().wait()

    def waiting(ids: str) -> list[str]:
        listed = [VolumeJob(id=one, restore=RestoreVolume()) for one in ids]
        statuses = gateway.answer(GatewayJobs(jobs=listed, settings=site.settings.encode())).jobs
        return [one.id for one in statuses if one.progress == JOB_WAITS]

    monkeypatch.setattr(jobs, "_TRANSFERS_AT_ONCE", 2)
    monkeypatch.setattr(jobs.BackupGateway, "_transfer", run_forever)
    gateway = jobs.BackupGateway(None, ManualClock(), SystemRand())
    waiting("abc")
    assert [await started.get(), await started.get()] == ["a", "b"]
    assert waiting("abc") == ["c"]
    waiting("bc")
    assert await started.get() == "c"
    assert waiting("bc") == []
    waiting("")
    await asyncio.wait(gateway._tasks)
