"""Pods and volumes go only where the program that runs the node supports them."""

from __future__ import annotations

import pytest

from controlplane.controllers.storage.volumes_decide import new_volume
from controlplane.controllers.workloads.daemonset_decide import fits
from controlplane.pb.k8s.core_v1_pb2 import Node, PersistentVolumeClaim, Pod
from controlplane.pb.k8s.storage_v1_pb2 import StorageClass
from tests.unit.scheduler.mixed_nodes_support import with_kubelet
from tests.unit.scheduler.objects import node, pod, table
from tests.unit.scheduler.plan_support import run, where, why


def with_containerd() -> Node:
    made = node("k")
    made.status.nodeInfo.containerRuntimeVersion = "containerd://1.6.20"
    return made


def with_image(name: str, image: str) -> Pod:
    made = pod(name)
    made.spec.containers[0].image = image
    return made


@pytest.mark.parametrize("other", [with_kubelet(), with_containerd()], ids=["kubelet", "containerd"])
def test_host_programs_stay_off_nodes_that_run_only_images(other: Node) -> None:
    program, container = with_image("program", "host"), with_image("container", "nginx")
    assert "1 node(s) cannot run `image: host`" in why(table(other), program)
    assert [one.candidate.pod.metadata.name for one in run(table(other), program, container).placements] == [
        "container"
    ]
    assert where(table(other, node("a")), program, with_image("second", "host")) == ["a", "a"]
    assert (fits(program.spec, other), fits(container.spec, other)) == ((False, False), (True, True))


def test_a_local_volume_of_a_kubelet_is_a_directory_that_is_retained() -> None:
    claim = PersistentVolumeClaim(metadata={"uid": "1"})
    spec = new_volume(claim, StorageClass(reclaimPolicy="Delete"), with_kubelet()).spec
    assert spec.persistentVolumeSource.hostPath.path == "/var/lib/quarterdeck-volumes/pvc-1"
    assert (spec.persistentVolumeReclaimPolicy, spec.persistentVolumeSource.HasField("csi")) == ("Retain", False)
