"""Defaults and validation of HorizontalPodAutoscalers, in version v2. Objects of version v1 are converted first."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final

from controlplane.api.autoscaling_v1 import SPEC_ANNOTATIONS, STATUS_ANNOTATIONS
from controlplane.api.rules.core.quantities import check_container_resource
from controlplane.api.rules.workloads import validate_not_negative
from controlplane.kube.encoding.presence import set_absent
from controlplane.kube.field_errors import FieldErrors
from controlplane.kube.names import check_name_label, check_path_segment
from controlplane.kube.quantity import QuantityError, to_nano
from controlplane.pb.k8s.autoscaling_v2_pb2 import (
    ContainerResourceMetricSource,
    CrossVersionObjectReference,
    ExternalMetricSource,
    HorizontalPodAutoscaler,
    HPAScalingRules,
    MetricSpec,
    MetricTarget,
    ObjectMetricSource,
    PodsMetricSource,
    ResourceMetricSource,
)
from controlplane.pb.k8s.resource_pb2 import Quantity

__all__ = ["default_pod_autoscaler", "validate_pod_autoscaler", "validate_pod_autoscaler_status"]

_CPU_PERCENT: Final = 80
#: Default scaling policies: how much the number of pods may change within 15 s in each direction.
_POLICIES: Final = {"scaleUp": {"Pods": 4, "Percent": 100}, "scaleDown": {"Percent": 100}}
_WINDOW_S_MAX: Final = 3600
_PERIOD_S_MAX: Final = 1800


def default_pod_autoscaler(autoscaler: HorizontalPodAutoscaler) -> None:
    """Defaults: at least one pod, and a CPU utilization of 80% of the requests. The annotations that stand for
    fields in version v1 are removed."""
    for name in (*SPEC_ANNOTATIONS, *STATUS_ANNOTATIONS):
        autoscaler.metadata.annotations.pop(name, None)
    spec = autoscaler.spec
    set_absent(spec, minReplicas=1)
    if not spec.metrics:
        metric = spec.metrics.add(type="Resource")
        metric.resource.name = "cpu"
        metric.resource.target.type, metric.resource.target.averageUtilization = "Utilization", _CPU_PERCENT
    if spec.HasField("behavior"):
        set_absent(spec.behavior.scaleUp, stabilizationWindowSeconds=0)
        for direction, policies in _POLICIES.items():
            rules = getattr(spec.behavior, direction)
            set_absent(rules, selectPolicy="Max")
            if not rules.policies:
                for kind, value in policies.items():
                    rules.policies.add(type=kind, value=value, periodSeconds=15)


def validate_pod_autoscaler(autoscaler: HorizontalPodAutoscaler, faults: FieldErrors) -> None:
    spec, target = autoscaler.spec, autoscaler.spec.scaleTargetRef
    _validate_reference(target, "spec.scaleTargetRef", faults)
    if not target.apiVersion.rpartition("/")[0] and target.kind != "ReplicationController":
        faults.invalid("spec.scaleTargetRef.apiVersion", target.apiVersion, "apiVersion must specify API group")
    faults.at_least("spec.minReplicas", spec.minReplicas, 0)
    if faults.present("spec.maxReplicas", spec.maxReplicas, "must be greater than 0"):
        faults.at_least("spec.maxReplicas", spec.maxReplicas, 1)
    if spec.maxReplicas < spec.minReplicas:
        faults.invalid("spec.maxReplicas", spec.maxReplicas, "must be greater than or equal to `minReplicas`")
    for index, metric in enumerate(spec.metrics):
        _validate_metric(metric, f"spec.metrics[{index}]", faults)
    if not spec.minReplicas and not any(metric.type in ("External", "Object") for metric in spec.metrics):
        faults.forbidden(
            "spec.metrics", "must specify at least one Object or External metric to scale to zero replicas"
        )
    for direction, rules in spec.behavior.ListFields():
        _validate_scaling_rules(rules, f"spec.behavior.{direction.name}", faults)


def _validate_reference(reference: CrossVersionObjectReference, path: str, faults: FieldErrors) -> None:
    faults.required_name(f"{path}.kind", reference.kind, check_path_segment)
    faults.required_name(f"{path}.name", reference.name, check_path_segment)
    if reference.apiVersion.count("/") > 1:
        faults.invalid(f"{path}.apiVersion", reference.apiVersion, "must be VERSION or GROUP/VERSION")


def _validate_object(source: ObjectMetricSource, path: str, faults: FieldErrors) -> None:
    _validate_reference(source.describedObject, f"{path}.describedObject", faults)
    faults.required_name(f"{path}.metric.name", source.metric.name, check_path_segment)
    _require_measure(source.target, ("averageValue", "value"), path, faults, may_have_both=True)


def _validate_external(source: ExternalMetricSource, path: str, faults: FieldErrors) -> None:
    faults.required_name(f"{path}.metric.name", source.metric.name, check_path_segment)
    _require_measure(source.target, ("averageValue", "value"), path, faults)


def _validate_pods(source: PodsMetricSource, path: str, faults: FieldErrors) -> None:
    faults.required_name(f"{path}.metric.name", source.metric.name, check_path_segment)
    _require_measure(source.target, ("averageValue",), path, faults)


def _validate_resource(source: ResourceMetricSource, path: str, faults: FieldErrors) -> None:
    faults.present(f"{path}.name", source.name, "must specify a resource name")
    _require_measure(source.target, ("averageUtilization", "averageValue"), path, faults)


def _validate_container_resource(source: ContainerResourceMetricSource, path: str, faults: FieldErrors) -> None:
    faults.required_name(f"{path}.name", source.name, check_container_resource)
    faults.required_name(f"{path}.container", source.container, check_name_label)
    _require_measure(source.target, ("averageUtilization", "averageValue"), path, faults)


#: The type of a metric → the field with its source, and the rule for that. Only the first source that is set is judged.
_SOURCES: Final[dict[str, tuple[Any, Callable[[Any, str, FieldErrors], None]]]] = {
    "Object": ("object", _validate_object),
    "External": ("external", _validate_external),
    "Pods": ("pods", _validate_pods),
    "Resource": ("resource", _validate_resource),
    "ContainerResource": ("containerResource", _validate_container_resource),
}


def _validate_metric(metric: MetricSpec, path: str, faults: FieldErrors) -> None:
    faults.present(f"{path}.type", metric.type, "must specify a metric source type")
    faults.one_of(f"{path}.type", metric.type, tuple(sorted(_SOURCES)))
    present = [(name, rule) for name, rule in _SOURCES.values() if metric.HasField(name)]
    for name, rule in present[:1]:
        rule(getattr(metric, name), f"{path}.{name}", faults)
        _validate_target(getattr(metric, name).target, f"{path}.{name}.target", faults)
    expected = _SOURCES[metric.type][0] if metric.type in _SOURCES else None
    if expected is not None:
        faults.present(f"{path}.{expected}", metric.HasField(expected), "must populate the source of the metric's type")
    for name, _ in present if len(present) > 1 else ():
        if name != expected:
            faults.forbidden(f"{path}.{name}", "must populate the given metric source only")


def _require_measure(
    target: MetricTarget, names: tuple[Any, ...], path: str, faults: FieldErrors, *, may_have_both: bool = False
) -> None:
    """Require one of the fields ``names`` in the target of the source at ``path``."""
    present = [name for name in names if target.HasField(name)]
    faults.present(f"{path}.target.{names[0]}", present, f"must set {' or '.join(names)}")
    if len(present) > 1 and not may_have_both:
        faults.forbidden(f"{path}.target.{names[1]}", f"may not be set together with {names[0]}")


def _validate_target(target: MetricTarget, path: str, faults: FieldErrors) -> None:
    faults.present(f"{path}.type", target.type, "must specify a metric target type")
    if target.type not in ("Utilization", "Value", "AverageValue"):
        faults.invalid(f"{path}.type", target.type, "must be either Utilization, Value, or AverageValue")
    for field, value in target.ListFields():
        if isinstance(value, Quantity):
            _validate_quantity(value, 1, f"{path}.{field.name}", faults)
    if target.HasField("averageUtilization"):
        faults.at_least(f"{path}.averageUtilization", target.averageUtilization, 1)


def _validate_quantity(quantity: Quantity, least_nanos: int, path: str, faults: FieldErrors) -> None:
    try:
        if to_nano(quantity.string or "0") < least_nanos:
            faults.invalid(path, quantity.string, "must be positive" if least_nanos else "must not be negative")
    except QuantityError as error:
        faults.invalid(path, quantity.string, str(error))


def _validate_scaling_rules(rules: HPAScalingRules, path: str, faults: FieldErrors) -> None:
    faults.between(f"{path}.stabilizationWindowSeconds", rules.stabilizationWindowSeconds, 0, _WINDOW_S_MAX)
    faults.one_of(f"{path}.selectPolicy", rules.selectPolicy, ("Disabled", "Max", "Min"))
    faults.present(f"{path}.policies", rules.policies, "must specify at least one Policy")
    for index, policy in enumerate(rules.policies):
        at = f"{path}.policies[{index}]"
        faults.one_of(f"{at}.type", policy.type, ("Percent", "Pods"))
        faults.at_least(f"{at}.value", policy.value, 1)
        faults.between(f"{at}.periodSeconds", policy.periodSeconds, 1, _PERIOD_S_MAX)
    _validate_quantity(rules.tolerance, 0, f"{path}.tolerance", faults)


def validate_pod_autoscaler_status(autoscaler: HorizontalPodAutoscaler, faults: FieldErrors) -> None:
    validate_not_negative(autoscaler.status, "status", ("currentReplicas", "desiredReplicas"), faults)
    for index, condition in enumerate(autoscaler.status.conditions):
        faults.at_least(f"status.conditions[{index}].observedGeneration", condition.observedGeneration, 0)
