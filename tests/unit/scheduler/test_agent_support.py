"""Pods that our agents cannot run stay away from them, and run on other nodes."""

from __future__ import annotations

import pytest

from controlplane.cloud.view import waits
from controlplane.kube.agent_support import unsupported_in_claim, unsupported_in_pod, unsupported_in_volume
from controlplane.kube.node_kinds import runs_our_agent
from controlplane.pb.k8s.core_v1_pb2 import PersistentVolume, PersistentVolumeClaim, PodSpec
from controlplane.pb.k8s.storage_v1_pb2 import StorageClass
from tests.unit.scheduler.agent_support_support import with_runtime
from tests.unit.scheduler.mixed_nodes_support import with_kubelet
from tests.unit.scheduler.objects import pod, table
from tests.unit.scheduler.plan_support import run, where, why

CSI = {"name": "v", "volumeSource": {"csi": {"driver": "d.example.com"}}}
BLOCK = {"ephemeral": {"volumeClaimTemplate": {"spec": {"volumeMode": "Block"}}}}


def with_csi(name):
    made = pod(name)
    made.spec.volumes.add(**CSI)
    return made


@pytest.mark.parametrize(
    ("spec", "field"),
    [
        ({"volumes": [{"volumeSource": {"emptyDir": {}}}, CSI]}, "spec.volumes[1].csi (driver d.example.com)"),
        ({"volumes": [{"volumeSource": BLOCK}], "initContainers": [{"volumeDevices": [{}]}]}, ""),
        ({"containers": [{}, {"restartPolicyRules": [{}]}]}, ""),
        ({"containers": [{"env": [{"valueFrom": {"fileKeyRef": {}}}]}]}, ""),
        ({"resourceClaims": [{"name": "gpu"}]}, "spec.resourceClaims"),
    ],
)
def test_the_unsupported_field_of_a_pod_is_named(spec, field):
    assert unsupported_in_pod(PodSpec(**spec)) == field


@pytest.mark.parametrize(
    ("source", "mode", "field"),
    [
        ({"iscsi": {}}, "Filesystem", "spec.iscsi"),
        ({"nfs": {}}, "Filesystem", ""),
        ({"csi": {"driver": "d"}}, "Filesystem", "spec.csi (driver d)"),
        ({"hostPath": {}}, "Block", "spec.volumeMode (Block)"),
        ({"local": {}}, "Block", ""),
        ({"local": {}}, "Filesystem", ""),
        ({"hostPath": {}}, "Filesystem", ""),
        ({"csi": {"driver": "local.quarterdeck.dev"}}, "Filesystem", ""),
    ],
)
def test_the_unsupported_field_of_a_volume_is_named(source, mode, field):
    volume = PersistentVolume(metadata={"name": "pv"}, spec={"persistentVolumeSource": source, "volumeMode": mode})
    assert unsupported_in_volume(volume) == (field and f'{field} of PersistentVolume "pv"')


@pytest.mark.parametrize(
    ("provisioner", "is_supported"),
    [
        ("local.quarterdeck.dev", True),
        ("kubernetes.io/no-provisioner", True),
        ("rancher.io/local-path", True),
        ("ebs.csi.aws.com", False),
        ("kubernetes.io/aws-ebs", False),
    ],
)
def test_an_unbound_claim_is_judged_by_its_provisioner(provisioner, is_supported):
    assert (not unsupported_in_claim(PersistentVolumeClaim(), StorageClass(provisioner=provisioner))) == is_supported


@pytest.mark.parametrize(
    ("runtime", "version", "is_agent"),
    [
        ("process://0.1.0", "v0.1.0", True),
        ("containerd://1.7.0", "v0.5.0-dev.20261226120000+0123456789", True),
        ("containerd://1.7.0", "v1.34.3+k3s1", False),
        ("played://1", "v0.5.0+0123456789", False),
        ("kwok-v0.7.0", "fake", False),
    ],
)
def test_kubelets_and_simulated_nodes_are_not_agents(runtime, version, is_agent):
    assert runs_our_agent(with_runtime("n", runtime, version)) == is_agent


def test_the_scheduler_names_the_field_and_chooses_a_kubelet():
    agent = with_runtime("a")
    assert why(table(agent), with_csi("p")) == (
        "0/1 nodes are available: 1 node(s) run Quarterdeck's agent, which does not support "
        "spec.volumes[0].csi (driver d.example.com)."
    )
    assert where(table(agent, with_kubelet()), with_csi("p"), with_csi("q")) == ["k", "k"]


def test_pods_that_differ_only_in_an_unsupported_field_are_not_of_one_class():
    planned = run(table(with_runtime("a")), pod("first"), with_csi("second"), pod("third"))
    assert [one.candidate.pod.metadata.name for one in planned.placements] == ["first", "third"]


def test_no_group_grows_for_a_pod_with_resource_claims():
    waiting = pod("p")
    waiting.status.conditions.add(type="PodScheduled", reason="Unschedulable")
    assert waits(waiting)
    waiting.spec.resourceClaims.add(name="gpu")
    assert not waits(waiting)
