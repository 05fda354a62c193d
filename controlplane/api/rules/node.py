"""Validate RuntimeClasses, and apply them to pods. This module does no I/O and reads no clock."""

from __future__ import annotations

from collections.abc import Iterator

from controlplane.api.rules.core.pod_resources import validate_overhead
from controlplane.api.rules.core.pod_scheduling import validate_toleration
from controlplane.api.rules.core.pod_warnings import node_label_warning
from controlplane.kube.field_errors import FieldErrors
from controlplane.kube.names import check_name_label
from controlplane.kube.pod_amounts import amounts
from controlplane.kube.validation import validate_labels
from controlplane.pb.k8s.core_v1_pb2 import PodSpec
from controlplane.pb.k8s.node_v1_pb2 import RuntimeClass

__all__ = ["complete_spec", "runtime_class_warnings", "validate_runtime_class"]


def validate_runtime_class(runtime: RuntimeClass, faults: FieldErrors) -> None:
    faults.required_name("handler", runtime.handler, check_name_label)
    validate_overhead(runtime.overhead.podFixed, "overhead", faults)
    validate_labels(runtime.scheduling.nodeSelector, "scheduling.nodeSelector", faults)
    seen: set[tuple[str, ...]] = set()
    for index, one in enumerate(runtime.scheduling.tolerations):
        validate_toleration(one, f"scheduling.tolerations[{index}]", faults)
        faults.unique(f"scheduling.tolerations[{index}]", (one.key, one.operator, one.value, one.effect), seen)


def runtime_class_warnings(runtime: RuntimeClass, _old: RuntimeClass | None) -> Iterator[str]:
    for key in sorted(runtime.scheduling.nodeSelector):
        if warning := node_label_warning(key):
            yield f"scheduling.nodeSelector: {key} is {warning}"


def complete_spec(spec: PodSpec, runtime: RuntimeClass) -> str:
    """Apply a RuntimeClass to the spec of a new pod. A repeated call changes nothing. Returns why the pod cannot use
    the class, worded as in Kubernetes; empty if it can."""
    if runtime.HasField("overhead"):
        fixed = runtime.overhead.podFixed
        if spec.overhead and amounts(spec.overhead) != amounts(fixed):
            return "pod rejected: Pod's Overhead doesn't match RuntimeClass's defined Overhead"
        spec.ClearField("overhead")
        for name, quantity in fixed.items():
            spec.overhead[name].CopyFrom(quantity)
    elif spec.overhead:
        return "pod rejected: Pod Overhead set without corresponding RuntimeClass defined Overhead"
    for key, value in sorted(runtime.scheduling.nodeSelector.items()):
        own = spec.nodeSelector.get(key, value)
        if own != value:
            return (
                f"conflict: runtimeClass.scheduling.nodeSelector[{key}] = {value}; pod.spec.nodeSelector[{key}] = {own}"
            )
        spec.nodeSelector[key] = value
    own_tolerations = {one.SerializeToString(deterministic=True) for one in spec.tolerations}
    for toleration in runtime.scheduling.tolerations:
        if toleration.SerializeToString(deterministic=True) not in own_tolerations:
            spec.tolerations.append(toleration)
    return ""
