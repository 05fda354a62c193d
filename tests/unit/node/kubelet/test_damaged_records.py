"""A power cut can leave the unsynced records of a pod empty. Only the control plane knows whether the pod is over."""

from __future__ import annotations

from pathlib import Path

import pytest

from controlplane.base.files.directories import remove_tree
from controlplane.pb.k8s.core_v1_pb2 import Pod
from node.rules.static_pods import StaticPods
from tests.unit.node.kubelet.pods_support import Machine
from tests.unit.node.support import make_pod


async def cut_power(machine: Machine, pod: Pod, record: str) -> Path:
    """Run a pod, and start a new agent that finds an empty record. Return a file in the pod's emptyDir."""
    uid, remove_containers = pod.metadata.uid, machine.runtime.remove_pod_sandbox

    async def remove_with_files(uid: str) -> None:
        await remove_containers(uid)
        remove_tree(machine.layout.pod(uid))

    machine.runtime.remove_pod_sandbox = remove_with_files
    pod.spec.volumes.add(name="scratch").volumeSource.emptyDir.SetInParent()
    await machine.assigned(pod)
    file = machine.layout.volumes(uid) / "scratch" / "rows"
    file.write_text("1")
    await machine.pods.abandon()
    machine.runtime.end("main-0", 137)
    getattr(machine.layout, record)(uid).write_bytes(b"")
    await machine.agent_returns()
    machine.pods.set_static(StaticPods(None, "node-1"))
    await machine.pods.housekeep()
    return file


@pytest.mark.parametrize("record", ["pod_manifest", "pod_facts"])
@pytest.mark.parametrize(("policy", "runs"), [("Always", 2), ("Never", 1)])
async def test_an_assigned_pod_keeps_its_files_and_its_runs(
    machine: Machine, record: str, policy: str, runs: int
) -> None:
    """Regression: the agent deleted the emptyDir, and ran a container again although its policy was Never."""
    pod = make_pod("a", restart_policy=policy)
    file = await cut_power(machine, pod, record)
    await machine.assigned(pod)
    await machine.clock.run_for(30)
    assert machine.starts() == [("main", attempt) for attempt in range(runs)]
    assert file.read_text() == "1"


async def test_the_files_are_removed_once_the_pod_is_known_to_be_gone(machine: Machine) -> None:
    file = await cut_power(machine, make_pod("a"), "pod_manifest")
    assert file.exists()
    await machine.assigned()
    assert not file.exists()
