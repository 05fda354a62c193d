"""Which writes of the resource API may wait for other writes."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

from controlplane.base.limits import PROPOSALS_PENDING_MAX
from controlplane.pb.etcd import rpc_pb2 as etcd
from controlplane.store.kv import PatientCaller
from tests.unit.api.support import Cluster

_LEASE = {"apiVersion": "coordination.k8s.io/v1", "kind": "Lease", "spec": {"holderIdentity": "a"}}
_EVENT = {"apiVersion": "v1", "kind": "Event", "involvedObject": {"kind": "Pod", "name": "a", "namespace": "default"}}


@pytest.mark.parametrize(
    ("manifest", "namespace", "waits"),
    [
        (_LEASE, "kube-node-lease", True),
        (_LEASE, "kube-system", False),
        (_EVENT, "default", True),
        ({**_EVENT, "message": "x" * 20_000}, "default", False),  # flow control must go on counting a large write
        ({"apiVersion": "v1", "kind": "ConfigMap"}, "kube-node-lease", False),
    ],
)
async def test_only_small_events_and_leases_of_nodes_wait_and_neither_needs_a_read_barrier(
    manifest: dict[str, Any], namespace: str, waits: bool
) -> None:
    cluster = await Cluster().start()
    await cluster.apply({**manifest, "metadata": {"name": "a", "namespace": namespace}})
    barriers = cluster.raft.barriers
    for value in "12":
        await cluster.apply({**manifest, "metadata": {"name": "a", "namespace": namespace, "labels": {"n": value}}})
    assert bool(cluster.raft.waited) == waits
    assert cluster.raft.barriers == barriers


async def test_writes_without_a_seat_cannot_fill_the_queue_of_a_replica_whose_log_stalls() -> None:
    """Regression: each waiting Event gave its seat to the next one, until the replica refused all other writes."""
    cluster = await Cluster().start()
    request = etcd.TxnRequest(success=[etcd.RequestOp(request_put=etcd.PutRequest(key=b"event"))])
    freed_seats: list[None] = []
    patient = PatientCaller(("noisy",), lambda: freed_seats.append(None))
    for _ in range(2):  # the second round shows that answered and cancelled writes no longer count
        freed_seats.clear()
        cluster.raft.hold()
        writes = [asyncio.create_task(cluster.kv.txn(request, patient=patient)) for _ in range(1_000)]
        await asyncio.sleep(0)
        assert len(freed_seats) == PROPOSALS_PENDING_MAX // 10
        for write in writes[::2]:
            write.cancel()
        cluster.raft.release()
        await asyncio.wait(writes)
