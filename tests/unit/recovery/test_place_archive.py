"""The leader reports the present state of the place, for ``qd backup now`` and after a restore."""

from __future__ import annotations

import asyncio
from dataclasses import replace
from unittest.mock import AsyncMock, Mock

import pytest

from controlplane.base.clock import ManualClock
from controlplane.base.limits import RESTORE_REVISIONS
from controlplane.base.rand import SeededRand
from controlplane.kube.backups import BackupRequests, BackupSettings, BackupStatus
from controlplane.recovery import place_archive
from controlplane.recovery.encryption import new_identity
from controlplane.recovery.place import BackupPlace
from controlplane.recovery.place_archive import ArchivedReplica, PlaceArchive
from tests.unit.node.virtual import VirtualClock
from tests.unit.recovery.support import CLUSTER, NAME, T0_MS, FakeLog, InlineWorker, Life


async def test_a_backup_succeeds_as_soon_as_the_place_is_mounted(tmp_path, monkeypatch):
    clock, log, status = ManualClock(wall_ms=T0_MS), FakeLog(Life(tmp_path / "unused")), BackupStatus.of({})
    settings = BackupSettings(place=str(tmp_path / "place"), place_id="one", key=new_identity())
    founding, write_status = Mock(find=AsyncMock(return_value=NAME), keep=lambda _: asyncio.Event().wait()), AsyncMock()
    monkeypatch.setattr(place_archive, "FoundingKey", Mock(return_value=founding))
    monkeypatch.setattr(place_archive, "Worker", lambda _: InlineWorker())
    monkeypatch.setattr(place_archive, "is_trial_due", Mock(return_value=False))
    monkeypatch.setattr(place_archive, "list_objects", AsyncMock(return_value=[]))
    monkeypatch.setattr(place_archive, "write_status", write_status)
    replica = ArchivedReplica("r1", CLUSTER, log, Mock(note=log.note), Mock(), tmp_path / "scratch")
    archive = PlaceArchive(settings, replica, AsyncMock(), lambda: status, clock=clock, rand=SeededRand("r1"))

    async def last_report_after(seconds):
        for _ in range(4 * seconds):
            clock.advance(0.25)
            for _ in range(20):
                await asyncio.sleep(0)
        return write_status.call_args.args[2]

    running = asyncio.create_task(archive.run())
    try:
        assert "mount the backup location" in (await last_report_after(40)).failures["objects"]
        BackupPlace(settings).mark()
        status = replace(status, requests=BackupRequests(objects=1))
        answer = await last_report_after(1)
        assert (answer.request, answer.failures) == (1, {})
        monkeypatch.setattr(clock, "wall_ms", lambda: T0_MS - 86_400_000)
        assert (await last_report_after(1)).checked_ms == clock.wall_ms(), "the reports wait for the earlier time"
    finally:
        running.cancel()
        await asyncio.gather(running, return_exceptions=True)


@pytest.mark.quick
async def test_the_first_archived_revision_after_a_restore_is_reported_at_once(monkeypatch):
    clock, write_status = VirtualClock(), AsyncMock()
    monkeypatch.setattr(place_archive, "write_status", write_status)
    archiver = Mock(revision=5, failure="", lag_s=lambda: 0.0)
    archive = PlaceArchive(BackupSettings(), Mock(), Mock(), lambda: BackupStatus.of({}), clock=clock, rand=Mock())
    reporting = asyncio.create_task(archive._report(archiver, Mock(failure="")))
    for revision in (5, 6, 6 + RESTORE_REVISIONS, 7 + RESTORE_REVISIONS):
        archiver.revision = revision
        await clock.run_for(1)
    reporting.cancel()
    await asyncio.gather(reporting, return_exceptions=True)
    assert [call.args[2].revision for call in write_status.call_args_list] == [5, 6 + RESTORE_REVISIONS]
