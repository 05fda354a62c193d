"""Scheduled snapshots: one for each period and location, however many replicas there are. Old ones are deleted, and
failures are counted."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import pytest

from controlplane.base.clock import ManualClock
from controlplane.base.errors import StorageError
from controlplane.base.rand import SeededRand
from controlplane.recovery import metrics
from controlplane.recovery.backups import SnapshotSchedule
from controlplane.recovery.config import KeepRules
from controlplane.recovery.repository import Repository
from controlplane.recovery.saver import Saver, Worker
from tests.unit.recovery.support import T0_MS, FakeLog, InlineWorker, Life


class Rig:
    def __init__(self, tmp_path: Path) -> None:
        self.tmp_path = tmp_path
        self.life = Life(tmp_path / "archive")
        self.clock = ManualClock(wall_ms=T0_MS)

    def schedule(self, name: str, keep: KeepRules | None = None) -> SnapshotSchedule:
        log, worker = FakeLog(self.life, leads=False), InlineWorker()
        saver = Saver(log, self.life.repository, worker, scratch=self.tmp_path / name, name=name, clock=self.clock)
        return SnapshotSchedule(
            self.life.repository,
            saver,
            worker,
            every_s=900,
            keep=keep or KeepRules(last=3),
            clock=self.clock,
            rand=SeededRand(name),
        )

    @asynccontextmanager
    async def running(self, *names: str) -> AsyncIterator[None]:
        tasks = [asyncio.create_task(self.schedule(name).run()) for name in names]
        try:
            yield
            assert not any(task.done() for task in tasks)
        finally:
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)

    async def passes(self, seconds: float, step_s: float = 5.0) -> None:
        for _ in range(round(seconds / step_s)):
            self.clock.advance(step_s)
            self.life.now_ms = self.clock.wall_ms()
            self.life.put(b"k")
            for _ in range(20):
                await asyncio.sleep(0)


async def test_replicas_that_share_a_place_save_one_a_period(tmp_path: Path) -> None:
    rig = Rig(tmp_path)
    async with rig.running("r1", "r2", "r3"):
        await rig.passes(15)
        assert len(rig.life.repository.snapshots()) == 1
        await rig.passes(990)
        times = [name.created_at_ms for name in rig.life.repository.snapshots()]
        assert len(times) == 2
        assert abs(times[0] - times[1] - 900_000) <= 90_000 + 15_000
        assert metrics.SNAPSHOT_LAST_SUCCESS._value.get() >= times[0] / 1000
        await rig.passes(5 * 990)
    assert len(rig.life.repository.snapshots()) == 3  # the older ones were deleted


async def test_a_failure_is_counted_logged_and_tried_again(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    rig = Rig(tmp_path)

    def refuse(*_: object, **__: object) -> None:
        raise StorageError("the bucket is away")

    failures = metrics.SNAPSHOT_FAILURES._value.get()
    monkeypatch.setattr(Repository, "publish", refuse)
    async with rig.running("r1"):
        await rig.passes(60)
        assert rig.life.repository.snapshots() == []
        assert metrics.SNAPSHOT_FAILURES._value.get() >= failures + 2
        assert "event=backup-failed" in caplog.text
        assert "the bucket is away" in caplog.text
        assert list((tmp_path / "r1").iterdir()) == []
        monkeypatch.undo()
        await rig.passes(60)
        assert len(rig.life.repository.snapshots()) == 1


@pytest.mark.quick
async def test_a_store_that_hangs_holds_up_nobody() -> None:
    """The worker gives up on the operation, refuses the next ones at once, and does not delay the end of the
    process."""
    worker, hangs = Worker("hanging"), threading.Event()
    with pytest.raises(StorageError, match="has not responded"):
        await worker.run(lambda: hangs.wait(30), patience_s=0.01)
    with pytest.raises(StorageError, match="an earlier request is still waiting"):
        await worker.run(lambda: None)
    (thread,) = [thread for thread in threading.enumerate() if thread.name == "hanging"]
    assert thread.daemon
    hangs.set()
    async with asyncio.timeout(60):
        while True:
            try:
                assert await worker.run(lambda: 7) == 7  # the store answers again
                break
            except StorageError:
                await asyncio.sleep(0)
    worker.close()
    await asyncio.to_thread(thread.join, 60)
    assert not thread.is_alive()


async def test_a_worker_hands_back_results_and_errors() -> None:
    worker = Worker("working")
    try:
        assert await worker.run(lambda: 7) == 7
        with pytest.raises(ZeroDivisionError):
            await worker.run(lambda: 1 // 0)
    finally:
        worker.close()


async def test_a_clock_that_jumps_forwards_expires_no_daily_snapshot(tmp_path: Path) -> None:
    rig = Rig(tmp_path)

    async def save_after(seconds: float, schedule: SnapshotSchedule) -> None:
        await rig.passes(seconds, step_s=seconds)
        await schedule.turn()

    daily = KeepRules(last=1, daily=3)
    running = rig.schedule("r1", daily)
    for _ in range(4):
        await save_after(86_400, running)
    kept = set(rig.life.repository.snapshots())
    assert len(kept) == 3
    await save_after(400 * 86_400, rig.schedule("r1", daily))  # a new process cannot tell a jump from an outage
    assert kept < set(rig.life.repository.snapshots())
