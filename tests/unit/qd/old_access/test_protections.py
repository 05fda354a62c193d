"""The workloads whose pods an upgraded agent refuses or evicts."""

from __future__ import annotations

import json

import pytest

from controlplane.pb.k8s.apps_v1_pb2 import Deployment
from controlplane.pb.k8s.core_v1_pb2 import Pod
from controlplane.qd.old_access.old_cluster import OldCluster
from controlplane.qd.old_access.protections import find_unprotected_pods
from tests.unit.scheduler.agent_support_support import with_runtime
from tests.unit.scheduler.mixed_nodes_support import with_kubelet

META = {"name": "web", "namespace": "shop", "uid": "1"}
LIMITED = {"name": "init", "resources": {"limits": {"ephemeral-storage": {"string": "1Mi"}}}}
RESTRICTED = {"capabilities": {"drop": ["ALL"]}, "seccompProfile": {"type": "RuntimeDefault"}}
UNSAFE = {"name": "net.core.somaxconn"}


def deployment(annotations=None, **spec):
    template = {"metadata": {"annotations": annotations}, "spec": {"containers": [{"image": "web"}], **spec}}
    return Deployment(metadata=META, spec={"template": template})


def found(obj, node=None):
    return list(find_unprotected_pods(OldCluster({obj.DESCRIPTOR.name: [obj], "Node": [node or with_runtime("a")]})))


def with_host_path(path, **context):
    container = {"name": "c", "image": "web", "volumeMounts": [{"name": "v"}], "securityContext": context}
    return deployment(containers=[container], volumes=[{"name": "v", "volumeSource": {"hostPath": {"path": path}}}])


@pytest.mark.parametrize(
    ("workload", "removed"),
    [
        (
            deployment({"kubernetes.io/egress-bandwidth": "1M"}, hostUsers=False),
            ["/spec/hostUsers", "/metadata/annotations/kubernetes.io~1egress-bandwidth"],
        ),
        (
            deployment(containers=[{"image": "host", "securityContext": {"readOnlyRootFilesystem": True}}]),
            ["/spec/containers/0/securityContext/readOnlyRootFilesystem"],
        ),
    ],
)
def test_the_grant_removes_the_fields_from_the_template(workload, removed):
    (reliance,) = found(workload)
    assert reliance.subject == "deployment shop/web"
    assert json.loads(reliance.grant.body) == [{"op": "remove", "path": f"/spec/template{one}"} for one in removed]


@pytest.mark.parametrize(
    ("obj", "advice"),
    [
        (Pod(metadata=META, spec={"hostUsers": False}), "create it again"),
        (
            deployment(securityContext={"sysctls": [UNSAFE, {"name": "kernel.shm_rmid_forced"}]}),
            "--allowed-unsafe-sysctls=net.core.somaxconn",
        ),
        (with_host_path("/dev/ttyUSB0"), "securityContext.privileged"),
        (deployment(initContainers=[LIMITED]), "raise that limit"),
    ],
)
def test_a_reliance_without_a_grant_names_its_remedy(obj, advice):
    (reliance,) = found(obj)
    assert reliance.grant is None
    assert advice in reliance.effect


@pytest.mark.parametrize(
    "workload",
    [
        deployment(containers=[{"image": "host", "securityContext": RESTRICTED}]),
        deployment(containers=[{"image": "web", "securityContext": {**RESTRICTED, "readOnlyRootFilesystem": True}}]),
        deployment(initContainers=[LIMITED], containers=[LIMITED]),
        with_host_path("/dev/null"),
        with_host_path("/dev", privileged=True),
    ],
)
def test_workloads_that_keep_running_are_not_listed(workload):
    assert found(workload) == []


def test_workloads_of_kubelets_are_not_listed():
    assert found(deployment(hostUsers=False), with_kubelet()) == []
