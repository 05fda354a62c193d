"""Finds the fields of a pod that have no effect on this node. The module has no side effects.

None of these fields restricts anything, so the pod runs and gets a warning. Fields that ask for a protection are in
``controlplane.kube.protections``, and the other fields that prevent a pod from running in ``agent_support`` beside it.
When the agent begins to act on a field, delete its row.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from typing import Final, Literal

from google.protobuf.message import Message

from controlplane.kube.encoding.presence import is_inlined
from controlplane.pb.k8s.core_v1_pb2 import Container, EphemeralContainerCommon, PodSpec
from node.runtime.base import HOST_IMAGE

__all__ = ["IGNORED_FIELDS", "IgnoredField", "ignored_fields"]


@dataclass(frozen=True, slots=True)
class IgnoredField:
    """When a field is ignored.

    Attributes:
        harmless: values that request nothing, or what the agent does anyway.
        unless: the field has its effect in a container with an ``image``, or with the runtime ``cri``.
    """

    harmless: tuple[object, ...] = ()
    unless: Literal["", "cri", "image"] = ""


_ALWAYS: Final = IgnoredField()

#: The fields by the name of their message. ``windowsOptions`` is absent, because no node with Linux uses it.
IGNORED_FIELDS: Final[Mapping[str, Mapping[str, IgnoredField]]] = {
    "PodSpec": {"evictionResponders": _ALWAYS, "schedulingGroup": _ALWAYS},
    "PodSecurityContext": {"seLinuxChangePolicy": _ALWAYS},
    "SELinuxOptions": {"level": IgnoredField(("",))},
    "Container": {"terminationMessagePath": IgnoredField(("", "/dev/termination-log"), unless="image")},
    "SecurityContext": {
        "privileged": IgnoredField((False,), unless="image"),
        "procMount": IgnoredField(("Default",), unless="image"),
    },
    "VolumeMount": {"mountPropagation": IgnoredField(("None", "HostToContainer"), unless="cri")},
    "HTTPGetAction": {"protocol": IgnoredField(("HTTP1",))},
    "EmptyDirVolumeSource": {"medium": IgnoredField(("", "Memory"))},
}


def ignored_fields(spec: PodSpec, *, has_cri: bool) -> list[str]:
    """Return the paths of the fields that request something which the pod does not get."""
    return list(_in_message(spec, "spec", {"cri", "image"} if has_cri else set()))


def _in_message(message: Message, path: str, provided: set[str]) -> Iterator[str]:
    if isinstance(message, Container | EphemeralContainerCommon) and message.image != HOST_IMAGE:
        provided = {*provided, "image"}
    rows = IGNORED_FIELDS.get(message.DESCRIPTOR.name, {})
    for field, value in message.ListFields():
        if (row := rows.get(field.name)) is not None:
            is_empty = isinstance(value, Message) and not value.ByteSize()
            if row.unless not in provided and not is_empty and value not in row.harmless:
                yield f"{path}.{field.name}"
        elif field.message_type is None or field.message_type.GetOptions().map_entry:
            continue
        elif field.is_repeated:
            for index, item in enumerate(value):
                yield from _in_message(item, f"{path}.{field.name}[{index}]", provided)
        else:
            yield from _in_message(value, path if is_inlined(field) else f"{path}.{field.name}", provided)
