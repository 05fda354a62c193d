"""Backups and recoveries replace and remove only what they have examined."""

from __future__ import annotations

import asyncio
import os
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest

from controlplane.base.clock import ManualClock
from controlplane.base.errors import ConfigError
from controlplane.pb.quarterdeck.internal.v1.snapshot_pb2 import SnapshotHeader
from controlplane.pb.quarterdeck.v1.api_pb2 import Unstructured
from controlplane.raft.log import LogOwner
from controlplane.raft.snapshots import encode_snapshot_file
from controlplane.recovery import lost_quorum
from controlplane.recovery.object_store import TEMPORARY_PREFIX, _sweep
from controlplane.recovery.objects.undo import KEEP_DAYS, UndoRecord, complete_record
from controlplane.recovery.restore import plan_of
from controlplane.recovery.saver import Saver
from controlplane.store.store import Store
from tests.unit.node.virtual import VirtualClock
from tests.unit.recovery.lost_quorum_support import Directory
from tests.unit.recovery.support import FakeLog, InlineWorker, Life

pytestmark = pytest.mark.quick


def test_a_sweep_leaves_the_temporary_file_of_a_running_upload(tmp_path: Path) -> None:
    running, abandoned = tmp_path / f"{TEMPORARY_PREFIX}running", tmp_path / f"{TEMPORARY_PREFIX}abandoned"
    running.touch()
    abandoned.touch()
    os.utime(abandoned, (0, 0))
    _sweep(tmp_path)
    assert list(tmp_path.iterdir()) == [running]


async def test_a_snapshot_can_displace_older_ones_only_when_its_entries_are_durable(tmp_path: Path) -> None:
    life, clock = Life(tmp_path / "archive"), VirtualClock()
    life.put(b"a")
    log = FakeLog(life)
    log.undurable = 1
    saver = Saver(log, life.repository, InlineWorker(), scratch=tmp_path / "scratch", name="r1", clock=clock)
    saving = asyncio.create_task(saver.save())
    await clock.run_for(0.1)
    assert life.repository.snapshots() == []
    log.undurable = 0
    await clock.run_for(0.1)
    assert life.repository.snapshots() == [(await saving)[0]]


def test_a_recovery_refuses_a_directory_that_has_changed_since_its_plan(tmp_path: Path) -> None:
    survivor = lost_quorum.inspect(Directory(tmp_path, 1).entries(2, 3).close())
    with pytest.raises(ConfigError, match="has changed since it was inspected"):
        lost_quorum.recover(lost_quorum.plan([replace(survivor, index=2)]), clock=ManualClock())


def test_a_recovery_supersedes_no_member_of_another_cluster(tmp_path: Path) -> None:
    survivor = lost_quorum.inspect(Directory(tmp_path, 1).entries(2, 3).close())
    with pytest.raises(ConfigError, match="the same cluster"):
        lost_quorum.plan([survivor, replace(survivor, identity=LogOwner(0xF00, 2))])


def test_a_dry_run_refuses_to_move_the_files_of_an_interrupted_recovery(tmp_path: Path) -> None:
    (tmp_path / lost_quorum.WORKSPACE).mkdir()
    lost_quorum.begin_moves(tmp_path, (), lost_quorum.backup_of(tmp_path, "now"))
    with pytest.raises(ConfigError, match="without --dry-run"):
        lost_quorum.refuse_interrupted(tmp_path)


async def test_a_restore_deletes_only_the_undo_records_that_have_expired() -> None:
    def secret(name: str, day: int) -> Unstructured:
        return Unstructured(metadata={"name": name, "creationTimestamp": {"seconds": day * 86_400}})

    client = AsyncMock()
    client.patch.return_value = secret("newest", KEEP_DAYS + 1)
    client.list.return_value = SimpleNamespace(items=[secret("expired", 0), secret("recent", 1)], continue_token="")
    await complete_record(client, UndoRecord())
    assert [call.args[1] for call in client.delete.call_args_list] == ["expired"]


def test_a_snapshot_whose_header_has_another_revision_than_its_content_is_not_restored(tmp_path: Path) -> None:
    path = tmp_path / "a.qdsnap"
    path.write_bytes(b"".join(encode_snapshot_file(SnapshotHeader(cluster_id=1, revision=7), Store().snapshot())))
    with pytest.raises(ConfigError, match="has revision 7, but its content has revision 1"):
        plan_of(path)
