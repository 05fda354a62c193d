"""Housekeeping in a slow bucket neither delays the archive nor leaves a gap in it. The tests use virtual time."""

from __future__ import annotations

import asyncio
import contextlib
from collections import Counter
from pathlib import Path
from random import Random

import fsspec.core
import greenlet
import pytest

from controlplane.base.errors import StorageError
from controlplane.base.rand import SeededRand
from controlplane.raft.types import LogTail
from controlplane.recovery import archiver, object_store
from controlplane.recovery.archiver import AppliedEntryNote, Archiver
from controlplane.recovery.backups import SnapshotSchedule
from controlplane.recovery.config import KeepRules
from controlplane.recovery.names import RestoreTarget, SegmentName, SnapshotName
from controlplane.recovery.point_in_time import restore_state
from controlplane.recovery.repository import Repository
from controlplane.recovery.saver import Saver
from tests.sim.volumes.clock import VirtualLoop
from tests.unit.recovery.support import NAME, FakeLog, InlineWorker, Life

PAGE = 1_000


class VirtualWorker(InlineWorker):
    """Runs one job at a time. A request to the bucket suspends the job, as it would suspend a thread."""

    def __init__(self, _name=""):
        self._turn = asyncio.Lock()

    async def run(self, job, *, patience_s=0.0):
        async with self._turn:
            thread = greenlet.greenlet(job)
            result = thread.switch()
            while not thread.dead:
                await asyncio.sleep(result)
                result = thread.switch()
            return result


class SlowS3:
    """The part of s3fs that the archive uses. It notes when each entry arrives, and which entries it loses."""

    def __init__(self, loop):
        self.loop = loop
        self.close_session = None
        self.objects = {}
        self.delay_s = lambda: 0.2
        self.fails = lambda: False
        self.requests = Counter()
        self.archived_ms = {}
        self.lost = []
        self._copies = Counter()

    @contextlib.contextmanager
    def _request(self, kind, seconds=0.0):
        """A request takes effect when it ends. It may fail before or after that."""
        self.requests[kind] += 1
        if (caller := greenlet.getcurrent().parent) is not None:
            caller.switch(self.delay_s() + seconds)
        if self.fails():
            raise OSError("the request was lost")
        yield
        if self.fails():
            raise OSError("the answer was lost")

    def split_path(self, path):
        return "bucket", path.partition("/")[2], None

    def invalidate_cache(self):
        """There is no cache."""

    def _page(self, prefix, after):
        with self._request("list"):
            keys = sorted(key for key in self.objects if key.startswith(prefix) and key > after)[:PAGE]
            return [{"Key": key, "Size": len(self.objects[key])} for key in keys]

    def ls(self, path, detail):
        found = []
        while len(page := self._page(self.split_path(path)[1], found[-1]["Key"] if found else "")) == PAGE:
            found += page
        return [{"type": "file", "name": one["Key"], "size": one["Size"]} for one in found + page]

    def call_s3(self, method, **request):
        if method == "list_objects_v2":
            page = self._page(request["Prefix"], request.get("ContinuationToken", request["StartAfter"]))
            return {
                "Contents": page,
                "IsTruncated": len(page) == PAGE,
                "NextContinuationToken": page and page[-1]["Key"],
            }
        with self._request("delete", 0.005 * len(request["Delete"]["Objects"])):
            for one in request["Delete"]["Objects"]:
                self._delete(one["Key"])
        return {}

    def rm_file(self, path):
        with self._request("delete"):
            self._delete(self.split_path(path)[1])

    def put_file(self, local, path, **_):
        key, data = self.split_path(path)[1], Path(local).read_bytes()
        with self._request("put"):
            for index in entries_in(key) if key not in self.objects else ():
                self._copies[index] += 1
                self.archived_ms.setdefault(index, self.loop.wall_ms())
            self.objects[key] = data

    def cat_file(self, path, **_):
        with self._request("get"):
            return self.objects[self.split_path(path)[1]]

    def get_file(self, path, local, **_):
        Path(local).write_bytes(self.cat_file(path))

    def _delete(self, key):
        if self.objects.pop(key, None) is None:
            return
        self._copies.subtract(entries_in(key))
        if gone := [index for index in entries_in(key) if not self._copies[index]]:
            manifests = (name.rpartition("/")[2] for name in self.objects if name.endswith(".json"))
            oldest = min(SnapshotName.parse(name.removesuffix(".json")).index for name in manifests)
            self.lost += [index for index in gone if index > oldest]


def entries_in(key):
    name = SegmentName.parse(key.rpartition("/")[2])
    return range(name.first, name.last + 1) if name else ()


class LongLog(FakeLog):
    """A log that stays quick with thousands of entries. The first entry has the index 2."""

    def tail(self, after, *, entries_max, bytes_max):
        return LogTail(1, tuple((one.index, 1, one.batch) for one in self.life.entries[after - 1 :][:entries_max]))

    def note(self, index):
        if index > self.life.index:
            return None
        entry = self.life.entries[index - 2]
        return AppliedEntryNote(entry.applied_at_ms, entry.revision, entry.state_hash)


class Site:
    """Replicas that archive to one bucket, while a client writes twice a second."""

    def __init__(self, loop, folder, monkeypatch):
        self.loop = loop
        self.folder = folder
        self.life = Life(folder / "unused")
        self.s3 = SlowS3(loop)
        self.tasks = []
        monkeypatch.setattr(fsspec.core, "url_to_fs", lambda *_, **__: (self.s3, "bucket/place"))
        monkeypatch.setattr(object_store, "_options", lambda *_: {})
        self.repository = Repository(object_store.open_objects("s3://bucket/place", scratch=folder), NAME)

    def start_replica(self, *, leads, snapshot_every_s):
        """Return the replica's log, and its tasks."""
        log, loop, name = LongLog(self.life, leads=leads), self.loop, f"r{len(self.tasks)}"

        def tools(part):
            worker, scratch = VirtualWorker(), self.folder / f"{name}-{part}"
            return self.repository, Saver(log, self.repository, worker, scratch=scratch, name=name, clock=loop), worker

        parts = (
            Archiver(log, log.note, *tools("log"), name=name, interval_s=1.0, clock=loop, new_worker=VirtualWorker),
            SnapshotSchedule(
                *tools("schedule"), every_s=snapshot_every_s, keep=KeepRules(last=2), clock=loop, rand=SeededRand(name)
            ),
        )
        tasks = [loop.create_task(part.run()) for part in parts]
        self.tasks += tasks
        return log, tasks

    async def write(self, seconds):
        for _ in range(2 * seconds):
            self.life.now_ms = self.loop.wall_ms() - 10
            self.life.put(b"key")
            await asyncio.sleep(0.501)  # so that writes come at every phase of the archiver's period

    def longest_delay_s(self, entries):
        return max(self.s3.archived_ms[one.index] - one.applied_at_ms for one in entries) / 1000

    def restore(self):
        return restore_state(self.repository, RestoreTarget(), self.folder / "restored")


@pytest.fixture
def site(tmp_path, monkeypatch):
    with asyncio.Runner(loop_factory=VirtualLoop) as runner:
        made = Site(runner.get_loop(), tmp_path, monkeypatch)
        made.run = runner.run
        yield made


@pytest.mark.slow
def test_every_write_of_an_hour_is_archived_within_about_a_second(site, monkeypatch):
    """Regression: each merge stopped the archive for 80 s, and a new leader first listed the whole log twice."""
    monkeypatch.setattr(archiver, "_RECENT_ENTRIES", 900)
    site.s3.objects = {f"place/{NAME}/log/{0:016x}-of-the-last-week-{number}": b"" for number in range(2_500)}

    async def hour():
        logs = [site.start_replica(leads=not number, snapshot_every_s=900)[0] for number in range(3)]
        await site.write(1_800)
        for number in range(1, 6):
            for log in logs:
                log.leads = log is logs[number % 3]
            await site.write(360)
        await asyncio.sleep(1)

    site.run(hour())
    assert site.longest_delay_s(site.life.entries[20:3_590]) <= 1.0
    assert site.longest_delay_s(site.life.entries[3_590:]) <= 1.3  # with changes of leader
    assert 10 < site.s3.requests["delete"] < 40
    assert not any(2 in entries_in(key) for key in site.s3.objects), "retention has removed nothing"
    assert site.s3.lost == []


@pytest.mark.parametrize("seed", range(4))
def test_merges_and_retention_leave_no_gap_under_random_faults(site, monkeypatch, seed):
    """Requests fail or come late, replicas die or lead at the same time, and a restore reads meanwhile."""
    monkeypatch.setattr(archiver, "_PACK_S", 5.0)
    random = Random(seed)
    site.s3.delay_s = lambda: random.choice((0.01, 0.05, 0.2, 0.2, random.uniform(0, 3)))
    site.s3.fails = lambda: random.random() < 0.03
    missed = []

    async def read():
        while True:
            await asyncio.sleep(5)
            archived = max(site.s3.archived_ms, default=0)
            with contextlib.suppress(StorageError):
                if archived and (found := await VirtualWorker().run(site.restore)).index < archived:
                    missed.append(found.notes)

    async def history():
        site.tasks.append(asyncio.create_task(read()))
        replicas = [site.start_replica(leads=True, snapshot_every_s=90) for _ in range(2)]
        for _ in range(20):
            await site.write(random.randrange(5, 25))
            for task in replicas.pop(random.randrange(2))[1]:
                task.cancel()
            replicas[0][0].leads = random.random() < 0.5
            replicas.append(site.start_replica(leads=True, snapshot_every_s=90))
        site.s3.fails = lambda: False
        await asyncio.sleep(60)

    site.run(history())
    assert site.s3.lost == []
    assert missed == []
    assert site.restore().state_hash == site.life.store.state_hash()
