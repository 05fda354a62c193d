"""The subresource ``pods/resize``, which changes the CPU and memory of an existing pod. This module does no I/O and
reads no clock.

The API only stores the new size in the spec. The pod's node then decides whether it has room, and reports the result in
the status. Source: "Resize CPU and Memory Resources assigned to Containers" of Kubernetes' documentation.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final

from controlplane.api.registry import Kind, invalid
from controlplane.api.rules.core.pod import validate_resources
from controlplane.api.rules.core.pod_defaults import fill_pod_requests, fill_requests, qos_class
from controlplane.api.rules.core.pod_served import validate_pod_resources
from controlplane.api.rules.meta import forgive_stored
from controlplane.kube.field_errors import FieldErrors
from controlplane.kube.objects import MIRROR_ANNOTATION
from controlplane.kube.pod_amounts import amounts
from controlplane.pb.k8s.core_v1_pb2 import Container, Pod, PodSpec, ResourceRequirements
from controlplane.pb.k8s.resource_pb2 import Quantity

__all__ = ["RESIZE", "applied_sizes", "with_new_size"]

#: The name of the subresource.
RESIZE: Final = "resize"
_RESIZABLE: Final = ("cpu", "memory")
_GROUPS: Final = ("initContainers", "containers")
_APPLIED: Final = ("name", "resources", "resizePolicy")


def with_new_size(kind: Kind, wanted: Pod, old: Pod) -> Pod:
    """Compute the next state of ``old``. Only the resources and the resize policies are taken from ``wanted``.

    Raises:
        InvalidError: the new size is invalid, or the pod cannot be resized.
    """
    new, faults = Pod(), FieldErrors()
    new.CopyFrom(old)
    _take_sizes(new.spec, wanted.spec, faults)
    if not faults.causes and new.spec != old.spec:
        _validate_sizes(new.spec, faults)
        forgive_stored(faults, lambda before: _validate_sizes(old.spec, before))
        _validate_change(new.spec, old.spec, faults)
        _check_resizable(old, faults)
        new.metadata.generation = max(old.metadata.generation, 1) + 1
    if faults.causes:
        raise invalid(kind, old.metadata.name, faults)
    return new


def applied_sizes(spec: Mapping[str, Any]) -> dict[str, Any]:
    """Return the fields of an applied pod spec that a resize can change, so that its manager owns no others."""
    kept = {"resources": spec["resources"]} if "resources" in spec else {}
    for group in _GROUPS:
        if spec.get(group):
            kept[group] = [{name: one[name] for name in _APPLIED if name in one} for one in spec[group] if one]
    return kept


def _take_sizes(spec: PodSpec, wanted: PodSpec, faults: FieldErrors) -> None:
    for group in _GROUPS:
        ours, theirs = getattr(spec, group), getattr(wanted, group)
        if [one.name for one in ours] != [one.name for one in theirs]:
            faults.forbidden(f"spec.{group}", "containers may not be added, removed, renamed or reordered on resize")
            continue
        for container, sent in zip(ours, theirs, strict=True):
            if container.resources != sent.resources:
                container.resources.CopyFrom(sent.resources)
            del container.resizePolicy[:]
            container.resizePolicy.extend(sent.resizePolicy)
    fill_requests(spec)
    if spec.resources != wanted.resources:
        spec.resources.CopyFrom(wanted.resources)
        fill_pod_requests(spec)


def _validate_sizes(spec: PodSpec, faults: FieldErrors) -> None:
    for group in _GROUPS:
        for index, container in enumerate(getattr(spec, group)):
            path = f"spec.{group}[{index}]"
            validate_resources(container.resources, f"{path}.resources", faults)
            runs_once = group == "initContainers" and container.restartPolicy != "Always"
            _validate_policy(container, path, faults, may_restart=spec.restartPolicy != "Never" and not runs_once)
    validate_resources(ResourceRequirements(limits=spec.resources.limits), "spec.resources", faults)
    validate_resources(ResourceRequirements(requests=spec.resources.requests), "spec.resources", faults)
    validate_pod_resources(spec, "spec.resources", faults)


def _validate_policy(container: Container, path: str, faults: FieldErrors, *, may_restart: bool) -> None:
    names: set[str] = set()
    for index, policy in enumerate(container.resizePolicy):
        at = f"{path}.resizePolicy[{index}]"
        if policy.resourceName in names:
            faults.duplicate(f"{at}.resourceName", policy.resourceName)
        names.add(policy.resourceName)
        faults.one_of(f"{at}.resourceName", policy.resourceName, _RESIZABLE)
        faults.one_of(f"{at}.restartPolicy", policy.restartPolicy, ("NotRequired", "RestartContainer"))
        if policy.restartPolicy == "RestartContainer" and not may_restart:
            why = "must be 'NotRequired' for a container that runs only once"
            faults.invalid(f"{at}.restartPolicy", policy.restartPolicy, why)


def _validate_change(new: PodSpec, old: PodSpec, faults: FieldErrors) -> None:
    if qos_class(new) != qos_class(old):
        faults.invalid("spec", qos_class(old), "Pod QOS Class may not change as a result of resizing")
    for group in _GROUPS:
        for index, (one, before) in enumerate(zip(getattr(new, group), getattr(old, group), strict=True)):
            _validate_resources_change(one.resources, before.resources, f"spec.{group}[{index}].resources", faults)
    _validate_resources_change(new.resources, old.resources, "spec.resources", faults)


def _validate_resources_change(
    new: ResourceRequirements, old: ResourceRequirements, path: str, faults: FieldErrors
) -> None:
    for part in ("requests", "limits"):
        now, before = amounts(getattr(new, part)), amounts(getattr(old, part))
        # A limit of zero means that there is no limit.
        kept = {name for name in now if now[name] or part == "requests" or not before.get(name)}
        if any(name in before and name not in kept for name in _RESIZABLE):
            faults.forbidden(f"{path}.{part}", f"resource {part} cannot be removed")
    fixed = [(_fixed(one.requests), _fixed(one.limits), list(one.claims)) for one in (new, old)]
    if fixed[0] != fixed[1]:
        faults.forbidden(path, "only cpu and memory resources are mutable")


def _fixed(quantities: Mapping[str, Quantity]) -> dict[str, int]:
    return {name: amount for name, amount in amounts(quantities).items() if name not in _RESIZABLE}


def _check_resizable(pod: Pod, faults: FieldErrors) -> None:
    if MIRROR_ANNOTATION in pod.metadata.annotations:
        faults.forbidden("spec", "static pods cannot be resized: change the pod's file on its node")
    # An agent that supports resizing reports the resources of each running container.
    elif any(one.state.HasField("running") and not one.HasField("resources") for one in pod.status.containerStatuses):
        why = f"Pod running on node without support for resize: upgrade the agent of node {pod.spec.nodeName}"
        faults.forbidden("spec", why)
