"""Which protections a pod asks for."""

from __future__ import annotations

import pytest

from controlplane.kube.protections import Protection, app_armor_profile, demands_of, seccomp_profile
from controlplane.pb.k8s.core_v1_pb2 import PodSpec

DEFAULT = {"type": "RuntimeDefault"}
RESTRICTED = {"allowPrivilegeEscalation": False, "capabilities": {"drop": ["ALL"]}, "runAsNonRoot": True}
TOKEN = {"projected": {"sources": [{}, {"serviceAccountToken": {"user": 5}}]}}


def asked(image="web", annotations=None, container=None, **spec):
    """Return the demands of a pod that shares the host's processes and network, unless ``spec`` says otherwise."""
    fields = {"hostPID": True, "hostNetwork": True, **spec}
    made = PodSpec(containers=[{"name": "c", "image": image, **(container or {})}], **fields)
    return [(one.protection.name, one.field) for one in demands_of(annotations or {}, made)]


def test_a_pod_with_an_image_asks_for_its_own_namespaces_but_a_host_program_does_not():
    assert asked(hostPID=False, hostNetwork=False) == [
        ("OWN_PROCESSES", "spec.hostPID: false"),
        ("OWN_NETWORK", "spec.hostNetwork: false"),
    ]
    assert asked("host", hostPID=False, hostNetwork=False) == []


@pytest.mark.parametrize(
    "pod",
    [
        {"container": {"securityContext": {**RESTRICTED, "readOnlyRootFilesystem": True, "seLinuxOptions": {}}}},
        {"securityContext": {"seLinuxOptions": {"level": "s0:c0,c1", "type": "spc_t"}}},
        {"securityContext": {"appArmorProfile": {"type": "Unconfined"}, "supplementalGroupsPolicy": "Merge"}},
        {"annotations": {"container.apparmor.security.beta.kubernetes.io/c": "unconfined"}, "hostUsers": True},
        {"container": {"volumeMounts": [{"readOnly": True, "recursiveReadOnly": "IfPossible"}]}},
        {"image": "host", "container": {"volumeMounts": [{"name": "kube-api-access-x", "readOnly": True}]}},
    ],
)
def test_fields_that_every_agent_enforces_or_that_restrict_nothing_are_no_demands(pod):
    assert asked(**pod) == []


@pytest.mark.parametrize(
    ("pod", "protections", "field"),
    [
        ({"hostUsers": False}, "OWN_USERS", "spec.hostUsers"),
        ({"image": "host", "hostUsers": False}, "IMAGE", "spec.hostUsers"),
        ({"securityContext": {"appArmorProfile": DEFAULT}}, "APP_ARMOR", "spec.securityContext.appArmorProfile"),
        ({"securityContext": {"seLinuxOptions": {"type": "own_t"}}}, "KUBELET", "seLinuxOptions.type"),
        ({"annotations": {"container.apparmor.security.beta.kubernetes.io/c": "localhost/x"}}, "APP_ARMOR", ".io/c"),
        ({"annotations": {"seccomp.security.alpha.kubernetes.io/pod": "docker/default"}}, "SECCOMP", ".io/pod"),
        ({"annotations": {"kubernetes.io/ingress-bandwidth": "1M"}}, "KUBELET", "ingress-bandwidth"),
        ({"image": "host", "securityContext": {"seccompProfile": DEFAULT}}, "SECCOMP HOST_IMAGE_LIMITS", "Profile"),
        ({"image": "host", "container": {"securityContext": {"readOnlyRootFilesystem": True}}}, "IMAGE", "system"),
        ({"image": "host", "container": {"volumeMounts": [{"readOnly": True}]}}, "MOUNTS", "volumeMounts[0].readOnly"),
        ({"image": "host", "securityContext": {"sysctls": [{"name": "net.x"}]}}, "HOST_IMAGE_NETWORK", "sysctls"),
        ({"volumes": [{"volumeSource": TOKEN}]}, "KUBELET", "volumes[0].projected.sources[1].serviceAccountToken.user"),
        ({"volumes": [{"volumeSource": {"emptyDir": {"medium": "Memory"}}}]}, "MEMORY_VOLUMES", "emptyDir.medium"),
    ],
)
def test_a_demand_names_its_protection_and_its_field(pod, protections, field):
    found = asked(**pod)
    assert [name for name, _ in found] == protections.split()
    assert all(path.endswith(field) for _, path in found)


def test_the_profile_of_a_container_comes_before_that_of_its_pod_also_as_an_annotation():
    context = {"seccompProfile": DEFAULT, "appArmorProfile": DEFAULT}
    spec = PodSpec(containers=[{"name": "a"}, {"name": "b"}], securityContext=context)
    annotations = {
        "container.seccomp.security.alpha.kubernetes.io/a": "localhost/own",
        "container.apparmor.security.beta.kubernetes.io/a": "localhost/own",
    }
    for find in (seccomp_profile, app_armor_profile):
        profiles = [find(annotations, spec, one) for one in spec.containers]
        assert [(one.type, one.localhostProfile) for one in profiles] == [("Localhost", "own"), ("RuntimeDefault", "")]


@pytest.mark.parametrize(("field", "expected"), [(DEFAULT, "RuntimeDefault"), (None, "Unconfined")])
def test_a_seccomp_annotation_lifts_only_the_profile_of_another_annotation(field, expected):
    """Pod Security reads only the fields, so a restricted pod could drop its filter with an annotation."""
    spec = PodSpec(containers=[{"name": "a"}], securityContext={"seccompProfile": field})
    annotations = {
        "container.seccomp.security.alpha.kubernetes.io/a": "unconfined",
        "seccomp.security.alpha.kubernetes.io/pod": "runtime/default",
    }
    assert seccomp_profile(annotations, spec, spec.containers[0]).type == expected


def test_each_protection_has_its_own_feature():
    assert len({one.feature for one in Protection}) == len(Protection.__members__)
