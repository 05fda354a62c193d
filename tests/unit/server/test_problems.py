"""Alarms as messages for operators."""

from __future__ import annotations

import math
from pathlib import Path

import pytest

from controlplane.base.clock import SystemClock
from controlplane.base.limits import MIB
from controlplane.base.rand import SeededRand
from controlplane.config import ReplicaConfig, parse_initial_cluster
from controlplane.pb.etcd import rpc_pb2 as e
from controlplane.pb.quarterdeck.v1 import operator_pb2
from controlplane.recovery.config import BackupConfig
from controlplane.recovery.metrics import ARCHIVE_LAG_S
from controlplane.server import backend
from controlplane.server.backend import EmbeddedBackend
from controlplane.store.store import Store
from tests.unit.server.problems_support import raised


async def test_a_full_store_says_so_and_what_to_do() -> None:
    assert backend.no_space_problem(Store(), 100) is None
    store = await raised()
    text = backend.no_space_problem(store, 16 * MIB) or ""
    assert text.startswith("the store is full: 15.0 MiB of 16.0 MiB")
    assert "etcdctl alarm disarm" in text
    assert (backend.no_space_problem(store, 32 * MIB) or "").startswith("the store was full")


async def test_a_replica_without_a_quota_does_not_call_its_store_full(tmp_path: Path) -> None:
    """Regression: with ``--quota-backend-bytes -1`` and a client's alarm, the message was "the store is full: 0.0 MiB
    of -0.0 MiB"."""
    config = ReplicaConfig(
        name="r1",
        data_dir=tmp_path,
        initial_cluster=parse_initial_cluster("r1=127.0.0.1:1@127.0.0.1:2@127.0.0.1:3"),
        quota_backend_bytes=-1,
    )
    replica = EmbeddedBackend(config, had_data=False, founding=None, clock=SystemClock(), rand=SeededRand(1))
    replica.store.alarms.change(e.AlarmRequest(action=e.AlarmRequest.ACTIVATE, memberID=1, alarm=e.NOSPACE))
    assert (replica.warnings["NOSPACE"]() or "").startswith("the store was full")


async def test_an_archive_that_has_not_begun_has_no_lag(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Regression: `qd status -o json` printed NaN, which is not valid JSON."""
    config = ReplicaConfig(
        name="r1",
        data_dir=tmp_path,
        initial_cluster=parse_initial_cluster("r1=127.0.0.1:1@127.0.0.1:2@127.0.0.1:3"),
        backup=BackupConfig(url=str(tmp_path / "archive")),
    )
    replica = EmbeddedBackend(config, had_data=False, founding=None, clock=SystemClock(), rand=SeededRand(1))
    monkeypatch.setattr(replica, "_leads", lambda: True)
    monkeypatch.setattr(replica, "_check_sound", lambda: None)
    found = []
    for lag_s in (2.5, math.nan):
        ARCHIVE_LAG_S.set_function(lambda lag_s=lag_s: lag_s)  # an archiver sets the metric the same way
        status = operator_pb2.StatusResponse()
        replica._describe(status)
        found.append(status.archive_lag_seconds if status.HasField("archive_lag_seconds") else None)
    assert found == [2.5, None]
