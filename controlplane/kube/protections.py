"""Tell which protections a pod asks for, and which of them a node enforces. All functions are pure.

A pod that asks for a protection gets it, or does not run. :func:`demands_of` is the only list of such requests. An
agent refuses a pod with a demand that it cannot meet, and declares its protections in ``status.declaredFeatures`` of
its Node. The scheduler and the DaemonSet controller read them there. Restrictions that every agent enforces, such as
``runAsNonRoot``, are no demands.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Mapping
from enum import Enum
from typing import Final, NamedTuple

from google.protobuf.message import Message

from controlplane.kube.encoding.presence import is_inlined
from controlplane.kube.node_kinds import HOST_IMAGE, needs_host_programs, runs_only_images, runs_our_agent
from controlplane.pb.k8s.core_v1_pb2 import (
    AppArmorProfile,
    Container,
    EphemeralContainerCommon,
    Node,
    PodSecurityContext,
    PodSpec,
    SeccompProfile,
    SecurityContext,
    Volume,
)

__all__ = [
    "APP_ARMOR_PREFIX",
    "SECCOMP_OF_POD",
    "SECCOMP_PREFIX",
    "FieldPath",
    "Protection",
    "ProtectionDemand",
    "app_armor_profile",
    "declared",
    "demands_of",
    "lacked_by",
    "refusal_on",
    "seccomp_profile",
    "unmet",
]

#: The keys and indexes that lead to a field in the JSON of a pod.
FieldPath = tuple[str | int, ...]
_AnyContainer = Container | EphemeralContainerCommon

#: The name of a container follows these prefixes.
APP_ARMOR_PREFIX: Final = "container.apparmor.security.beta.kubernetes.io/"
SECCOMP_PREFIX: Final = "container.seccomp.security.alpha.kubernetes.io/"
SECCOMP_OF_POD: Final = "seccomp.security.alpha.kubernetes.io/pod"
_BANDWIDTH: Final = ("kubernetes.io/egress-bandwidth", "kubernetes.io/ingress-bandwidth")
_CONFINING: Final = ("RuntimeDefault", "Localhost")
#: The SELinux labels of every container, and the type that lifts its confinement. A level is absent: runtimes give each
#: container a level of its own, so naming one only lets pods share files. Kubernetes' conformance tests name levels.
_USUAL_LABELS: Final = {"user": ("", "system_u"), "role": ("", "system_r"), "type": ("", "container_t", "spc_t")}
#: Admission adds such a volume to every pod.
_API_ACCESS_PREFIX: Final = "kube-api-access-"
#: Every agent that declares its protections has this feature. Each protection is a part of it, after a slash.
_FEATURE: Final = "Enforces"
_NAMESPACES: Final = "root or user namespaces (`qd doctor` on the node says how to allow them)"


class Protection(Enum):
    """A protection that some nodes lack. It has a name in ``status.declaredFeatures``, and says what it needs."""

    OWN_PROCESSES = "OwnProcesses", f"PID namespaces, and so {_NAMESPACES}; an agent's container must be privileged"
    OWN_NETWORK = "OwnNetwork", "an agent with --pod-network, or one that may open /dev/net/tun"
    OWN_USERS = "OwnUsers", "an agent without root, or a kubelet"
    HOST_IMAGE_NETWORK = "HostImageNetwork", "an image, or an agent with --pod-network"
    HOST_IMAGE_LIMITS = "HostImageLimits", _NAMESPACES
    SECCOMP = "Seccomp", "the package libseccomp2 or libseccomp"
    APP_ARMOR = "AppArmor", "an agent with --runtime cri on a machine with AppArmor, or a kubelet"
    STRICT_GROUPS = "StrictGroups", "the default runtime, or containerd 2"
    MOUNTS = "Mounts", _NAMESPACES
    RECURSIVE_MOUNTS = "RecursiveMounts", "Linux 5.12, with the default runtime or containerd 2"
    MOUNT_OPTIONS = "MountOptions", f"the default runtime with {_NAMESPACES}"
    MEMORY_VOLUMES = "MemoryVolumes", "an agent that may mount a tmpfs, or has one at /dev/shm"
    #: No agent has the last two.
    IMAGE = "Image", "an image instead of `image: host`"
    KUBELET = "Kubelet", "a kubelet"

    def __init__(self, part: str, needs: str) -> None:
        self.feature = f"{_FEATURE}/{part}"
        self.needs = needs


_OF_NO_AGENT: Final = frozenset({Protection.IMAGE, Protection.KUBELET})
#: What agents up to 0.9.0 enforce on a usual machine. They declare nothing.
_OF_OLD_AGENTS: Final = frozenset(
    {
        Protection.OWN_PROCESSES, Protection.OWN_NETWORK, Protection.HOST_IMAGE_NETWORK, Protection.SECCOMP,
        Protection.MOUNTS, Protection.MEMORY_VOLUMES,
    }
)  # fmt: skip


class ProtectionDemand(NamedTuple):
    """A field or annotation of a pod that asks for a protection. ``is_default``: the pod asks by not setting the
    field, such as ``hostPID``."""

    protection: Protection
    path: FieldPath
    is_default: bool = False

    @property
    def field(self) -> str:
        """The path as users write it."""
        if self.path[0] == "metadata":
            return f"the annotation {self.path[-1]}"
        text = "".join(f"[{step}]" if isinstance(step, int) else f".{step}" for step in self.path)[1:]
        return f"{text}: false" if self.is_default else text

    @property
    def refusal(self) -> str:
        """Words that can follow "cannot enforce", with the remedies."""
        remedy = f"set {self.path[-1]}: true" if self.is_default else "remove it"
        return f"{self.field}, which needs {self.protection.needs}; {remedy} to run without that protection"


def declared(lacking: Collection[Protection]) -> list[str]:
    """Return the ``status.declaredFeatures`` for the protections of an agent."""
    return [_FEATURE, *(one.feature for one in Protection if one not in lacking and one not in _OF_NO_AGENT)]


def lacked_by(node: Node) -> list[Protection]:
    """Return the protections that a node with our agent does not enforce."""
    status = node.status
    features = set(status.declaredFeatures)
    if _FEATURE in features:
        return [one for one in Protection if one.feature not in features]
    enforced = set(_OF_OLD_AGENTS)
    if status.features.supplementalGroupsPolicy or not runs_only_images(node):
        enforced.add(Protection.STRICT_GROUPS)
    if any(one.features.recursiveReadOnlyMounts for one in status.runtimeHandlers):
        enforced.add(Protection.RECURSIVE_MOUNTS)
    return [one for one in Protection if one not in enforced]


def refusal_on(node: Node, demands: Iterable[ProtectionDemand]) -> str:
    """Return the ``refusal`` of a demand that the agent of a node cannot meet, or an empty string."""
    refused = unmet(demands, lacked_by(node)) if runs_our_agent(node) else []
    return refused[0].refusal if refused else ""


def unmet(demands: Iterable[ProtectionDemand], lacking: Collection[Protection] = ()) -> list[ProtectionDemand]:
    """Return the demands that an agent cannot meet. Without ``lacking``, these are the demands that no agent meets."""
    return [one for one in demands if one.protection in lacking or one.protection in _OF_NO_AGENT]


def demands_of(annotations: Mapping[str, str], spec: PodSpec) -> Iterator[ProtectionDemand]:
    """Yield the demands of a pod or of a template."""
    has_host_image = needs_host_programs(spec)
    has_image = any(one.image != HOST_IMAGE for one in (*spec.initContainers, *spec.containers))
    if has_image and not spec.hostPID and not (has_host_image and spec.shareProcessNamespace):
        yield ProtectionDemand(Protection.OWN_PROCESSES, ("spec", "hostPID"), is_default=True)
    if not spec.hostNetwork and not has_host_image:
        yield ProtectionDemand(Protection.OWN_NETWORK, ("spec", "hostNetwork"), is_default=True)
    if spec.HasField("hostUsers") and not spec.hostUsers:
        yield ProtectionDemand(Protection.IMAGE if has_host_image else Protection.OWN_USERS, ("spec", "hostUsers"))
    if annotations:
        yield from _of_annotations(annotations, has_host_image=has_host_image)
    if spec.HasField("securityContext"):
        yield from _of_pod_context(spec.securityContext, has_host_image=has_host_image)
    for index, volume in enumerate(spec.volumes):
        yield from _of_volume(volume, ("spec", "volumes", index))
    for name, containers in (("initContainers", spec.initContainers), ("containers", spec.containers)):
        for index, container in enumerate(containers):
            yield from _of_container(spec, container, ("spec", name, index))
    for index, one in enumerate(spec.ephemeralContainers):
        yield from _of_container(spec, one.ephemeralContainerCommon, ("spec", "ephemeralContainers", index))


def _of_annotations(annotations: Mapping[str, str], *, has_host_image: bool) -> Iterator[ProtectionDemand]:
    for key in sorted(annotations):
        path = ("metadata", "annotations", key)
        if key in _BANDWIDTH:
            yield ProtectionDemand(Protection.KUBELET, path)
        elif key.startswith(APP_ARMOR_PREFIX) and _annotated(annotations[key]).type in _CONFINING:
            yield ProtectionDemand(Protection.APP_ARMOR, path)
        elif key.startswith((SECCOMP_OF_POD, SECCOMP_PREFIX)) and _annotated(annotations[key]).type in _CONFINING:
            yield from _of_seccomp(path, has_host_image=has_host_image)


def _of_seccomp(path: FieldPath, *, has_host_image: bool) -> Iterator[ProtectionDemand]:
    yield ProtectionDemand(Protection.SECCOMP, path)
    if has_host_image:
        yield ProtectionDemand(Protection.HOST_IMAGE_LIMITS, path)


def _of_profiles(
    context: PodSecurityContext | SecurityContext, path: FieldPath, *, has_host_image: bool
) -> Iterator[ProtectionDemand]:
    if context.seccompProfile.type in _CONFINING:
        yield from _of_seccomp((*path, "seccompProfile"), has_host_image=has_host_image)
    if context.appArmorProfile.type in _CONFINING:
        yield ProtectionDemand(Protection.APP_ARMOR, (*path, "appArmorProfile"))
    for name, usual in _USUAL_LABELS.items():
        if getattr(context.seLinuxOptions, name) not in usual:
            yield ProtectionDemand(Protection.KUBELET, (*path, "seLinuxOptions", name))


def _of_pod_context(context: PodSecurityContext, *, has_host_image: bool) -> Iterator[ProtectionDemand]:
    path = ("spec", "securityContext")
    yield from _of_profiles(context, path, has_host_image=has_host_image)
    if context.supplementalGroupsPolicy == "Strict":
        yield ProtectionDemand(Protection.STRICT_GROUPS, (*path, "supplementalGroupsPolicy"))
    for sysctl in context.sysctls if has_host_image else ():
        # The other sysctls belong to the IPC namespace, which such a pod has if its agent can mount.
        needed = Protection.HOST_IMAGE_NETWORK if sysctl.name.startswith("net") else Protection.MOUNTS
        yield ProtectionDemand(needed, (*path, "sysctls"))


def _of_container(spec: PodSpec, container: _AnyContainer, path: FieldPath) -> Iterator[ProtectionDemand]:
    is_host_image = container.image == HOST_IMAGE
    if container.HasField("securityContext"):
        context, inside = container.securityContext, (*path, "securityContext")
        yield from _of_profiles(context, inside, has_host_image=is_host_image)
        if is_host_image:
            yield from _of_host_image(context, inside)
    for index, mount in enumerate(container.volumeMounts):
        inside = (*path, "volumeMounts", index)
        if is_host_image and mount.readOnly and not mount.name.startswith(_API_ACCESS_PREFIX):
            yield ProtectionDemand(Protection.MOUNTS, (*inside, "readOnly"))
        if mount.recursiveReadOnly == "Enabled":
            needed = Protection.KUBELET if spec.runtimeClassName else Protection.RECURSIVE_MOUNTS
            yield ProtectionDemand(needed, (*inside, "recursiveReadOnly"))
        if mount.bindMountOptions:
            yield ProtectionDemand(Protection.MOUNT_OPTIONS, (*inside, "bindMountOptions"))
    for name in ("livenessProbe", "readinessProbe", "startupProbe"):
        if getattr(container, name).handler.grpc.mode not in ("", "Plaintext"):
            yield ProtectionDemand(Protection.KUBELET, (*path, name, "grpc", "mode"))


def _of_host_image(context: SecurityContext, path: FieldPath) -> Iterator[ProtectionDemand]:
    if context.readOnlyRootFilesystem:
        yield ProtectionDemand(Protection.IMAGE, (*path, "readOnlyRootFilesystem"))
    if context.capabilities.drop:
        yield ProtectionDemand(Protection.HOST_IMAGE_LIMITS, (*path, "capabilities"))
    if context.HasField("allowPrivilegeEscalation") and not context.allowPrivilegeEscalation:
        yield ProtectionDemand(Protection.HOST_IMAGE_LIMITS, (*path, "allowPrivilegeEscalation"))


def _of_volume(volume: Volume, path: FieldPath) -> Iterator[ProtectionDemand]:
    source = volume.volumeSource
    if source.emptyDir.medium == "Memory":
        yield ProtectionDemand(Protection.MEMORY_VOLUMES, (*path, "emptyDir", "medium"))
    if source.emptyDir.HasField("mode") and source.emptyDir.mode != 0o777:
        yield ProtectionDemand(Protection.KUBELET, (*path, "emptyDir", "mode"))
    if source.persistentVolumeClaim.readOnly:
        yield ProtectionDemand(Protection.MOUNTS, (*path, "persistentVolumeClaim", "readOnly"))
    for name in ("configMap", "downwardAPI", "projected", "secret"):
        if source.HasField(name):
            yield from _of_owners(getattr(source, name), (*path, name))


def _of_owners(message: Message, path: FieldPath) -> Iterator[ProtectionDemand]:
    """Yield a demand for each owner that the files of a volume ask for."""
    for field, value in message.ListFields():
        if field.name in ("defaultUser", "user"):
            yield ProtectionDemand(Protection.KUBELET, (*path, field.name))
        elif isinstance(value, Message) and not is_inlined(field):
            yield from _of_owners(value, (*path, field.name))
        elif field.name in ("items", "sources"):
            for index, item in enumerate(value):
                yield from _of_owners(item, (*path, field.name, index))


def _annotated(value: str) -> SeccompProfile:
    """Return the profile that a seccomp or AppArmor annotation names. An unknown value gives no type."""
    if value.startswith("localhost/"):
        return SeccompProfile(type="Localhost", localhostProfile=value.removeprefix("localhost/"))
    types = {"runtime/default": "RuntimeDefault", "docker/default": "RuntimeDefault", "unconfined": "Unconfined"}
    return SeccompProfile(type=types.get(value))


def seccomp_profile(annotations: Mapping[str, str], spec: PodSpec, container: Container) -> SeccompProfile:
    """Return the seccomp profile of a container. Unlike a kubelet, agents still follow the deprecated annotations.
    An annotation never lifts the profile of a field, because Pod Security reads only the fields."""
    annotated = _annotated(annotations.get(SECCOMP_PREFIX + container.name, ""))
    profiles = (
        container.securityContext.seccompProfile,
        annotated if annotated.type in _CONFINING else spec.securityContext.seccompProfile,
        annotated,
        _annotated(annotations.get(SECCOMP_OF_POD, "")),
    )
    return next((one for one in profiles if one.type), SeccompProfile())


def app_armor_profile(annotations: Mapping[str, str], spec: PodSpec, container: Container) -> AppArmorProfile:
    """Return the AppArmor profile of a container."""
    annotated = _annotated(annotations.get(APP_ARMOR_PREFIX + container.name, ""))
    profiles = (
        container.securityContext.appArmorProfile,
        AppArmorProfile(type=annotated.type, localhostProfile=annotated.localhostProfile),
        spec.securityContext.appArmorProfile,
    )
    return next((one for one in profiles if one.type), AppArmorProfile())
