"""Translation of pods into CRI messages, the CRI log format, and removal of images when the disk fills."""

from __future__ import annotations

import base64
import json
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from controlplane.pb.cri.v1 import runtime_pb2 as cri
from controlplane.pb.k8s.core_v1_pb2 import Pod
from controlplane.pb.k8s.resource_pb2 import Quantity
from node.runtime.base import ContainerConfig, ContainerRuntimeError, Mount
from node.runtime.cri import logs
from node.runtime.cri.images import credentials_for, policy_of, to_remove
from node.runtime.cri.messages import check_user, container_config, sandbox_config
from tests.unit.node.support import make_pod

GIB = 1 << 30


def translated(
    pod: Pod, image: cri.Image | None = None, *, unified: bool = False, **fields: object
) -> cri.ContainerConfig:
    container = pod.spec.containers[0]
    argv = (*container.command, *container.args)
    config = ContainerConfig("main", 2, container.image, argv, {"A": "b"}, pod=pod, container=container, **fields)  # type: ignore[arg-type]
    return container_config(
        config,
        image=image or cri.Image(id="sha256:1"),
        log_path="main/2.log",
        labels={},
        memory_bytes=10 * GIB,
        seccomp_dir=Path("/state/seccomp"),
        has_unified_groups=unified,
    )


def test_command_replaces_the_entrypoint_and_args_what_follows() -> None:
    pod = make_pod("a", "serve", "--fast")
    assert translated(pod).command == ["serve", "--fast"]
    del pod.spec.containers[0].command[:]
    pod.spec.containers[0].args.append("--slow")
    assert (translated(pod).command, translated(pod).args) == ([], ["--slow"])


@pytest.mark.parametrize(("read_only", "permissions"), [(False, "mrw"), (True, "r")])
def test_a_block_volume_is_a_device_and_not_a_mount(read_only: bool, permissions: str) -> None:
    config = translated(make_pod("a"), mounts=[Mount("/dev/v", Path("/own"), read_only=read_only, is_device=True)])
    assert list(config.devices) == [cri.Device(container_path="/dev/v", host_path="/own", permissions=permissions)]
    assert not config.mounts


def test_volumes_are_mounted_with_their_mode_and_propagation() -> None:
    pod = make_pod("a")
    pod.spec.containers[0].volumeMounts.add(name="data", mountPath="/data", mountPropagation="HostToContainer")
    mounts = [
        Mount("/data", Path("/v/data"), "sub"),
        Mount("/etc/hosts", Path("/p/hosts"), read_only=True, relabel=True),
    ]
    assert list(translated(pod, mounts=mounts).mounts) == [
        cri.Mount(container_path="/data", host_path="/v/data/sub", propagation=cri.PROPAGATION_HOST_TO_CONTAINER),
        cri.Mount(container_path="/etc/hosts", host_path="/p/hosts", readonly=True, selinux_relabel=True),
    ]


def test_limits_become_the_kernels() -> None:
    pod = make_pod("a")
    pod.status.qosClass = "Burstable"
    resources = pod.spec.containers[0].resources
    resources.requests["cpu"].CopyFrom(Quantity(string="250m"))
    resources.requests["memory"].CopyFrom(Quantity(string="1Gi"))
    resources.limits["cpu"].CopyFrom(Quantity(string="1500m"))
    resources.limits["memory"].CopyFrom(Quantity(string="2Gi"))
    found = translated(pod).linux.resources
    assert (found.cpu_shares, found.cpu_quota, found.cpu_period) == (256, 150_000, 100_000)
    assert (found.memory_limit_in_bytes, found.oom_score_adj) == (2 * GIB, 900)


def test_a_processor_limit_of_zero_is_none() -> None:
    """Regression: the container got one percent of a processor."""
    pod = make_pod("a")
    pod.spec.containers[0].resources.limits["cpu"].CopyFrom(Quantity(string="0"))
    assert translated(pod).linux.resources.cpu_quota == 0


def test_a_container_out_of_memory_ends_as_a_whole_where_the_kernel_can() -> None:
    """Regression: the kernel killed one of the container's processes, and the others went on without it."""
    assert translated(make_pod("a"), unified=True).linux.resources.unified == {"memory.oom.group": "1"}
    assert translated(make_pod("a")).linux.resources.unified == {}  # the kernel would refuse the container


@pytest.mark.parametrize(("qos", "score"), [("Guaranteed", -997), ("BestEffort", 1000), ("Burstable", 999)])
def test_who_asked_for_little_memory_is_killed_first(qos: str, score: int) -> None:
    pod = make_pod("a")
    pod.status.qosClass = qos
    assert translated(pod).linux.resources.oom_score_adj == score


def test_a_containers_security_context_wins_over_its_pods() -> None:
    pod = make_pod("a")
    pod.spec.securityContext.runAsUser, pod.spec.securityContext.fsGroup = 1000, 2000
    pod.spec.securityContext.seccompProfile.type = "RuntimeDefault"
    own = pod.spec.containers[0].securityContext
    own.runAsUser, own.readOnlyRootFilesystem, own.allowPrivilegeEscalation = 7, True, False
    own.capabilities.add.append("CAP_NET_ADMIN")
    own.capabilities.drop.append("all")
    found = translated(pod).linux.security_context
    assert (found.run_as_user.value, found.readonly_rootfs, found.no_new_privs) == (7, True, True)
    assert (found.capabilities.add_capabilities, found.capabilities.drop_capabilities) == (["NET_ADMIN"], ["ALL"])
    assert found.supplemental_groups == [2000]
    assert found.seccomp.profile_type == cri.SecurityProfile.RuntimeDefault
    assert "/proc/kcore" in found.masked_paths


def test_a_privileged_container_sees_all_of_proc() -> None:
    pod = make_pod("a")
    pod.spec.containers[0].securityContext.privileged = True
    found = translated(pod).linux.security_context
    assert (found.privileged, list(found.masked_paths), list(found.readonly_paths)) == (True, [], [])


def test_without_a_user_the_images_one_is_taken() -> None:
    assert translated(make_pod("a"), cri.Image(username="www")).linux.security_context.run_as_username == "www"
    numbered = cri.Image(uid=cri.Int64Value(value=5))
    assert translated(make_pod("a"), numbered).linux.security_context.run_as_user.value == 5


@pytest.mark.parametrize(
    ("uid", "image", "why"),
    [
        (0, cri.Image(), "runAsUser breaks non-root policy"),
        (None, cri.Image(), "image will run as root"),
        (None, cri.Image(username="www"), r"non-numeric user \(www\)"),
    ],
)
def test_who_may_not_run_as_root_does_not(uid: int | None, image: cri.Image, why: str) -> None:
    pod = make_pod("a")
    pod.spec.securityContext.runAsNonRoot = True
    if uid is not None:
        pod.spec.containers[0].securityContext.runAsUser = uid
    with pytest.raises(ContainerRuntimeError, match=why) as refused:
        check_user(pod, pod.spec.containers[0], image)
    assert refused.value.reason == "CreateContainerConfigError"


def test_a_privileged_container_may_be_added_to_a_pod_that_runs() -> None:
    """`kubectl debug --profile=sysadmin` adds one; the runtime refuses it in a sandbox without privileges."""
    pod = make_pod("a")
    assert not a_sandbox(pod).linux.security_context.privileged
    pod.spec.ephemeralContainers.add().ephemeralContainerCommon.securityContext.privileged = True
    assert a_sandbox(pod).linux.security_context.privileged


def a_sandbox(pod: Pod) -> cri.PodSandboxConfig:
    return sandbox_config(pod, attempt=1, log_directory="/l", labels={}, cgroup_parent="", seccomp_dir=Path("/s"))


def test_a_sandbox_has_the_namespaces_that_the_pod_asks_for() -> None:
    pod = make_pod("a")
    pod.spec.hostNetwork = pod.spec.shareProcessNamespace = True
    config = sandbox_config(
        pod, attempt=1, log_directory="/l", labels={}, cgroup_parent="", seccomp_dir=Path("/state/seccomp")
    )
    options = config.linux.security_context.namespace_options
    assert (options.network, options.pid, options.ipc) == (cri.NODE, cri.POD, cri.POD)
    assert config.hostname == ""


def test_a_handler_learns_how_large_the_pod_is_and_what_its_annotations_say() -> None:
    pod = make_pod("a")
    pod.metadata.annotations["io.katacontainers.config.hypervisor.kernel_params"] = "quiet"
    pod.spec.runtimeClassName = "kata"
    pod.spec.overhead["memory"].string = "160Mi"
    pod.spec.containers.add(name="beside")
    for container in pod.spec.containers:
        container.resources.limits["memory"].string = "64Mi"
        container.resources.limits["cpu"].string = "500m"
    config = sandbox_config(
        pod, attempt=0, log_directory="/l", labels={}, cgroup_parent="", seccomp_dir=Path("/state/seccomp")
    )
    assert config.linux.resources.memory_limit_in_bytes == 128 << 20
    assert config.linux.resources.cpu_quota == config.linux.resources.cpu_period == 100_000
    assert config.linux.overhead.memory_limit_in_bytes == 160 << 20
    assert config.annotations == pod.metadata.annotations


# -- images ------------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("image", "policy"),
    [
        ("web", "Always"),
        ("web:latest", "Always"),
        ("localhost:5000/web", "Always"),
        ("localhost:5000/web:1", "IfNotPresent"),
        ("web@sha256:1", "IfNotPresent"),
    ],
)
def test_only_latest_is_pulled_always(image: str, policy: str) -> None:
    assert policy_of(image, "") == policy
    assert policy_of(image, "Never") == "Never"


def test_credentials_are_those_for_the_images_registry() -> None:
    packed = base64.b64encode(b"me:secret").decode()
    entries = {"https://index.docker.io/v1/": {"auth": packed}, "example.com": {"username": "you", "password": "p"}}
    secrets = [b"not JSON", json.dumps({"auths": entries}).encode()]
    assert [(one.username, one.password) for one in credentials_for("web:1", secrets)] == [("me", "secret")]
    assert [one.username for one in credentials_for("example.com/web", secrets)] == ["you"]
    assert credentials_for("other.example.com/web", secrets) == []


@pytest.mark.parametrize(
    ("address", "image", "matches"),
    [
        ("*.azurecr.io", "shop.azurecr.io/web:1", True),
        ("https://*.azurecr.io/", "shop.azurecr.io/web", True),
        ("*.azurecr.io", "azurecr.io/web", False),
        ("*.azurecr.io", "eu.shop.azurecr.io/web", False),
        ("*-eu.example.*", "shop-eu.example.com/web", True),
        ("*.example.com", "a.example.com:5000/web", False),
        ("*.example.com:5000", "a.example.com:5000/web", True),
        ("example.com/team", "example.com/team/web:1", True),
        ("example.com/team/web", "example.com/team/web:1", True),
        ("example.com/team", "example.com/other/web", False),
        ("docker.io/team", "team/web", True),
        ("https://registry.example.com/v2/", "registry.example.com/web", True),
    ],
)
def test_credentials_match_registries_as_in_kubernetes(address: str, image: str, matches: bool) -> None:
    secret = json.dumps({"auths": {address: {"username": "me", "password": "p"}}}).encode()
    assert bool(credentials_for(image, [secret])) is matches


def test_credentials_for_a_path_come_before_those_for_its_registry() -> None:
    entries = {place: {"username": place} for place in ("*.example.com", "a.example.com", "a.example.com/team")}
    secrets = [json.dumps({"auths": {place: entry}}).encode() for place, entry in entries.items()]
    found = credentials_for("a.example.com/team/web", secrets)
    assert [one.username for one in found] == ["a.example.com/team", "a.example.com", "*.example.com"]


def test_unused_images_go_when_the_disk_is_full_the_oldest_first() -> None:
    images = [cri.Image(id=name, size=30) for name in ("used", "old", "older", "pinned")]
    images[3].pinned = True
    used_s = {"used": 990.0, "old": 500.0, "older": 100.0, "pinned": 0.0}
    assert [one.id for one in to_remove(images, used_s, 1000.0, 1000, 100)] == ["older", "old"]
    assert [one.id for one in to_remove(images, used_s, 1000.0, 1000, 149)] == ["older", "old"]
    assert list(to_remove(images, used_s, 1000.0, 1000, 150)) == []


# -- logs --------------------------------------------------------------------------------------------------------------

LOG = (
    b"2026-01-02T03:04:05.000000001Z stdout F one\n"
    b"2026-01-02T03:04:06.5Z stderr P tw\n"
    b"2026-01-02T03:04:06.6Z stderr F o\n"
    b"2026-01-02T04:04:07+01:00 stdout F \n"
)


async def printed(chunk_bytes: int = 1000, **how: object) -> bytes:
    async def chunks() -> AsyncIterator[bytes]:
        for at in range(0, len(LOG), chunk_bytes):
            yield LOG[at : at + chunk_bytes]

    return b"".join([data async for data in logs.read(chunks(), **how)])  # type: ignore[arg-type]


@pytest.mark.parametrize("chunk_bytes", [1, 7, 1000])
async def test_a_log_is_read_as_it_was_printed(chunk_bytes: int) -> None:
    assert await printed(chunk_bytes) == b"one\ntwo\n\n"


async def test_each_line_can_have_its_time() -> None:
    assert (await printed(timestamps=True)).splitlines() == [
        b"2026-01-02T03:04:05.000000001Z one",
        b"2026-01-02T03:04:06.500000000Z two",
        b"2026-01-02T03:04:07.000000000Z ",
    ]


async def test_older_lines_can_be_left_out() -> None:
    assert await printed(since_ms=1_767_323_046_000) == b"two\n\n"


def test_a_pod_names_seccomp_profiles_of_one_directory_only() -> None:
    """Regression: ``localhostProfile: /dev/zero`` was passed on, so the runtime would have read any file of the
    host."""
    pod = make_pod("a")
    profile = pod.spec.containers[0].securityContext.seccompProfile
    profile.type, profile.localhostProfile = "Localhost", "strict/web.json"
    assert translated(pod).linux.security_context.seccomp.localhost_ref == "/state/seccomp/strict/web.json"
    for outside in ("/dev/zero", "strict/../../../dev/zero", ""):
        profile.localhostProfile = outside
        with pytest.raises(ContainerRuntimeError, match="want a file below /state/seccomp"):
            translated(pod)
