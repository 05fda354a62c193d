"""Alarms as messages for operators."""

from __future__ import annotations

from pathlib import Path

from controlplane.base.clock import SystemClock
from controlplane.base.limits import MIB
from controlplane.base.rand import SeededRand
from controlplane.pb.etcd import rpc_pb2 as e
from controlplane.replica import backend
from controlplane.replica.backend import EmbeddedBackend
from controlplane.replica.config import ReplicaConfig, parse_initial_cluster
from controlplane.store.store import Store
from tests.unit.replica.problems_support import raised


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
