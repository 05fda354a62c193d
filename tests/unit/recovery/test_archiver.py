"""Acknowledged writes are in the archive after one interval, despite failures and changes of leader. Otherwise the
archive reports a gap."""

from __future__ import annotations

import asyncio
import math
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager
from pathlib import Path
from random import Random
from typing import Any, BinaryIO

import pytest
from prometheus_client import Counter

from controlplane.base.clock import ManualClock
from controlplane.base.errors import NotCoveredError, StorageError
from controlplane.base.limits import RESTORE_REVISIONS
from controlplane.raft.snapshots import read_snapshot_file
from controlplane.recovery import archiver, metrics
from controlplane.recovery.archiver import Archiver
from controlplane.recovery.backup_check import audit
from controlplane.recovery.lost_quorum import TERM_BUMP
from controlplane.recovery.names import ENDS
from controlplane.recovery.object_store import BackupStorage, StoredObject, open_objects
from controlplane.recovery.point_in_time import RestoredState, materialize
from controlplane.recovery.repository import Repository
from controlplane.recovery.saver import Saver
from controlplane.store.snapshot import load, restored_state
from controlplane.store.store import Store
from tests.unit.recovery.support import NAME, T0_MS, FakeLog, InlineWorker, Life


class Killed(BaseException):
    """The process is killed at this point."""


class Objects:
    """A storage folder that counts its operations. On request, it fails or kills the process."""

    def __init__(self, root: Path) -> None:
        self.inner: BackupStorage = open_objects(str(root))
        self.url = self.inner.url
        self.refuse = False
        self.kill_at: int | None = None
        self.steps = 0

    def _step(self) -> None:
        self.steps += 1
        if self.steps == self.kill_at:
            raise Killed
        if self.refuse:
            raise StorageError("the archive is away")

    def listing(self, folder: str, after: str = "") -> list[StoredObject]:
        self._step()
        return self.inner.listing(folder, after)

    def folders(self) -> list[str]:
        return self.inner.folders()

    def read(self, name: str) -> bytes:
        return self.inner.read(name)

    def fetch(self, name: str, target: Path) -> None:
        self.inner.fetch(name, target)

    @contextmanager
    def writing(self, name: str) -> Iterator[BinaryIO]:
        self._step()
        with self.inner.writing(name) as file:
            yield file
            self._step()  # written but not published
        self._step()  # published, but the archiver has not received the result

    def remove(self, *names: str) -> None:
        for name in names:
            self._step()
            self.inner.remove(name)

    def locate(self, name: str) -> str:
        return self.inner.locate(name)


class Rig:
    """An archiver for one history, in virtual time."""

    def __init__(self, tmp_path: Path, life: Life | None = None) -> None:
        self.tmp_path = tmp_path
        self.life = life or Life(tmp_path / "archive")
        self.log = FakeLog(self.life)
        self.clock = ManualClock(wall_ms=T0_MS)
        self.objects = Objects(self.life.root)
        self.archiver = self.another(self.log, self.objects)

    def another(self, log: FakeLog, objects: Objects, name: str = "r1") -> Archiver:
        repository, worker = Repository(objects, NAME), InlineWorker()
        saver = Saver(log, repository, worker, scratch=self.tmp_path / f"scratch-{name}", name=name, clock=self.clock)
        return Archiver(
            log, log.note, repository, saver, worker,
            name=name, interval_s=1.0, clock=self.clock, new_worker=lambda _: InlineWorker(),
        )  # fmt: skip

    @asynccontextmanager
    async def running(self, archiver: Archiver | None = None) -> AsyncIterator[asyncio.Task[None]]:
        task = asyncio.create_task((archiver or self.archiver).run())
        try:
            await self.passes(0.5)
            yield task
        finally:
            task.cancel()
            await asyncio.gather(task, return_exceptions=True)

    async def passes(self, seconds: float, step_s: float = 0.25) -> None:
        for _ in range(round(seconds / step_s)):
            self.clock.advance(step_s)
            for _ in range(20):
                await asyncio.sleep(0)

    def found(self, revision: int | None = None) -> RestoredState:
        return materialize(str(self.life.root), to_revision=revision, scratch=self.tmp_path / "found")

    def check_every_revision(self, sample: int = 1) -> None:
        """Check that each restored state equals the store's state at that revision, and that every revision since the
        first snapshot can be restored.

        ``sample``: check only every n-th revision."""
        first = min(name.revision for name in self.life.repository.snapshots())
        for revision, chain in self.life.chains.items():
            if revision < first or revision % sample:
                continue
            _, chunks = read_snapshot_file(self.found(revision).path)
            store = Store()
            store.restore(chunks)
            assert (store.revision, store.hash_at(store.applied_index)) == (revision, chain)


@pytest.fixture
def rig(tmp_path: Path) -> Rig:
    return Rig(tmp_path)


def count(counter: Counter) -> float:
    return float(counter._value.get())


async def test_what_was_written_is_archived_within_the_interval(rig: Rig) -> None:
    async with rig.running():
        for number in range(20):
            rig.life.put(b"k%d" % number)
            await rig.passes(0.25)
        await rig.passes(0.75)
        assert rig.found().state_hash == rig.life.store.state_hash()
        assert rig.archiver.lag_s() == 0
    rig.check_every_revision()


@pytest.mark.parametrize("after_s", [step / 16 for step in range(12)])
async def test_two_writes_that_come_together_share_a_segment_within_the_interval(rig: Rig, after_s: float) -> None:
    async with rig.running():
        await rig.passes(after_s, 1 / 16)
        for key in (b"a", b"b"):
            rig.life.now_ms = rig.clock.wall_ms()
            rig.life.put(key)
            await rig.passes(1 / 8, 1 / 16)
        await rig.passes(0.5, 1 / 16)
        assert rig.found().state_hash == rig.life.store.state_hash()
    assert len(rig.life.repository.segments()) == 1


async def test_a_follower_archives_nothing_and_goes_on_when_it_leads(rig: Rig) -> None:
    async with rig.running():
        rig.life.put(b"a")
        await rig.passes(1)
    log = FakeLog(rig.life, leads=False)
    async with rig.running(rig.another(log, rig.objects, "r2")):
        rig.life.put(b"b")
        await rig.passes(2)
        assert rig.found().revision == 2
        log.leads = True
        await rig.passes(1)
    found = rig.found()
    assert found.revision == 3
    assert len(rig.life.repository.snapshots()) == 1


async def test_two_that_archive_at_once_do_no_harm(rig: Rig) -> None:
    rig.life.put(b"before")
    other = rig.another(FakeLog(rig.life), Objects(rig.life.root), "r2")
    async with rig.running(), rig.running(other):
        for number in range(8):
            rig.life.put(b"k%d" % number)
            await rig.passes(0.5)
        await rig.passes(1)
    rig.check_every_revision()


async def test_while_the_archive_is_away_its_lag_shows_and_nothing_is_lost(rig: Rig) -> None:
    async with rig.running():
        rig.objects.refuse = True
        failures = count(metrics.ARCHIVE_FAILURES)
        rig.life.now_ms = rig.clock.wall_ms()
        for number in range(50):
            rig.life.put(b"k%d" % number)
        await rig.passes(60, step_s=0.5)
        assert rig.archiver.lag_s() > 50
        assert 3 < count(metrics.ARCHIVE_FAILURES) - failures < 12  # the intervals between retries grow
        rig.objects.refuse = False
        await rig.passes(31)
        assert rig.archiver.lag_s() == 0
    rig.check_every_revision()


async def test_a_log_that_no_longer_reaches_back_begins_anew_with_a_snapshot_and_says_so(rig: Rig) -> None:
    async with rig.running():
        gaps = count(metrics.ARCHIVE_GAPS)
        rig.objects.refuse = True
        for number in range(5):
            rig.life.put(b"k%d" % number)
        await rig.passes(5)
        rig.log.begins = rig.life.index  # the log was compacted meanwhile
        rig.life.put(b"last")
        rig.objects.refuse = False
        await rig.passes(31)
        assert count(metrics.ARCHIVE_GAPS) == gaps + 1
    assert rig.found().revision == rig.life.store.revision
    with pytest.raises(NotCoveredError, match="revision 4 is not covered"):
        rig.found(4)


@pytest.mark.parametrize("is_repaired", [True, False])
async def test_retry_now_skips_the_delay_and_updates_the_failure(rig, is_repaired):
    async with rig.running():
        rig.objects.refuse = True
        rig.life.put(b"k")
        await rig.passes(40)
        rig.objects.refuse, steps = not is_repaired, rig.objects.steps
        await asyncio.wait_for(rig.archiver.retry_now(), 5)
        assert rig.objects.steps > steps
        assert rig.archiver.failure == ("" if is_repaired else "the archive is away")
        assert (rig.archiver.revision == rig.life.store.revision) == is_repaired


async def test_a_first_snapshot_is_gone_on_from_even_if_a_later_one_is_there(rig: Rig) -> None:
    """The schedule may create a snapshot between the archive's first snapshot and its first segment."""
    gaps = count(metrics.ARCHIVE_GAPS)
    rig.life.save()
    rig.life.put(b"between")
    rig.life.save()
    rig.life.put(b"after")
    async with rig.running():
        await rig.passes(1)
    assert [name.first for name in rig.life.repository.segments()] == [2]
    assert count(metrics.ARCHIVE_GAPS) == gaps
    rig.check_every_revision()


async def test_behind_a_gap_it_goes_on_from_a_snapshot_that_is_there(rig: Rig) -> None:
    gaps = count(metrics.ARCHIVE_GAPS)
    rig.life.save()
    rig.life.put(b"archived")
    rig.life.archive(2, 2)
    rig.life.put(b"lost")
    rig.life.put(b"kept")
    rig.life.save()
    rig.life.put(b"later")
    rig.life.save()
    rig.log.begins = 4
    async with rig.running():
        await rig.passes(1)
    assert [name.first for name in rig.life.repository.segments()] == [2, 5]
    assert len(rig.life.repository.snapshots()) == 3
    assert count(metrics.ARCHIVE_GAPS) == gaps + 1


async def test_another_history_is_not_gone_on_with(tmp_path: Path) -> None:
    old = Life(tmp_path / "archive")
    old.save()
    old.put(b"a")
    old.put(b"lost with the majority")
    old.archive(2, 3)
    rig = Rig(tmp_path, Life(tmp_path / "archive"))
    rig.life.put(b"a")
    rig.life.term = 7
    rig.life.put(b"written after the recovery")
    async with rig.running():
        await rig.passes(1)
        rig.life.put(b"and more")
        await rig.passes(1)
    found = rig.found()
    assert (found.revision, found.term, found.state_hash) == (4, 7, rig.life.store.state_hash())


async def test_a_recovered_history_is_told_from_the_lost_one_that_went_further(tmp_path: Path) -> None:
    """The lost majority had reached a later term, and had entries that the survivor never received."""
    survivors_term = 6
    old = Life(tmp_path / "archive", term=survivors_term)
    old.put(b"a")
    old.term = survivors_term + 2
    for number in range(4):
        old.put(b"lost with the majority %d" % number)
    old.save()
    old.archive(2, old.index)
    rig = Rig(tmp_path, Life(tmp_path / "archive", term=survivors_term))
    rig.life.put(b"a")
    rig.life.term = survivors_term + TERM_BUMP + 1  # the term after the recovery, plus one for the election
    rig.life.put(b"written after the recovery")
    async with rig.running():
        await rig.passes(1)
        rig.life.put(b"and more")
        await rig.passes(1)
    found = rig.found()
    assert found.state_hash == rig.life.store.state_hash()


@pytest.mark.quick
@pytest.mark.parametrize("segments", [1, 3])
@pytest.mark.parametrize("has_snapshot", [False, True], ids=["the archiver saves first", "the schedule saves first"])
async def test_the_loss_of_the_last_segment_before_a_recovery_is_found(
    tmp_path: Path, segments: int, has_snapshot: bool
) -> None:
    """Regression: that segment looked like writes that the lost cluster had never archived."""
    life = Life(tmp_path / "archive")
    life.save()
    files = [life.archive(life.put(b"k").index, life.index) for _ in range(segments)]
    last = life.index
    life.put(b"never archived")
    state = restored_state(load(life.store.snapshot()), revision_bump=RESTORE_REVISIONS, applied_index=life.index + 1)
    life.store.restore(state)
    life.entries.clear()
    life.term += TERM_BUMP
    life.no_op()
    if has_snapshot:
        life.save()
    rig = Rig(tmp_path, life)
    async with rig.running():
        life.put(b"after the recovery")
        await rig.passes(1)
    assert audit(life.repository, tmp_path).problems == []
    files[-1].unlink()
    assert audit(life.repository, tmp_path).problems == [f"the log has a gap: entries {last} to {last} are missing"]


@pytest.mark.quick
async def test_archiving_continues_if_the_end_of_the_earlier_log_cannot_be_marked(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    life = Life(tmp_path / "archive")
    life.save()
    life.archive(life.put(b"k").index, life.index)
    life.put(b"never archived")
    life.entries.clear()
    life.no_op()
    (life.root / str(NAME) / ENDS).touch()
    rig = Rig(tmp_path, life)
    async with rig.running():
        life.put(b"after the gap")
        await rig.passes(1)
    assert rig.found().state_hash == life.store.state_hash()
    assert "event=archive_end_not_marked" in caplog.text


async def test_what_is_not_durable_is_not_archived(rig: Rig) -> None:
    rig.log.undurable = 1
    rig.life.put(b"a")
    async with rig.running():
        await rig.passes(1)
        assert rig.life.repository.snapshots() == []
        rig.log.undurable = 0
        await rig.passes(1)
        assert rig.found().revision == 2
        rig.log.undurable = 1
        rig.life.put(b"b")
        await rig.passes(2)
        assert rig.found().revision == 2


async def test_small_segments_are_put_together(rig: Rig) -> None:
    async with rig.running():
        for number in range(6):
            rig.life.put(b"k%d" % number)
            await rig.passes(1)
        assert len(rig.life.repository.segments()) == 6
        await rig.passes(300, step_s=10)
        (pack,) = rig.life.repository.segments()
        assert pack.packed
        rig.life.put(b"more")
        await rig.passes(1)
    assert len(rig.life.repository.segments()) == 2
    rig.check_every_revision()


async def test_a_steady_stream_is_a_segment_a_period_and_not_more(rig: Rig, monkeypatch: pytest.MonkeyPatch) -> None:
    """New entries that arrive while a segment is published wait for the next period."""
    save = Repository.save_segment

    def slow(*args: Any) -> Any:
        rig.life.put(b"meanwhile")
        return save(*args)

    monkeypatch.setattr(Repository, "save_segment", slow)
    async with rig.running():
        rig.life.put(b"first")
        await rig.passes(5)
        assert 5 <= len(rig.life.repository.segments()) <= 8


async def test_what_was_missed_comes_in_one_go(rig: Rig, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(archiver, "_SEGMENT_ENTRIES", 20)
    async with rig.running():
        for _ in range(45):
            rig.life.no_op()
        await rig.passes(0.75)
        assert [name.last - name.first + 1 for name in rig.life.repository.segments()] == [20, 20, 5]


@pytest.mark.provokes("ZeroDivisionError")
async def test_a_defect_in_the_archive_does_not_end_it(rig: Rig, monkeypatch: pytest.MonkeyPatch) -> None:
    async with rig.running() as task:
        monkeypatch.setattr(Repository, "save_segment", lambda *_: 1 / 0)
        rig.life.put(b"a")
        await rig.passes(1)
        assert not task.done()
        monkeypatch.undo()
        await rig.passes(31)
    assert rig.found().revision == 2


async def test_killed_at_any_step_it_leaves_only_what_was(tmp_path: Path) -> None:
    """One archiver is killed at its n-th step, and the next one continues. After each such death, every revision can be
    restored unchanged."""
    step = 0
    while True:
        step += 1
        rig = Rig(tmp_path / str(step))
        random = Random(step)
        rig.objects.kill_at = step
        killed = False
        task = asyncio.create_task(rig.archiver.run())
        for _ in range(8):
            rig.life.live(random.randrange(1 << 30), 2)
            await rig.passes(0.5)
        await rig.passes(360, step_s=60)  # long enough to combine segments too
        if task.done():
            killed = isinstance(task.exception(), Killed)
        else:
            task.cancel()
            await asyncio.gather(task, return_exceptions=True)
        async with rig.running(rig.another(rig.log, Objects(rig.life.root), "r2")):
            rig.life.live(step, 2)
            await rig.passes(2)
        rig.check_every_revision(sample=4)
        assert rig.found().state_hash == rig.life.store.state_hash()
        if not killed:
            break
    assert step > 20


async def test_a_replica_that_does_not_archive_knows_no_bound_for_the_lag(rig: Rig) -> None:
    """Regression: followers, and a leader without an archive, reported a lag of 0, as if no data could be lost."""
    rig.log.leads = False
    async with rig.running():
        assert rig.archiver.lag_s() == math.inf
        rig.log.leads = True
        await rig.passes(2)
        assert rig.archiver.lag_s() == 0
    assert rig.archiver.lag_s() == math.inf


async def test_a_new_leader_does_not_count_the_lag_of_a_failing_archive_from_zero(rig: Rig) -> None:
    rig.objects.refuse = True
    rig.life.put(b"a")
    await rig.passes(100, step_s=10)
    async with rig.running():
        assert rig.archiver.lag_s() >= 100


async def test_the_lag_counts_applied_writes_that_the_slow_disk_of_the_leader_lacks(rig: Rig) -> None:
    async with rig.running():
        rig.life.now_ms = rig.clock.wall_ms()
        rig.life.put(b"a")
        rig.log.undurable = 1
        await rig.passes(5)
        assert rig.archiver.lag_s() == pytest.approx(5, abs=0.1)


def refuse_writes(_name: str) -> None:
    raise StorageError("the archive is full")


async def test_lag_is_infinite_while_the_archive_has_only_entries_from_before_a_recovery(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Regression: the lag was 0, because the archive had higher indexes than the log."""
    old = Life(tmp_path / "archive")
    old.save()
    for number in range(4):
        old.put(b"lost with the majority %d" % number)
    old.archive(2, old.index)
    rig = Rig(tmp_path, Life(tmp_path / "archive"))
    rig.life.term += TERM_BUMP
    rig.life.put(b"written after the recovery")
    monkeypatch.setattr(rig.objects, "writing", refuse_writes)
    async with rig.running():
        await rig.passes(5)
        assert rig.archiver.lag_s() == math.inf


async def test_segments_without_a_snapshot_are_no_copy(rig: Rig, monkeypatch: pytest.MonkeyPatch) -> None:
    """Regression: after one failed attempt to save the missing snapshot, there was no other, and the lag was 0."""
    rig.life.put(b"a")
    rig.life.archive(1, rig.life.index)
    monkeypatch.setattr(rig.objects, "writing", refuse_writes)
    async with rig.running():
        await rig.passes(5)
        assert rig.archiver.lag_s() == math.inf
        monkeypatch.undo()
        await rig.passes(31)
        assert rig.archiver.lag_s() == 0
    assert rig.found().state_hash == rig.life.store.state_hash()
