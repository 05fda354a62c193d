"""Rules for the annotations that have a meaning on pods. Most of them are older forms of fields."""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping
from typing import Any, Final

from controlplane.api.rules.core.pod_checks import all_containers, validate_relative_path
from controlplane.api.rules.core.pod_scheduling import validate_tolerations
from controlplane.api.rules.core.pod_security import validate_app_armor
from controlplane.base.formats.json_limits import parse_json
from controlplane.kube.encoding.jsonpb import MessageReader
from controlplane.kube.field_errors import FieldErrors
from controlplane.kube.objects import MIRROR_ANNOTATION, containers_of
from controlplane.kube.protections import APP_ARMOR_PREFIX, SECCOMP_OF_POD, SECCOMP_PREFIX
from controlplane.pb.k8s.core_v1_pb2 import AppArmorProfile, Pod, PodSpec

__all__ = [
    "APP_ARMOR_PREFIX", "SECCOMP_OF_POD", "SECCOMP_PREFIX", "app_armor_warning", "copy_app_armor_annotations",
    "validate_annotation_changes", "validate_pod_annotations", "validate_profiles_match",
]  # fmt: skip

_TOLERATIONS: Final = "scheduler.alpha.kubernetes.io/tolerations"
_DELETION_COST: Final = "controller.kubernetes.io/pod-deletion-cost"
_INTEGER: Final = re.compile(r"0|[1-9][0-9]{0,9}|-[0-9]{1,20}")
_LOCALHOST: Final = "localhost/"
#: The types of profiles, by the value of their annotation.
_APP_ARMOR_TYPES: Final = {"runtime/default": "RuntimeDefault", "unconfined": "Unconfined"}
_SECCOMP_TYPES: Final = {**_APP_ARMOR_TYPES, "docker/default": "RuntimeDefault"}


def validate_pod_annotations(annotations: Mapping[str, str], spec: PodSpec, path: str, faults: FieldErrors) -> None:
    """Validate the values of the annotations that have a meaning. ``path`` is that of the annotations."""
    names: set[str] | None = None
    for key, value in annotations.items():
        if key == MIRROR_ANNOTATION and not spec.nodeName:
            faults.invalid(f"{path}[{key}]", value, "a mirror pod must have spec.nodeName")
        elif key == _TOLERATIONS and value:
            _validate_toleration_text(value, path, faults)
        elif key == _DELETION_COST and not (_INTEGER.fullmatch(value) and -(1 << 31) <= int(value) < 1 << 31):
            faults.invalid(f"{path}[{key}]", value, "must be a 32bit integer")
        elif key == SECCOMP_OF_POD or key.startswith(SECCOMP_PREFIX):
            if value.startswith(_LOCALHOST):
                validate_relative_path(value.removeprefix(_LOCALHOST), f"{path}.{key}", faults)
            elif value not in _SECCOMP_TYPES:
                faults.invalid(f"{path}.{key}", value, "must be a valid seccomp profile")
        elif key.startswith(APP_ARMOR_PREFIX):
            names = {container.name for _, container in all_containers(spec, "")} if names is None else names
            if (name := key.removeprefix(APP_ARMOR_PREFIX)) not in names:
                faults.invalid(f"{path}[{key}]", name, "container not found")
            if value and value not in _APP_ARMOR_TYPES and not value.startswith(_LOCALHOST):
                faults.invalid(f"{path}[{key}]", value, "must be runtime/default, unconfined or localhost/PROFILE")


def _validate_toleration_text(text: str, path: str, faults: FieldErrors) -> None:
    reader, spec = MessageReader(unknown=[]), PodSpec()
    try:
        reader.read({"tolerations": parse_json(text)}, spec)
        is_readable = not reader.faults
    except ValueError:
        is_readable = False
    if is_readable:
        validate_tolerations(spec.tolerations, f"{path}.{_TOLERATIONS}", faults)
    else:
        faults.invalid(path, _TOLERATIONS, "must be a list of tolerations in JSON")


def validate_annotation_changes(pod: Pod, stored: Pod | None, faults: FieldErrors) -> None:
    """Refuse to add, change or remove an AppArmor profile or the annotation of a mirror pod. If a running pod became
    a mirror pod, its node would stop it."""
    if stored is None:
        return
    new, old = pod.metadata.annotations, stored.metadata.annotations
    for key in sorted({*new, *old}):
        if (key == MIRROR_ANNOTATION or key.startswith(APP_ARMOR_PREFIX)) and new.get(key) != old.get(key):
            verb = "remove or update" if key in old else "add"
            what = "mirror pod annotation" if key == MIRROR_ANNOTATION else "AppArmor annotations"
            faults.forbidden(f"metadata.annotations[{key}]", f"may not {verb} {what}")


def validate_profiles_match(annotations: Mapping[str, str], spec: PodSpec, path: str, faults: FieldErrors) -> None:
    """Refuse seccomp and AppArmor annotations that contradict the fields. ``path`` is that of the spec."""
    if not any(key == SECCOMP_OF_POD or key.startswith((SECCOMP_PREFIX, APP_ARMOR_PREFIX)) for key in annotations):
        return
    for key, profile, types, at in _profiles(spec, path):
        if (value := annotations.get(key)) is None:
            continue
        if profile.type == "Localhost" and value.startswith(_LOCALHOST):
            if not profile.HasField("localhostProfile") or value != _LOCALHOST + profile.localhostProfile:
                faults.forbidden(f"{at}.localhostProfile", f"must match the annotation {key}")
        elif profile.type in ("Localhost", *types.values()) and types.get(value) != profile.type:
            faults.forbidden(f"{at}.type", f"must match the annotation {key}")


def _profiles(spec: PodSpec, path: str) -> Iterator[tuple[str, Any, dict[str, str], str]]:
    """Yield the key of each profile's annotation, the profile, the types of its sort, and its path."""
    of_pod = spec.securityContext
    yield SECCOMP_OF_POD, of_pod.seccompProfile, _SECCOMP_TYPES, f"{path}.securityContext.seccompProfile"
    for container_path, container in all_containers(spec, path):
        own, at = container.securityContext, f"{container_path}.securityContext"
        yield SECCOMP_PREFIX + container.name, own.seccompProfile, _SECCOMP_TYPES, f"{at}.seccompProfile"
        if spec.os.name != "windows":
            profile = (own if own.HasField("appArmorProfile") else of_pod).appArmorProfile
            yield APP_ARMOR_PREFIX + container.name, profile, _APP_ARMOR_TYPES, f"{at}.appArmorProfile"


def copy_app_armor_annotations(pod: Pod) -> list[str]:
    """Copy the AppArmor annotations of a new pod into the containers without a profile, and return warnings."""
    annotations, warnings = pod.metadata.annotations, []
    if not annotations or pod.spec.os.name == "windows":
        return []
    for container in containers_of(pod.spec):
        key = APP_ARMOR_PREFIX + container.name
        if key not in annotations or container.securityContext.HasField("appArmorProfile"):
            continue
        value, faults = annotations[key], FieldErrors()
        profile = AppArmorProfile(type=_APP_ARMOR_TYPES.get(value))
        if value.startswith(_LOCALHOST):
            profile = AppArmorProfile(type="Localhost", localhostProfile=value.removeprefix(_LOCALHOST))
        validate_app_armor(profile, "", faults)
        if not faults.causes:
            if profile == pod.spec.securityContext.appArmorProfile:
                continue
            container.securityContext.appArmorProfile.CopyFrom(profile)
        warnings.append(app_armor_warning("metadata.annotations", key))
    return warnings


def app_armor_warning(path: str, key: str) -> str:
    return f'{path}[{key}]: deprecated since v1.30; use the "appArmorProfile" field instead'
