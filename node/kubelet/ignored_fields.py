"""Finds the fields of a pod that have no effect on this node. The module has no side effects.

A pod can do without these fields, so it runs and gets a warning. The fields that prevent a pod from running are in
``controlplane.kube.agent_support``. When the agent begins to act on a field, delete its row.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import dataclass, replace
from typing import Any, Final

from google.protobuf.message import Message

from controlplane.kube.encoding.presence import is_inlined
from controlplane.pb.k8s.core_v1_pb2 import Container, EphemeralContainerCommon, PodSpec
from node.runtime.base import HOST_IMAGE

__all__ = ["IGNORED_FIELDS", "IgnoredField", "PodEnvironment", "ignored_fields"]


@dataclass(frozen=True, slots=True)
class PodEnvironment:
    """What a node provides for a pod.

    Attributes:
        cri: a container runtime such as containerd runs the containers.
        own_network: the pod has its own network namespace.
        memory_volumes: volumes can be in memory.
        image: the container at hand has an image.
        seccomp: the system calls of containers can be filtered. This also needs an image.
        groups_policy, recursive_mounts: the runtime supports ``supplementalGroupsPolicy``, or ``recursiveReadOnly``.
    """

    cri: bool = False
    own_network: bool = False
    memory_volumes: bool = False
    image: bool = False
    seccomp: bool = False
    groups_policy: bool = False
    recursive_mounts: bool = False


@dataclass(frozen=True, slots=True)
class IgnoredField:
    """When a field is ignored.

    Attributes:
        harmless: values that request nothing, or what the agent does anyway. A profile is compared by its type.
        unless: the attribute of :class:`PodEnvironment` with which the field has its effect.
        only: the only value that has its effect then; None: all values.
    """

    harmless: tuple[object, ...] = ()
    unless: str = ""
    only: str | None = None


_ALWAYS: Final = IgnoredField()
_PROFILES: Final = {
    "appArmorProfile": IgnoredField(("Unconfined",)),
    "seLinuxOptions": _ALWAYS,
    "seccompProfile": IgnoredField(("Unconfined",), unless="seccomp"),
}
_USER: Final = {"user": _ALWAYS}
_DEFAULT_USER: Final = {"defaultUser": _ALWAYS}

#: The fields by the name of their message. ``windowsOptions`` is absent, because no node with Linux uses it.
IGNORED_FIELDS: Final[Mapping[str, Mapping[str, IgnoredField]]] = {
    "PodSpec": {"evictionResponders": _ALWAYS, "hostUsers": IgnoredField((True,)), "schedulingGroup": _ALWAYS},
    "PodSecurityContext": {
        **_PROFILES,
        "seLinuxChangePolicy": _ALWAYS,
        "supplementalGroupsPolicy": IgnoredField(("Merge",), unless="groups_policy"),
        "sysctls": IgnoredField(unless="own_network"),
    },
    "Container": {"terminationMessagePath": IgnoredField(("", "/dev/termination-log"), unless="image")},
    "SecurityContext": {
        **_PROFILES,
        "allowPrivilegeEscalation": IgnoredField((True,), unless="image"),
        "capabilities": IgnoredField(unless="image"),
        "privileged": IgnoredField((False,), unless="image"),
        "procMount": IgnoredField(("Default",), unless="image"),
        "readOnlyRootFilesystem": IgnoredField((False,), unless="image"),
    },
    "VolumeMount": {
        "bindMountOptions": _ALWAYS,
        "mountPropagation": IgnoredField(("None", "HostToContainer"), unless="cri"),
        "recursiveReadOnly": IgnoredField(("Disabled", "IfPossible"), unless="recursive_mounts"),
    },
    "HTTPGetAction": {"protocol": IgnoredField(("HTTP1",))},
    "GRPCAction": {"mode": IgnoredField(("Plaintext",))},
    "EmptyDirVolumeSource": {"medium": IgnoredField(("",), unless="memory_volumes", only="Memory"), "mode": _ALWAYS},
    "ConfigMapVolumeSource": _DEFAULT_USER,
    "DownwardAPIVolumeSource": _DEFAULT_USER,
    "ProjectedVolumeSource": _DEFAULT_USER,
    "SecretVolumeSource": _DEFAULT_USER,
    "ClusterTrustBundleProjection": _USER,
    "DownwardAPIVolumeFile": _USER,
    "KeyToPath": _USER,
    "PodCertificateProjection": _USER,
    "ServiceAccountTokenProjection": _USER,
}


def ignored_fields(spec: PodSpec, environment: PodEnvironment) -> list[str]:
    """Return the paths of the fields that request something which the pod does not get."""
    return list(_in_message(spec, "spec", environment))


def _in_message(message: Message, path: str, environment: PodEnvironment) -> Iterator[str]:
    if isinstance(message, Container | EphemeralContainerCommon):
        image = environment.cri or message.image != HOST_IMAGE
        environment = replace(environment, image=image, seccomp=environment.seccomp and image)
    rows = IGNORED_FIELDS.get(message.DESCRIPTOR.name, {})
    for field, value in message.ListFields():
        if field.name in rows:
            if _is_ignored(rows[field.name], value, environment):
                yield f"{path}.{field.name}"
        elif field.message_type is None or field.message_type.GetOptions().map_entry:
            continue
        elif field.is_repeated:
            for index, item in enumerate(value):
                yield from _in_message(item, f"{path}.{field.name}[{index}]", environment)
        elif isinstance(message, PodSpec) and field.name == "securityContext":
            yield from _in_message(value, f"{path}.{field.name}", _for_inherited_profile(message, environment))
        else:
            yield from _in_message(value, path if is_inlined(field) else f"{path}.{field.name}", environment)


def _for_inherited_profile(spec: PodSpec, environment: PodEnvironment) -> PodEnvironment:
    """Turn ``seccomp`` off if a container without an image inherits the pod's profile."""
    containers = (*spec.initContainers, *spec.containers)
    images = {one.image for one in containers if not one.securityContext.HasField("seccompProfile")}
    return environment if environment.cri or HOST_IMAGE not in images else replace(environment, seccomp=False)


def _is_ignored(row: IgnoredField, value: Any, environment: PodEnvironment) -> bool:
    if row.unless and getattr(environment, row.unless) and row.only in (None, value):
        return False
    if isinstance(value, Message) and not value.ByteSize():
        return False
    return getattr(value, "type", value) not in row.harmless
