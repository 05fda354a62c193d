"""Without a majority, a node starts only the pods that may run twice."""

from __future__ import annotations

import pytest

from controlplane.pb.k8s.core_v1_pb2 import Pod
from node.alone import may_start_alone

VOLUMES = {
    "scratch": {"emptyDir": {}},
    "claim": {"persistentVolumeClaim": {"claimName": "data"}},
    "host": {"hostPath": {"path": "/data"}},
}


def pod_of(kind, volume="scratch"):
    owners = [{"apiVersion": "apps/v1", "kind": kind, "controller": True}] if kind else []
    spec = {
        "containers": [{"volumeMounts": [{"name": "v"}]}],
        "volumes": [{"name": "v", "volumeSource": VOLUMES[volume]}],
    }
    return Pod(metadata={"ownerReferences": owners}, spec=spec)


@pytest.mark.parametrize("volume", VOLUMES)
@pytest.mark.parametrize("kind", ["ReplicaSet", "DaemonSet", "StatefulSet", "Job", "Cluster", ""])
def test_only_stateless_replicas_start(kind, volume):
    assert may_start_alone(pod_of(kind, volume)) == (kind in ("ReplicaSet", "DaemonSet") and volume == "scratch")


def test_a_deleted_or_evicted_pod_does_not_start():
    deleted, evicted = pod_of("ReplicaSet"), pod_of("ReplicaSet")
    deleted.metadata.deletionTimestamp.seconds, evicted.status.phase = 1, "Failed"
    assert [may_start_alone(deleted), may_start_alone(evicted)] == [False, False]
