"""The subresource ``pods/resize``, which changes the CPU and memory of an existing pod. This module does no I/O and
reads no clock.

The API only stores the new size in the spec. The pod's node then decides whether it has room, and reports the result in
the status. Source: "Resize CPU and Memory Resources assigned to Containers" of Kubernetes' documentation.
"""

from __future__ import annotations

from typing import Final

from controlplane.api.kind import Kind, invalid
from controlplane.api.rules.core.pod import validate_changed_pod
from controlplane.api.rules.core.pod_defaults import default_pod, prepare_pod_update
from controlplane.api.rules.core.pod_resources import fill_pod_resources, qos_class
from controlplane.kube.encoding.presence import keep_form
from controlplane.kube.field_errors import FieldErrors
from controlplane.kube.objects import MIRROR_ANNOTATION
from controlplane.kube.pod_amounts import amounts
from controlplane.pb.k8s.core_v1_pb2 import Container, Pod, PodSpec, ResourceRequirements

__all__ = ["RESIZE", "with_new_size"]

#: The name of the subresource.
RESIZE: Final = "resize"
_RESIZABLE: Final = ("cpu", "memory")
_GROUPS: Final = ("initContainers", "containers")


def with_new_size(kind: Kind, wanted: Pod, old: Pod) -> Pod:
    """Compute the next state of ``old``. Only the resources and the resize policies are taken from ``wanted``.

    Raises:
        InvalidError: the new size is invalid, or the pod cannot be resized.
    """
    new, faults = _resized(wanted, old), FieldErrors()
    if MIRROR_ANNOTATION in old.metadata.annotations:
        faults.forbidden("[]", "static pods cannot be resized: change the pod's file on its node")
    elif old.spec.os.name == "windows":
        faults.forbidden("[]", "windows pods cannot be resized")
    else:
        validate_changed_pod(new, old, faults)
        _validate_change(new.spec, old, faults)
    if faults.causes:
        raise invalid(kind, old.metadata.name, faults)
    if new.spec != old.spec:
        new.metadata.generation = max(old.metadata.generation, 1) + 1
    return new


def _resized(wanted: Pod, old: Pod) -> Pod:
    """The stored pod with the wanted sizes. Other containers than the stored ones are taken as they are, and validation
    refuses them."""
    new, sent = Pod(), Pod(spec=wanted.spec)
    new.CopyFrom(old)
    default_pod(sent)
    for group in _GROUPS:
        ours, theirs = getattr(new.spec, group), getattr(sent.spec, group)
        if [one.name for one in ours] != [one.name for one in theirs]:
            del ours[:]
            ours.extend(theirs)
            continue
        for container, sized in zip(ours, theirs, strict=True):
            container.resources.CopyFrom(sized.resources)
            del container.resizePolicy[:]
            container.resizePolicy.extend(sized.resizePolicy)
    if sent.spec.HasField("resources"):
        new.spec.resources.CopyFrom(sent.spec.resources)
    keep_form(new, old)
    prepare_pod_update(new, old)
    if new.spec != old.spec:
        fill_pod_resources(new.spec)
    return new


def _validate_change(spec: PodSpec, old: Pod, faults: FieldErrors) -> None:
    stored_class = old.status.qosClass or qos_class(old.spec)
    if qos_class(spec) != stored_class:
        faults.invalid("spec", stored_class, "Pod QOS Class may not change as a result of resizing")
    # A node that supports resizing reports the resources of each running container.
    running = next((one for one in old.status.containerStatuses if one.state.HasField("running")), None)
    if running is not None and not running.HasField("resources"):
        why = f"Pod running on node without support for resize: upgrade the agent of node {old.spec.nodeName}"
        faults.forbidden("spec", why)
    _validate_resources_change(spec.resources, old.spec.resources, "spec.resources", "spec", faults)
    if not _has_same_containers(spec, old.spec, faults):
        return
    for group in _GROUPS:
        for index, (one, before) in enumerate(zip(getattr(spec, group), getattr(old.spec, group), strict=True)):
            _validate_container_change(one, before, f"spec.{group}[{index}]", faults, is_init=group != "containers")


def _has_same_containers(spec: PodSpec, stored: PodSpec, faults: FieldErrors) -> bool:
    known_causes = len(faults.causes)
    for group in _GROUPS:
        containers, before = getattr(spec, group), getattr(stored, group)
        if len(containers) != len(before):
            faults.forbidden(f"spec.{group}", f"{group} may not be added or removed on resize")
            continue
        for index, container in enumerate(containers):
            if container.name != before[index].name:
                faults.forbidden(f"spec.{group}[{index}].name", f"{group} may not be renamed or reordered on resize")
    return len(faults.causes) == known_causes


def _validate_container_change(
    new: Container, old: Container, path: str, faults: FieldErrors, *, is_init: bool
) -> None:
    whole = path if is_init else "spec"
    _validate_resources_change(new.resources, old.resources, f"{path}.resources", whole, faults)
    if new.resizePolicy != old.resizePolicy:
        faults.forbidden(whole, "only cpu and memory resources are mutable, not `resizePolicy`")
    restarts = any(policy.restartPolicy == "RestartContainer" for policy in new.resizePolicy)
    if is_init and new.restartPolicy != "Always" and restarts and new != old:
        faults.forbidden(path, "an init container that runs only once cannot be restarted for a resize")


def _validate_resources_change(
    new: ResourceRequirements, old: ResourceRequirements, path: str, whole: str, faults: FieldErrors
) -> None:
    """``whole`` is the path at which Kubernetes reports a change of another resource than CPU and memory."""
    for part in ("requests", "limits"):
        if not set(getattr(old, part)) <= set(getattr(new, part)):
            faults.forbidden(f"{path}.{part}", f"resource {part} cannot be removed")
    if _fixed(new) != _fixed(old):
        faults.forbidden(whole, "only cpu and memory resources are mutable")


def _fixed(resources: ResourceRequirements) -> object:
    parts = (amounts(resources.requests), amounts(resources.limits))
    return [{name: part[name] for name in part if name not in _RESIZABLE} for part in parts], list(resources.claims)
