"""Pod Security admission: each control of the standards, and what the labels of a namespace do."""

from __future__ import annotations

import json
from typing import Any

import pytest

from controlplane.api.admission.pod_security_standards import LATEST, violations
from controlplane.api.request import Request
from controlplane.api.request_warnings import RequestWarnings
from controlplane.base.errors import Code
from controlplane.kube.encoding.jsonpb import MessageReader
from controlplane.kube.errors import ApiError, InvalidError
from controlplane.pb.k8s.core_v1_pb2 import Namespace, Pod, PodSpec
from controlplane.pb.quarterdeck.v1.api_pb2 import PatchRequest
from tests.unit.api.support import Cluster
from tests.unit.api.support import pod as host_pod

Json = dict[str, Any]
#: The fields that the restricted level requires of each container, and of the pod.
SAFE: Json = {"allowPrivilegeEscalation": False, "capabilities": {"drop": ["ALL"]}}
SAFE_POD: Json = {"runAsNonRoot": True, "seccompProfile": {"type": "RuntimeDefault"}}


def spec(container: Json | None = None, **of_pod: Any) -> Json:
    """A pod spec that satisfies the restricted level, with these fields in its container and in the spec."""
    return {
        "securityContext": SAFE_POD,
        **of_pod,
        "containers": [{"name": "a", "securityContext": SAFE, **(container or {})}],
    }


def context(**fields: Any) -> Json:
    """The same spec, with these fields in the container's security context."""
    return spec({"securityContext": {**SAFE, **fields}})


def pod_context(**fields: Any) -> Json:
    """The same spec, with these fields in the pod's security context."""
    return spec(securityContext={**SAFE_POD, **fields})


def found(level: str, version: int, values: Json, annotations: dict[str, str] | None = None) -> list[str]:
    read, reader = PodSpec(), MessageReader()
    reader.read(values, read)
    assert not reader.faults
    return [f"{reason} ({detail})" for reason, detail in violations(level, version, annotations or {}, read)]


APP_ARMOR = "container.apparmor.security.beta.kubernetes.io/a"
SECCOMP = "seccomp.security.alpha.kubernetes.io/pod"

#: Pod specs that the baseline level forbids, and the messages.
BASELINE = [
    (
        context(appArmorProfile={"type": "Unconfined"}),
        'forbidden AppArmor profile (container "a" must not set AppArmor profile type to "Unconfined")',
    ),
    (
        context(capabilities={"drop": ["ALL"], "add": ["NET_RAW", "KILL", "SYS_TIME"]}),
        (
            'non-default capabilities (container "a" must not include "NET_RAW", "SYS_TIME" in '
            "securityContext.capabilities.add)"
        ),
    ),
    (spec(hostNetwork=True, hostPID=True), "host namespaces (hostNetwork=true, hostPID=true)"),
    (spec(hostIPC=True), "host namespaces (hostIPC=true)"),
    (spec(volumes=[{"name": "v", "hostPath": {"path": "/"}}]), 'hostPath volumes (volume "v")'),
    (
        spec({"ports": [{"containerPort": 1, "hostPort": 80}, {"containerPort": 2, "hostPort": 443}]}),
        'hostPort (container "a" uses hostPorts 443, 80)',
    ),
    (
        spec({"livenessProbe": {"httpGet": {"host": "10.0.0.1", "port": 1}}}),
        'probe or lifecycle host (container "a" uses probe or lifecycle host "10.0.0.1")',
    ),
    (
        spec({"lifecycle": {"preStop": {"httpGet": {"host": "db", "port": 1}}}}),
        'probe or lifecycle host (container "a" uses probe or lifecycle host "db")',
    ),
    (context(privileged=True), 'privileged (container "a" must not set securityContext.privileged=true)'),
    (
        context(procMount="Unmasked"),
        'procMount (container "a" must not set securityContext.procMount to "Unmasked")',
    ),
    (
        pod_context(seLinuxOptions={"type": "spc_t", "user": "u"}),
        'seLinuxOptions (pod set forbidden securityContext.seLinuxOptions: type "spc_t"; user may not be set)',
    ),
    (
        context(seLinuxOptions={"role": "r"}),
        'seLinuxOptions (container "a" set forbidden securityContext.seLinuxOptions: role may not be set)',
    ),
    (
        context(seccompProfile={"type": "Unconfined"}),
        'seccompProfile (container "a" must not set securityContext.seccompProfile.type to "Unconfined")',
    ),
    (pod_context(sysctls=[{"name": "kernel.msgmax", "value": "1"}]), "forbidden sysctls (kernel.msgmax)"),
    (
        pod_context(windowsOptions={"hostProcess": True}),
        "hostProcess (pod must not set securityContext.windowsOptions.hostProcess=true)",
    ),
]

#: Pod specs that only the restricted level forbids, and the messages.
RESTRICTED = [
    (
        context(allowPrivilegeEscalation=None),
        'allowPrivilegeEscalation != false (container "a" must set securityContext.allowPrivilegeEscalation=false)',
    ),
    (
        context(capabilities={"add": ["KILL"]}),
        (
            'unrestricted capabilities (container "a" must set securityContext.capabilities.drop=["ALL"]; '
            'container "a" must not include "KILL" in securityContext.capabilities.add)'
        ),
    ),
    (
        pod_context(runAsNonRoot=None),
        'runAsNonRoot != true (pod or container "a" must set securityContext.runAsNonRoot=true)',
    ),
    (
        context(runAsNonRoot=False),
        'runAsNonRoot != true (container "a" must not set securityContext.runAsNonRoot=false)',
    ),
    (pod_context(runAsUser=0), "runAsUser=0 (pod must not set runAsUser=0)"),
    (
        pod_context(seccompProfile=None),
        (
            'seccompProfile (pod or container "a" must set securityContext.seccompProfile.type to "RuntimeDefault" or '
            '"Localhost")'
        ),
    ),
]

ALLOWED = [
    spec(),
    context(appArmorProfile={"type": "Localhost", "localhostProfile": "p"}),
    context(capabilities={"drop": ["ALL"], "add": ["NET_BIND_SERVICE"]}),
    context(procMount="Default", seccompProfile={"type": "Localhost", "localhostProfile": "p"}),
    context(seLinuxOptions={"type": "container_t", "level": "s0"}),
    context(runAsUser=1000),
    pod_context(sysctls=[{"name": "net.ipv4.tcp_rmem", "value": "1"}]),
    spec({"readinessProbe": {"httpGet": {"port": 1}}, "ports": [{"containerPort": 80}]}),
    spec(volumes=[{"name": "a", "emptyDir": {}}, {"name": "b", "projected": {"sources": []}}]),
]


@pytest.mark.parametrize(("values", "text"), BASELINE)
def test_the_baseline_level_forbids_each_violation(values: Json, text: str) -> None:
    assert found("baseline", LATEST, values) == [text]
    assert found("privileged", LATEST, values) == []
    assert found("restricted", LATEST, values), "the restricted level includes the baseline"


@pytest.mark.parametrize(("values", "text"), RESTRICTED)
def test_the_restricted_level_forbids_each_violation(values: Json, text: str) -> None:
    assert found("restricted", LATEST, values) == [text]
    assert found("baseline", LATEST, values) == []


@pytest.mark.parametrize("values", ALLOWED)
def test_both_levels_allow_compliant_pods(values: Json) -> None:
    assert found("restricted", LATEST, values) == []
    assert found("baseline", LATEST, values) == []


@pytest.mark.parametrize(
    ("level", "version", "values", "allowed"),
    [
        ("baseline", 33, spec({"livenessProbe": {"httpGet": {"host": "db", "port": 1}}}), True),
        ("baseline", 30, context(seLinuxOptions={"type": "container_engine_t"}), False),
        ("baseline", 31, context(seLinuxOptions={"type": "container_engine_t"}), True),
        ("baseline", 28, pod_context(sysctls=[{"name": "net.ipv4.tcp_fin_timeout", "value": "1"}]), False),
        ("baseline", 29, pod_context(sysctls=[{"name": "net.ipv4.tcp_fin_timeout", "value": "1"}]), True),
        ("baseline", 18, context(seccompProfile={"type": "Unconfined"}), True),
        ("restricted", 7, context(allowPrivilegeEscalation=None), True),
        ("restricted", 21, context(capabilities={}), True),
        ("restricted", 21, context(capabilities={"add": ["NET_RAW"]}), False),
        ("restricted", 22, pod_context(runAsUser=0), True),
        ("restricted", 18, pod_context(seccompProfile=None), True),
        ("restricted", 24, context(capabilities={}) | {"os": {"name": "windows"}}, False),
        ("restricted", 25, context(capabilities={}) | {"os": {"name": "windows"}}, True),
    ],
)
def test_a_pinned_version_uses_the_standards_of_that_release(
    level: str, version: int, values: Json, allowed: bool
) -> None:
    assert (found(level, version, values) == []) is allowed


def test_profile_annotations_count_in_versions_without_the_corresponding_fields() -> None:
    assert found("baseline", LATEST, spec(), {APP_ARMOR: "runtime/default", SECCOMP: "unconfined"}) == []
    (text,) = found("baseline", LATEST, spec(), {APP_ARMOR: "unconfined"})
    assert text.startswith("forbidden AppArmor profile (annotation must not set AppArmor profile type to")
    assert found("baseline", 18, spec(), {SECCOMP: "unconfined"}) == [
        f'seccompProfile (forbidden annotation {SECCOMP}="unconfined")'
    ]


def test_all_kinds_of_containers_are_checked() -> None:
    values = context(privileged=True)
    bad = values["containers"][0]
    values["initContainers"] = [{**bad, "name": "b"}]
    values["ephemeralContainers"] = [{**bad, "name": "c"}]
    (text,) = found("baseline", LATEST, values)
    assert text == 'privileged (containers "b", "a", "c" must not set securityContext.privileged=true)'


# -- namespaces -----------------------------------------------------------------------------------------------------


@pytest.fixture
def remarks(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> RequestWarnings:
    """The warnings that a client receives."""
    made, new_request = RequestWarnings(), cluster.api._own_request

    def request() -> Request:
        found = new_request()
        found.warnings = made
        return found

    monkeypatch.setattr(cluster.api, "_own_request", request)
    return made


def namespace(**labels: str) -> Namespace:
    made = Namespace()
    made.metadata.name = "team"
    for name, value in labels.items():
        made.metadata.labels[f"pod-security.kubernetes.io/{name.replace('_', '-')}"] = value
    return made


def pod(name: str, *, namespace: str) -> Pod:
    made = host_pod(name, namespace=namespace)
    made.spec.containers[0].image = "nginx"
    return made


def privileged(name: str = "root") -> Pod:
    made = pod(name, namespace="team")
    made.spec.containers[0].securityContext.privileged = True
    return made


TEXT = 'privileged (container "main" must not set securityContext.privileged=true)'
DEPLOYMENT: Json = {
    "apiVersion": "apps/v1",
    "kind": "Deployment",
    "metadata": {"name": "web", "namespace": "team"},
    "spec": {
        "selector": {"matchLabels": {"app": "web"}},
        "template": {
            "metadata": {"labels": {"app": "web"}},
            "spec": {"containers": [{"name": "main", "image": "nginx", "securityContext": {"privileged": True}}]},
        },
    },
}


async def test_a_namespace_refuses_pods_that_violate_its_level(cluster: Cluster) -> None:
    await cluster.create(namespace(enforce="baseline", enforce_version="v1.30"))
    with pytest.raises(ApiError) as caught:
        await cluster.create(privileged())
    assert caught.value.code is Code.PERMISSION_DENIED
    assert caught.value.message == f'pods "root" is forbidden: violates PodSecurity "baseline:v1.30": {TEXT}'
    made = await cluster.create(pod("plain", namespace="team"))
    made.metadata.labels["a"] = "b"
    await cluster.update(made)
    await cluster.update(namespace(enforce="restricted"))
    made.spec.containers[0].image = "host:2"
    made.metadata.resourceVersion = ""
    with pytest.raises(ApiError, match='violates PodSecurity "restricted:latest"'):
        await cluster.update(made)


async def test_workloads_that_violate_the_level_get_a_warning_but_are_accepted(
    cluster: Cluster, remarks: RequestWarnings
) -> None:
    await cluster.create(namespace(enforce="baseline"))
    said = (await cluster.apply(DEPLOYMENT)).warnings
    assert f'would violate PodSecurity "baseline:latest": {TEXT}' in said
    cron = {
        "apiVersion": "batch/v1",
        "kind": "CronJob",
        "metadata": DEPLOYMENT["metadata"],
        "spec": {
            "schedule": "0 0 * * *",
            "jobTemplate": {
                "spec": {"template": {"spec": {**DEPLOYMENT["spec"]["template"]["spec"], "restartPolicy": "Never"}}}
            },
        },
    }
    assert any("would violate PodSecurity" in one for one in (await cluster.apply(cron)).warnings)


async def test_warn_and_audit_let_pods_pass(cluster: Cluster, remarks: RequestWarnings) -> None:
    await cluster.create(namespace(warn="baseline", audit="baseline", audit_version="v1.20"))
    await cluster.create(privileged())
    assert remarks.warnings == [f'would violate PodSecurity "baseline:latest": {TEXT}']
    assert remarks.annotations == {
        "pod-security.kubernetes.io/enforce-policy": "privileged:latest",
        "pod-security.kubernetes.io/audit-violations": f'would violate PodSecurity "baseline:v1.20": {TEXT}',
    }


async def test_a_stricter_level_warns_about_existing_pods(cluster: Cluster, remarks: RequestWarnings) -> None:
    made = await cluster.create(namespace())
    for name in ("b", "a", "c"):
        await cluster.create(privileged(name))
    await cluster.create(pod("plain", namespace="team"))
    made.metadata.labels["pod-security.kubernetes.io/enforce"] = "baseline"
    made = await cluster.update(made)
    assert remarks.warnings == [
        'existing pods in namespace "team" violate the new PodSecurity enforce level "baseline:latest"',
        "a (and 2 other pods): privileged",
    ]
    remarks.warnings.clear()
    made.metadata.labels["pod-security.kubernetes.io/enforce"] = "privileged"
    await cluster.update(made)
    assert remarks.warnings == []


async def test_invalid_pod_security_labels_are_refused(cluster: Cluster) -> None:
    with pytest.raises(InvalidError) as caught:
        await cluster.create(namespace(enforce="strict", warn_version="1.30"))
    assert caught.value.message == (
        'Namespace "team" is invalid: [metadata.labels[pod-security.kubernetes.io/enforce]: Invalid value: "strict": '
        "must be one of privileged, baseline, restricted, metadata.labels[pod-security.kubernetes.io/warn-version]: "
        'Invalid value: "1.30": must be "latest" or "v1.x"]'
    )
    made = await cluster.create(namespace())
    made.metadata.labels["pod-security.kubernetes.io/audit"] = "x"
    with pytest.raises(InvalidError):
        await cluster.update(made)


# -- the image "host" -----------------------------------------------------------------------------------------------

HOST: Json = {"name": "b", "image": "host", "securityContext": SAFE}
HOST_TEXT = 'host image (container "b" must not use image "host", which gives access to the node\'s files)'


async def patch(cluster: Cluster, changes: Json, subresource: str = "") -> None:
    request = PatchRequest(resource="pods", namespace="team", name="a", subresource=subresource)
    request.type, request.patch = PatchRequest.MERGE, json.dumps(changes).encode()
    await cluster.api.patch(request)


@pytest.mark.parametrize(
    "values",
    [
        spec(HOST),
        spec(HOST, os={"name": "windows"}),
        spec(initContainers=[HOST]),
        spec(initContainers=[{**HOST, "restartPolicy": "Always"}]),
        spec(ephemeralContainers=[HOST]),
    ],
)
def test_the_host_image_is_privileged_in_every_container_and_version(values: Json) -> None:
    assert found("privileged", LATEST, values) == []
    for version in (0, LATEST):
        assert found("baseline", version, values) == found("restricted", version, values) == [HOST_TEXT]


async def test_no_update_adds_the_host_image(cluster: Cluster) -> None:
    await cluster.create(namespace(enforce="baseline"))
    made = await cluster.create(pod("a", namespace="team"))
    made.spec.containers[0].image = "host"
    with pytest.raises(ApiError, match="host image"):
        await cluster.update(made)
    with pytest.raises(ApiError, match="host image"):
        await patch(cluster, {"spec": {"ephemeralContainers": [HOST]}}, "ephemeralcontainers")
    assert (await cluster.update_status(made)).spec.containers[0].image == "nginx"


async def test_the_host_image_causes_warnings_for_existing_pods_and_templates(
    cluster: Cluster, remarks: RequestWarnings
) -> None:
    await cluster.create(namespace())
    await cluster.create(host_pod("a", namespace="team"))
    await cluster.update(namespace(enforce="baseline"))
    assert "a: host image" in remarks.warnings
    template = {**DEPLOYMENT["spec"]["template"], "spec": {"containers": [HOST]}}
    applied = await cluster.apply({**DEPLOYMENT, "spec": {**DEPLOYMENT["spec"], "template": template}})
    assert f'would violate PodSecurity "baseline:latest": {HOST_TEXT}' in applied.warnings


@pytest.mark.parametrize("subresource", ["", "status"])
@pytest.mark.parametrize("prefix", ["", "pre.", "post."])
async def test_a_pod_that_violates_the_level_gets_no_new_backup_hook(
    cluster: Cluster, prefix: str, subresource: str
) -> None:
    """The agent would run the annotation's command on the node."""
    hook, made = f"{prefix}hook.backup.velero.io/command", host_pod("a", namespace="team")
    made.metadata.annotations[hook] = "sync"
    await cluster.create(namespace())
    await cluster.create(made)
    await cluster.update(namespace(enforce="baseline"))
    with pytest.raises(ApiError, match="host image"):
        await patch(cluster, {"metadata": {"annotations": {hook: "id"}}}, subresource)
    for harmless in ({"note": "x"}, {hook: None}):
        await patch(cluster, {"metadata": {"annotations": harmless}}, subresource)
