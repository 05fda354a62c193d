"""Creates CRI messages from the specification of a pod and its containers. The module has no side effects.

It contains the defaults that Kubernetes leaves to the node: the hidden paths in ``/proc`` and ``/sys``, the share of
the processor, and the order in which processes are killed when the machine runs out of memory.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from functools import cache
from pathlib import Path
from typing import Final, Literal

from controlplane.base.files.presence import exists
from controlplane.kube.pod_amounts import Amounts, amounts, of_pod
from controlplane.kube.protections import app_armor_profile
from controlplane.pb.cri.v1 import runtime_pb2 as cri
from controlplane.pb.k8s.core_v1_pb2 import Container, Pod, ResourceRequirements, SeccompProfile
from node.dns.pod_names import hostname_of
from node.images.names import full_name_if_valid
from node.rules.reconcile import grace_s_of
from node.rules.resize import ContainerSize, protected_bytes
from node.rules.restart import ephemeral_containers
from node.runtime import procs
from node.runtime.base import ContainerConfig, ContainerRuntimeError, Mount
from node.runtime.last_words import falls_back_to_logs
from node.runtime.seccomp.containers import profile_path, requested_profile

__all__ = [
    "BOOT_ANNOTATION",
    "GRACE_ANNOTATION",
    "IMAGE_ANNOTATION",
    "LAST_LINES_ANNOTATION",
    "MASKED_PATHS",
    "READ_ONLY_PATHS",
    "TERMINAL_ANNOTATION",
    "VOLUME_IMAGES_ANNOTATION",
    "check_user",
    "container_config",
    "group_settings",
    "has_app_armor",
    "oom_score_adj",
    "resources_of",
    "sandbox_config",
]

#: The annotation of a container whose last log lines are the reason for its failure, if it writes no termination
#: message.
LAST_LINES_ANNOTATION: Final = "quarterdeck.dev/last-lines-say-why"
#: The annotation with the ID of the boot in which a container was created.
BOOT_ANNOTATION: Final = "quarterdeck.dev/boot-id"
#: The annotation of a container with a terminal.
TERMINAL_ANNOTATION: Final = "quarterdeck.dev/terminal"
#: The annotation with the image name from the pod's specification.
IMAGE_ANNOTATION: Final = "quarterdeck.dev/image"
#: The annotation with the IDs of the images that a container has as volumes, separated by spaces.
VOLUME_IMAGES_ANNOTATION: Final = "quarterdeck.dev/volume-images"
#: The annotation with the pod's grace period in seconds.
GRACE_ANNOTATION: Final = "quarterdeck.dev/termination-grace-seconds"

_CPU_PERIOD_US: Final = 100_000
_CPU_QUOTA_US_MIN: Final = 1_000
_CPU_SHARES_MIN: Final = 2
_CPU_SHARES_MAX: Final = 262_144

MASKED_PATHS: Final = (
    "/proc/asound", "/proc/acpi", "/proc/interrupts", "/proc/kcore", "/proc/keys", "/proc/latency_stats",
    "/proc/timer_list", "/proc/timer_stats", "/proc/sched_debug", "/proc/scsi", "/sys/firmware",
    "/sys/devices/virtual/powercap",
)  # fmt: skip
READ_ONLY_PATHS: Final = ("/proc/bus", "/proc/fs", "/proc/irq", "/proc/sys", "/proc/sysrq-trigger")

_PROPAGATION: Final = {
    "HostToContainer": cri.PROPAGATION_HOST_TO_CONTAINER,
    "Bidirectional": cri.PROPAGATION_BIDIRECTIONAL,
}


def sandbox_config(
    pod: Pod, *, attempt: int, log_directory: str, labels: Mapping[str, str], cgroup_parent: str, seccomp_dir: Path
) -> cri.PodSandboxConfig:
    """Return the configuration of a pod's sandbox. ``resolv.conf`` and ``hosts`` are not part of it, because they are
    mounted in each container.

    Raises:
        ContainerRuntimeError: the path of the seccomp profile leads out of ``seccomp_dir``.
    """
    meta, spec = pod.metadata, pod.spec
    context = cri.LinuxSandboxSecurityContext(
        namespace_options=_namespaces(pod),
        supplemental_groups=_groups(pod),
        privileged=any(map(_is_privileged, (*spec.initContainers, *spec.containers, *ephemeral_containers(pod)))),
        seccomp=_seccomp(spec.securityContext.seccompProfile, seccomp_dir),
    )
    if spec.securityContext.HasField("runAsUser"):
        context.run_as_user.value = spec.securityContext.runAsUser
        if spec.securityContext.HasField("runAsGroup"):
            context.run_as_group.value = spec.securityContext.runAsGroup
    linux = cri.LinuxPodSandboxConfig(
        cgroup_parent=cgroup_parent,
        security_context=context,
        sysctls={one.name: one.value for one in spec.securityContext.sysctls},
    )
    if spec.runtimeClassName:  # a handler with virtual machines derives the size of the machine from this
        requests, limits = (of_pod(spec, part, overhead=False) for part in ("requests", "limits"))
        linux.resources.CopyFrom(_resources_together(requests, limits))
        linux.overhead.CopyFrom(_resources_together(amounts(spec.overhead), amounts(spec.overhead)))
    return cri.PodSandboxConfig(
        metadata=cri.PodSandboxMetadata(name=meta.name, uid=meta.uid, namespace=meta.namespace, attempt=attempt),
        hostname=hostname_of(pod),
        log_directory=log_directory,
        labels=labels,
        annotations=meta.annotations,  # some handlers read their configuration from annotations
        linux=linux,
    )


def container_config(
    config: ContainerConfig,
    *,
    image: cri.Image,
    log_path: str,
    labels: Mapping[str, str],
    memory_bytes: int,
    seccomp_dir: Path,
    has_unified_groups: bool = False,
) -> cri.ContainerConfig:
    """Return the configuration of one run of a container. Raises the same errors as :func:`sandbox_config`.

    Args:
        image: the image that the container's image name refers to.
        memory_bytes: the memory of the machine.
        has_unified_groups: whether the machine has control groups of version 2. Then the kernel ends all processes of a
            container that is out of memory, and not only the largest.
    """
    pod, container = config.pod, config.container
    commands = len(container.command)
    propagation = {
        one.mountPath: _PROPAGATION.get(one.mountPropagation, cri.PROPAGATION_PRIVATE) for one in container.volumeMounts
    }
    marks = {
        LAST_LINES_ANNOTATION: falls_back_to_logs(container),
        TERMINAL_ANNOTATION: config.tty,
    }
    annotations = {name: "true" for name, is_so in marks.items() if is_so}
    annotations |= {GRACE_ANNOTATION: f"{grace_s_of(pod):g}", IMAGE_ANNOTATION: config.image}
    annotations[BOOT_ANNOTATION] = procs.boot_id()
    resources = resources_of(pod, container, memory_bytes)
    if has_unified_groups:
        resources.unified["memory.oom.group"] = "1"
    return cri.ContainerConfig(
        metadata=cri.ContainerMetadata(name=config.name, attempt=config.attempt),
        image=_image_spec(image.id, config.image),
        command=config.argv[:commands],
        args=config.argv[commands:],
        working_dir=config.working_dir,
        envs=[
            cri.KeyValue(key=name, value=value.encode(errors="surrogateescape")) for name, value in config.env.items()
        ],
        mounts=[
            _mount(one, propagation.get(one.path, cri.PROPAGATION_PRIVATE))
            for one in config.mounts
            if not one.is_device
        ],
        devices=[_device(one) for one in config.mounts if one.is_device],
        labels=labels,
        annotations=annotations,
        log_path=log_path,
        stdin=config.stdin,
        stdin_once=config.stdin_once,
        tty=config.tty,
        linux=cri.LinuxContainerConfig(
            resources=resources,
            security_context=_security(pod, container, image, seccomp_dir),
        ),
    )


def _image_spec(image_id: str, name: str) -> cri.ImageSpec:
    """CRI-O creates no container without the name, by which it finds the signature policy of the image."""
    return cri.ImageSpec(image=image_id, user_specified_image=full_name_if_valid(name))


def _device(mount: Mount) -> cri.Device:
    permissions = "r" if mount.read_only else "mrw"
    return cri.Device(container_path=mount.path, host_path=str(mount.source), permissions=permissions)


def _mount(mount: Mount, propagation: cri.MountPropagation.ValueType) -> cri.Mount:
    if mount.image is not None:
        image = _image_spec(mount.image_id, mount.image.reference)
        return cri.Mount(container_path=mount.path, readonly=True, image=image, image_sub_path=mount.inside)
    return cri.Mount(
        container_path=mount.path,
        host_path=str(mount.source / mount.inside),
        readonly=mount.read_only,
        recursive_read_only=mount.recursive,
        propagation=propagation,
        selinux_relabel=mount.relabel,
    )


def resources_of(pod: Pod, container: Container, memory_bytes: int) -> cri.LinuxContainerResources:
    """Return the resources of a new container. ``memory_bytes`` is the memory of the machine."""
    resources = group_settings(ContainerSize.of(pod, container))
    resources.oom_score_adj = oom_score_adj(pod, protected_bytes(pod, container), memory_bytes)
    return resources


def group_settings(size: ContainerSize) -> cri.LinuxContainerResources:
    """Return the requests and limits of a container in the units of its control group."""
    asked = amounts(size.own.requests).get("cpu", size.limit("cpu") * 10**6)
    resources = cri.LinuxContainerResources(
        cpu_shares=min(max(asked * 1024 // 10**9, _CPU_SHARES_MIN), _CPU_SHARES_MAX),
        memory_limit_in_bytes=size.limit("memory"),
    )
    if millis_max := size.limit("cpu"):
        resources.cpu_period = _CPU_PERIOD_US
        resources.cpu_quota = max(millis_max * _CPU_PERIOD_US // 1000, _CPU_QUOTA_US_MIN)
    return resources


def _resources_together(requests: Amounts, limits: Amounts) -> cri.LinuxContainerResources:
    """Return the resources of a container with the requests and limits of the whole pod."""
    whole_pod = ResourceRequirements()
    for part, held in ((whole_pod.requests, requests), (whole_pod.limits, limits)):
        for name, billionths in held.items():
            part[name].string = f"{billionths}n"
    return group_settings(ContainerSize(whole_pod, ResourceRequirements()))


def oom_score_adj(pod: Pod, asked_bytes: int, memory_bytes: int) -> int:
    """Return the kernel's OOM score adjustment. When the machine runs out of memory, containers with a high value are
    killed first. These are containers with small memory requests."""
    match pod.status.qosClass:
        case "Guaranteed":
            return -997
        case "Burstable":
            return min(max(1000 - 1000 * asked_bytes // max(memory_bytes, 1), 3), 999)
    return 1000


def check_user(pod: Pod, container: Container, image: cri.Image) -> None:
    """Enforce ``runAsNonRoot``.

    Raises:
        ContainerRuntimeError: the container would run as root, or its user cannot be determined.
    """
    if not _own_or_pods(pod, container, "runAsNonRoot"):
        return
    uid = _own_or_pods(pod, container, "runAsUser")
    if uid:
        return
    if uid == 0:
        why = "container's runAsUser breaks non-root policy"
    elif image.username:
        user = f"image has non-numeric user ({image.username})"
        why = f"container has runAsNonRoot and {user}, cannot verify user is non-root"
    elif image.uid.value == 0:
        why = "container has runAsNonRoot and image will run as root"
    else:
        return
    meta = pod.metadata
    where = f'(pod: "{meta.name}_{meta.namespace}({meta.uid})", container: {container.name})'
    raise ContainerRuntimeError("CreateContainerConfigError", f"{why} {where}")


def _own_or_pods(
    pod: Pod, container: Container, name: Literal["runAsUser", "runAsGroup", "runAsNonRoot"]
) -> int | None:
    """Return a setting of the container, or else that of its pod."""
    for context in (container.securityContext, pod.spec.securityContext):
        if context.HasField(name):
            return int(getattr(context, name))
    return None


def _security(pod: Pod, container: Container, image: cri.Image, seccomp_dir: Path) -> cri.LinuxContainerSecurityContext:
    own = container.securityContext
    privileged = _is_privileged(container)
    is_strict = pod.spec.securityContext.supplementalGroupsPolicy == "Strict"
    sees_all = privileged or own.procMount == "Unmasked"
    context = cri.LinuxContainerSecurityContext(
        capabilities=cri.Capability(
            add_capabilities=_capabilities(own.capabilities.add), drop_capabilities=_capabilities(own.capabilities.drop)
        ),
        privileged=privileged,
        namespace_options=_namespaces(pod),
        readonly_rootfs=own.readOnlyRootFilesystem,
        supplemental_groups=_groups(pod),
        supplemental_groups_policy=cri.Strict if is_strict else cri.Merge,
        no_new_privs=own.HasField("allowPrivilegeEscalation") and not own.allowPrivilegeEscalation,
        masked_paths=() if sees_all else MASKED_PATHS,
        readonly_paths=() if sees_all else READ_ONLY_PATHS,
        seccomp=_seccomp(requested_profile(pod, container), seccomp_dir),
    )
    profile = app_armor_profile(pod.metadata.annotations, pod.spec, container)
    if profile.type and has_app_armor():  # without AppArmor, only a pod of a release up to 0.9.0 gets here
        kind = cri.SecurityProfile.ProfileType.Value(profile.type)
        context.apparmor.CopyFrom(cri.SecurityProfile(profile_type=kind, localhost_ref=profile.localhostProfile))
    uid, gid = _own_or_pods(pod, container, "runAsUser"), _own_or_pods(pod, container, "runAsGroup")
    if uid is None and image.username:
        context.run_as_username = image.username
    else:  # an image without a user runs as root
        context.run_as_user.value = image.uid.value if uid is None else uid
    if gid is not None:
        context.run_as_group.value = gid
    return context


@cache
def has_app_armor() -> bool:
    """Return whether the machine's kernel enforces AppArmor profiles."""
    enabled = Path("/sys/module/apparmor/parameters/enabled")
    return exists(enabled) and enabled.read_text().startswith("Y")


def _capabilities(names: Sequence[str]) -> list[str]:
    return [name.upper().removeprefix("CAP_") for name in names]


def _is_privileged(container: Container) -> bool:
    return bool(container.securityContext.privileged)


def _groups(pod: Pod) -> list[int]:
    context = pod.spec.securityContext
    return [*context.supplementalGroups, *([context.fsGroup] if context.HasField("fsGroup") else [])]


def _namespaces(pod: Pod) -> cri.NamespaceOption:
    spec = pod.spec
    pid = cri.NODE if spec.hostPID else cri.POD if spec.shareProcessNamespace else cri.CONTAINER
    return cri.NamespaceOption(
        network=cri.NODE if spec.hostNetwork else cri.POD, pid=pid, ipc=cri.NODE if spec.hostIPC else cri.POD
    )


def _seccomp(profile: SeccompProfile, directory: Path) -> cri.SecurityProfile:
    kinds = cri.SecurityProfile
    if profile.type == "Localhost":
        return kinds(profile_type=kinds.Localhost, localhost_ref=str(profile_path(profile, directory)))
    return kinds(profile_type=kinds.RuntimeDefault if profile.type == "RuntimeDefault" else kinds.Unconfined)
