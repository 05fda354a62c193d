"""Without a majority, a node starts only the pods that may run twice."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace
from unittest.mock import Mock, create_autospec

import pytest

from controlplane.base.rand import SeededRand
from controlplane.pb.k8s.core_v1_pb2 import Node, Pod
from controlplane.pb.quarterdeck.v1.node_pb2 import Welcome
from node.agent_network import AgentNetwork
from node.alone import LoneStart, may_start_alone
from tests.fakes.api import FakeApi
from tests.unit.node.virtual import VirtualClock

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


async def test_a_pod_of_containerd_starts_only_when_its_sandbox_has_the_stored_address(layout):
    stored = {"same": "10.0.0.2", "late": "10.0.0.3", "too-late": "10.0.0.4", "moved": "10.0.0.5", "new": ""}
    sandboxes = dict.fromkeys(stored, "") | {"same": "10.0.0.2", "moved": "10.0.0.9"}
    clock, api, workers, welcome = VirtualClock(), FakeApi(), {}, Welcome(pod_cidr="10.0.0.0/24")
    api.allow_stale_lists = Mock()
    api.put(Node(metadata={"name": "a"}, spec={"podCIDR": welcome.pod_cidr}))
    for uid, ip in stored.items():
        pod = pod_of("ReplicaSet")
        pod.MergeFrom(Pod(metadata={"name": uid, "uid": uid, "namespace": "default"}, status={"podIP": ip}))
        workers[uid] = SimpleNamespace(uid=uid, pod=api.put(pod), confirm=Mock())
    pods, network = SimpleNamespace(workers=workers, running_uids=list), create_autospec(AgentNetwork, instance=True)
    earlier, lone = (LoneStart("a", layout, api, network, pods, clock, SeededRand(1), sandboxes.get) for _ in range(2))

    async def started():
        await clock.run_for(10)
        return {uid for uid, worker in workers.items() if worker.confirm.called}

    earlier.welcomed(welcome)
    running = asyncio.create_task(lone.run())
    assert await started() == {"same"}
    sandboxes["late"] = stored["late"]
    assert await started() == {"same", "late"}
    lone.welcomed(welcome)
    sandboxes["too-late"] = stored["too-late"]
    assert await started() == {"same", "late"}
    running.cancel()
