"""Ephemeral containers, which users add to a running pod to debug it: ``kubectl debug``, the subresource
``pods/ephemeralcontainers``. This module does no I/O and reads no clock.

They can only be added, not changed or removed, and only through this subresource. Source: "Ephemeral Containers" of
Kubernetes' documentation.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from controlplane.api.registry import Kind, invalid
from controlplane.api.rules.core.pod import validate_container
from controlplane.api.rules.core.pod_defaults import default_container
from controlplane.api.rules.core.pod_served import unserved
from controlplane.kube.encoding.presence import same
from controlplane.kube.field_errors import FieldErrors
from controlplane.kube.objects import MIRROR_ANNOTATION
from controlplane.pb.k8s.core_v1_pb2 import Container, EphemeralContainer, Lifecycle, Pod, ResourceRequirements

__all__ = ["EPHEMERAL_CONTAINERS", "as_container", "with_ephemeral_containers"]

#: The name of the subresource.
EPHEMERAL_CONTAINERS: Final = "ephemeralcontainers"
#: Fields that ephemeral containers may not have: they take no part in the pod's service, and get no resources.
_NOT_FOR_THEM: Final = (
    "ports", "resources", "livenessProbe", "readinessProbe", "startupProbe", "lifecycle", "resizePolicy",
    "restartPolicy", "restartPolicyRules",
)  # fmt: skip


def as_container(ephemeral: EphemeralContainer) -> Container:
    """Convert an ephemeral container to a Container. The fields of both have the same numbers."""
    return Container.FromString(ephemeral.ephemeralContainerCommon.SerializeToString())


def with_ephemeral_containers(kind: Kind, wanted: Pod, old: Pod) -> Pod:
    """Compute the next state of ``old``. Only the ephemeral containers are taken from ``wanted``.

    Raises:
        InvalidError: an ephemeral container is invalid, or an existing one was changed or removed.
    """
    new = Pod()
    new.CopyFrom(old)
    del new.spec.ephemeralContainers[:]
    new.spec.ephemeralContainers.extend(wanted.spec.ephemeralContainers)
    before = {one.ephemeralContainerCommon.name: one for one in old.spec.ephemeralContainers}
    for one in new.spec.ephemeralContainers:
        container = as_container(one)
        default_container(container)
        one.ephemeralContainerCommon.ParseFromString(container.SerializeToString())
    faults = FieldErrors()
    if MIRROR_ANNOTATION in old.metadata.annotations:
        faults.forbidden("", "static pods do not support ephemeral containers")
    _check_kept(before, new.spec.ephemeralContainers, faults)
    _check_new(before, new, faults)
    if faults.causes:
        raise invalid(kind, old.metadata.name, faults)
    if new.spec != old.spec:
        new.metadata.generation = old.metadata.generation + 1
    return new


def _check_kept(before: dict[str, EphemeralContainer], now: Sequence[EphemeralContainer], faults: FieldErrors) -> None:
    known = {one.ephemeralContainerCommon.name: one for one in now}
    for name, old in before.items():
        if name not in known:
            faults.forbidden("spec.ephemeralContainers", f'existing ephemeral containers "{name}" may not be removed')
        elif not same(known[name], old):
            faults.forbidden("spec.ephemeralContainers", f'existing ephemeral containers "{name}" may not be changed')


def _check_new(before: dict[str, EphemeralContainer], pod: Pod, faults: FieldErrors) -> None:
    spec = pod.spec
    others = {container.name for container in (*spec.initContainers, *spec.containers)}
    names, volumes = set(others), {volume.name for volume in spec.volumes}
    for index, one in enumerate(spec.ephemeralContainers):
        container, path = as_container(one), f"spec.ephemeralContainers[{index}]"
        if container.name in names:
            faults.duplicate(f"{path}.name", container.name)
        names.add(container.name)
        if container.name in before:
            continue  # it was validated when it was added
        for field, value in container.ListFields():
            if field.name in _NOT_FOR_THEM and value not in (ResourceRequirements(), Lifecycle()):
                faults.forbidden(f"{path}.{field.name}", "cannot be set for an Ephemeral Container")
                container.ClearField(field.name)  # type: ignore[arg-type]
        validate_container(container, path, volumes, faults)
        for field_path, why in unserved(container):
            faults.forbidden(f"{path}.{field_path}", why)
        for number, mount in enumerate(container.volumeMounts):
            for name in ("subPath", "subPathExpr"):
                if getattr(mount, name):
                    at = f"{path}.volumeMounts[{number}].{name}"
                    faults.forbidden(at, "cannot be set for an Ephemeral Container")
        if one.targetContainerName and one.targetContainerName not in others:
            at = f"{path}.targetContainerName"
            faults.invalid(at, one.targetContainerName, f"no such container; the pod has: {', '.join(sorted(others))}")
