"""Defaults and validation of HorizontalPodAutoscalers. This module does no I/O and reads no clock."""

from __future__ import annotations

from typing import Any, Final

from controlplane.kube.field_errors import FieldErrors
from controlplane.kube.names import check_name_subdomain
from controlplane.kube.quantity import QuantityError, to_nano
from controlplane.pb.k8s.autoscaling_v2_pb2 import HorizontalPodAutoscaler, HPAScalingRules

__all__ = ["default_pod_autoscaler", "validate_pod_autoscaler"]

_CPU_PERCENT: Final = 80
#: Default scaling policies: how much the number of pods may change within 15 s in each direction.
_UP: Final = {"Pods": 4, "Percent": 100}
_DOWN: Final = {"Percent": 100}
#: The field that holds the metric, by the metric's type.
_SOURCES: Final = {
    "ContainerResource": "containerResource",
    "External": "external",
    "Object": "object",
    "Pods": "pods",
    "Resource": "resource",
}
_TARGETS: Final = {"AverageValue": "averageValue", "Utilization": "averageUtilization", "Value": "value"}
_METRICS_MAX: Final = 100
_POLICIES_MAX: Final = 100
_WINDOW_S_MAX: Final = 3600
_PERIOD_S_MAX: Final = 1800


def default_pod_autoscaler(autoscaler: HorizontalPodAutoscaler) -> None:
    """Defaults: at least one pod, and a CPU utilization of 80% of the requests. If ``behavior`` is set, its missing
    policies are filled in too."""
    spec = autoscaler.spec
    if not spec.HasField("minReplicas"):
        spec.minReplicas = 1
    if not spec.metrics:
        metric = spec.metrics.add(type="Resource")
        metric.resource.name = "cpu"
        metric.resource.target.type, metric.resource.target.averageUtilization = "Utilization", _CPU_PERCENT
    if spec.HasField("behavior"):
        up, down = spec.behavior.scaleUp, spec.behavior.scaleDown
        if not up.HasField("stabilizationWindowSeconds"):
            up.stabilizationWindowSeconds = 0
        for rules, policies in ((up, _UP), (down, _DOWN)):
            rules.selectPolicy = rules.selectPolicy or "Max"
            if not rules.policies:
                for kind, value in policies.items():
                    rules.policies.add(type=kind, value=value, periodSeconds=15)


def validate_pod_autoscaler(autoscaler: HorizontalPodAutoscaler, faults: FieldErrors) -> None:
    spec, name = autoscaler.spec, autoscaler.metadata.name
    faults.check("metadata.name", name, check_name_subdomain(name))
    faults.at_least("spec.minReplicas", spec.minReplicas, 0)
    if not spec.minReplicas and not any(metric.type in ("External", "Object") for metric in spec.metrics):
        faults.forbidden(
            "spec.metrics", "must specify at least one Object or External metric to scale to zero replicas"
        )
    faults.at_least("spec.maxReplicas", spec.maxReplicas, 1)
    if spec.maxReplicas < spec.minReplicas:
        faults.invalid("spec.maxReplicas", spec.maxReplicas, "must be greater than or equal to `minReplicas`")
    for field in ("kind", "name"):
        if not getattr(spec.scaleTargetRef, field):
            faults.required(f"spec.scaleTargetRef.{field}")
    if len(spec.metrics) > _METRICS_MAX:
        faults.invalid("spec.metrics", len(spec.metrics), f"at most {_METRICS_MAX} are taken")
        return
    for number, metric in enumerate(spec.metrics):
        _validate_metric(metric, f"spec.metrics[{number}]", faults)
    for at, rules in (("scaleUp", spec.behavior.scaleUp), ("scaleDown", spec.behavior.scaleDown)):
        _validate_pace(rules, f"spec.behavior.{at}", faults)


def _validate_metric(metric: Any, at: str, faults: FieldErrors) -> None:
    faults.one_of(f"{at}.type", metric.type, tuple(_SOURCES))
    field = _SOURCES.get(metric.type)
    if field is None:
        return
    if not metric.HasField(field):
        faults.required(f"{at}.{field}", "must populate information for the given metric source")
        return
    source = getattr(metric, field)
    if metric.type in ("Resource", "ContainerResource") and not source.name:
        faults.required(f"{at}.{field}.name", "must specify a resource name")
    _validate_target(source.target, f"{at}.{field}.target", faults)


def _validate_target(target: Any, at: str, faults: FieldErrors) -> None:
    faults.one_of(f"{at}.type", target.type, tuple(_TARGETS))
    field = _TARGETS.get(target.type)
    if field is None:
        return
    if not target.HasField(field):
        faults.required(f"{at}.{field}", f"must be set for a target of type {target.type}")
        return
    if field == "averageUtilization":
        faults.at_least(f"{at}.{field}", target.averageUtilization, 1)
        return
    text = getattr(target, field).string
    try:
        positive = to_nano(text) > 0
    except QuantityError:
        positive = False
    if not positive:
        faults.invalid(f"{at}.{field}", text, "must be positive")


def _validate_pace(rules: HPAScalingRules, at: str, faults: FieldErrors) -> None:
    faults.between(f"{at}.stabilizationWindowSeconds", rules.stabilizationWindowSeconds, 0, _WINDOW_S_MAX)
    if rules.selectPolicy:
        faults.one_of(f"{at}.selectPolicy", rules.selectPolicy, ("Disabled", "Max", "Min"))
    if len(rules.policies) > _POLICIES_MAX:
        faults.invalid(f"{at}.policies", len(rules.policies), f"at most {_POLICIES_MAX} are taken")
        return
    for number, policy in enumerate(rules.policies):
        here = f"{at}.policies[{number}]"
        faults.one_of(f"{here}.type", policy.type, ("Percent", "Pods"))
        faults.at_least(f"{here}.value", policy.value, 1)
        faults.between(f"{here}.periodSeconds", policy.periodSeconds, 1, _PERIOD_S_MAX)
