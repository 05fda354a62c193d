"""An undo takes back the last restore of a volume."""

from __future__ import annotations

from unittest.mock import AsyncMock

from controlplane.kube.volume_history import HISTORY, ReplacedFiles, VolumeHistory
from controlplane.pb.k8s.core_v1_pb2 import PersistentVolume
from controlplane.qd.procedures.volumes import undo


async def test_a_restore_whose_clock_was_ahead_does_not_stay_the_last_one(monkeypatch):
    history = VolumeHistory(replaced=(ReplacedFiles("earlier", time_ms=900), ReplacedFiles("later", time_ms=100)))
    volume = PersistentVolume(
        metadata={"annotations": {HISTORY: history.encode()}},
        spec={"claimRef": {"namespace": "shop", "name": "data"}},
        status={"phase": "Bound"},
    )
    monkeypatch.setattr(undo, "list_local_volumes", AsyncMock(return_value=[volume]))
    assert [files.id for _, files in await undo.list_replaced(None, "shop")] == ["earlier", "later"]
