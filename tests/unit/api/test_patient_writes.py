"""Which writes of the resource API may wait for other writes."""

from __future__ import annotations

from typing import Any

import pytest

from tests.unit.api.support import Cluster

_LEASE = {"apiVersion": "coordination.k8s.io/v1", "kind": "Lease", "spec": {"holderIdentity": "a"}}
_EVENT = {"apiVersion": "v1", "kind": "Event", "involvedObject": {"kind": "Pod", "name": "a", "namespace": "default"}}


@pytest.mark.parametrize(
    ("manifest", "namespace", "waits"),
    [
        (_LEASE, "kube-node-lease", True),
        (_LEASE, "kube-system", False),
        (_EVENT, "default", True),
        ({"apiVersion": "v1", "kind": "ConfigMap"}, "kube-node-lease", False),
    ],
)
async def test_only_events_and_leases_of_nodes_wait_and_neither_needs_a_read_barrier(
    manifest: dict[str, Any], namespace: str, waits: bool
) -> None:
    cluster = await Cluster().start()
    await cluster.apply({**manifest, "metadata": {"name": "a", "namespace": namespace}})
    barriers = cluster.raft.barriers
    for value in "12":
        await cluster.apply({**manifest, "metadata": {"name": "a", "namespace": namespace, "labels": {"n": value}}})
    assert bool(cluster.raft.waited) == waits
    assert cluster.raft.barriers == barriers
