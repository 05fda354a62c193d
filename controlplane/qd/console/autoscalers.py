"""The rows of HorizontalPodAutoscalers: their metrics, their limits, and why they do not follow the load."""

from __future__ import annotations

from typing import Any, Final

from controlplane.kube.quantity import QuantityError, to_milli
from controlplane.pb.k8s.autoscaling_v2_pb2 import HorizontalPodAutoscaler, MetricSpec, MetricStatus
from controlplane.qd.console.rows import BAD, GOOD, IDLE, MESSAGE_CHARS_MAX, UNSURE, Row

__all__ = ["autoscaler_row"]

_TYPES: Final = ("Resource", "ContainerResource", "Pods", "Object", "External")
_METRICS_MAX: Final = 10
#: A new autoscaler may wait this long for its first measurements.
_PATIENCE_MS: Final = 60_000
#: The reasons of the condition ScalingLimited. An idle application is normally at its minimum.
_LIMITS: Final = {
    "TooManyReplicas": (UNSURE, "at its maximum", "the load needs more pods than maxReplicas allows"),
    "TooFewReplicas": (GOOD, "at its minimum", ""),
    "ScaleUpLimit": (UNSURE, "scaling up", "its scaling policy limits the rate"),
    "ScaleDownLimit": (GOOD, "scaling down", "its scaling policy limits the rate"),
}
#: The reasons of the condition AbleToScale while a stabilization window delays a change.
_WAITS: Final = {"ScaleDownStabilized": "waiting to scale down", "ScaleUpStabilized": "waiting to scale up"}


def autoscaler_row(autoscaler: HorizontalPodAutoscaler, now_ms: int) -> Row:
    """The row of an autoscaler. The ``current`` value of a metric is None if it is unknown."""
    spec, status = autoscaler.spec, autoscaler.status
    state, says, reason = _judge(autoscaler, now_ms)
    is_measuring = state not in (BAD, IDLE)  # otherwise the status may contain old values
    measured = {_identity(one): _source(one) for one in status.currentMetrics if is_measuring and _source(one)}
    metrics = [_metric(one, measured.get(_identity(one))) for one in spec.metrics if _source(one)]
    if state == GOOD and (unknown := [one["name"] for one in metrics if one["current"] is None]):
        state, says, reason = UNSURE, "a metric is missing", f"it does not scale down without {unknown[0]}"
    return {
        "kind": "HorizontalPodAutoscaler",
        "name": f"{autoscaler.metadata.namespace}/{autoscaler.metadata.name}",
        "target": f"{spec.scaleTargetRef.kind} {spec.scaleTargetRef.name}",
        "current": status.currentReplicas,
        "desired": status.desiredReplicas,
        "min": _least(autoscaler),
        "max": spec.maxReplicas,
        "metrics": metrics[:_METRICS_MAX],
        "more_metrics": len(metrics[_METRICS_MAX:]),
        "state": state,
        "status": says,
        "reason": reason[:MESSAGE_CHARS_MAX],
        "is_problem": state == BAD or says == _LIMITS["TooManyReplicas"][1],
    }


def _least(autoscaler: HorizontalPodAutoscaler) -> int:
    return autoscaler.spec.minReplicas if autoscaler.spec.HasField("minReplicas") else 1


def _judge(autoscaler: HorizontalPodAutoscaler, now_ms: int) -> tuple[str, str, str]:
    """Return the state, the status in a few words, and its reason."""
    status = autoscaler.status
    conditions = {one.type: one for one in status.conditions}
    able, active, limit = (conditions.get(name) for name in ("AbleToScale", "ScalingActive", "ScalingLimited"))
    if able is None and active is None:
        return UNSURE, "not measured yet", ""
    for one in (able, active):
        if one is not None and one.status == "False":
            if one.reason == "ScalingDisabled":
                return IDLE, "off", "its workload is scaled to 0"
            is_new = autoscaler.metadata.creationTimestamp.seconds * 1000 > now_ms - _PATIENCE_MS
            if is_new and one.reason.endswith("Metric"):
                return UNSURE, "not measured yet", one.message
            return BAD, "cannot scale", ": ".join(filter(None, (one.reason, one.message)))
    if limit is not None and limit.status == "True":
        return _LIMITS.get(limit.reason, (UNSURE, "limited", limit.message))
    if status.desiredReplicas != status.currentReplicas:
        return GOOD, f"scaling {'up' if status.desiredReplicas > status.currentReplicas else 'down'}", ""
    if able is not None and able.reason == "ScaleDownStabilized" and status.currentReplicas <= _least(autoscaler):
        return _LIMITS["TooFewReplicas"]
    if able is not None and able.reason in _WAITS:
        return GOOD, _WAITS[able.reason], "its stabilization window has not passed"
    return GOOD, "steady", ""


def _source(metric: MetricSpec | MetricStatus) -> Any:
    """The field that the metric's type names. None for the empty status of a metric that could not be read."""
    return getattr(metric, metric.type[0].lower() + metric.type[1:]) if metric.type in _TYPES else None


def _name(metric: MetricSpec | MetricStatus) -> str:
    source = _source(metric)
    if metric.type == "Resource":
        return str(source.name)
    if metric.type == "ContainerResource":
        return f"{source.name} of {source.container}"
    if metric.type == "Object":
        return f"{source.metric.name} of {source.describedObject.kind} {source.describedObject.name}"
    return str(source.metric.name)


def _identity(metric: MetricSpec | MetricStatus) -> tuple[str, str, bytes]:
    """Identify a metric in the spec and in the status. Their positions may differ after the spec was edited."""
    source = _source(metric)
    has_selector = hasattr(source, "metric")
    selector = source.metric.selector.SerializeToString(deterministic=True) if has_selector else b""
    return metric.type, _name(metric), selector


def _metric(metric: MetricSpec, measured: Any) -> dict[str, str | None]:
    target = _source(metric).target
    field = next((name for name in ("averageUtilization", "averageValue") if target.HasField(name)), "value")
    is_known = measured is not None and measured.current.HasField(field)
    is_memory = metric.type in ("Resource", "ContainerResource") and _source(metric).name == "memory"

    def text(values: Any) -> str:
        if field == "averageUtilization":
            return f"{values.averageUtilization} %"
        return _amount(getattr(values, field).string, is_memory=is_memory)

    return {
        "name": _name(metric) + (" per pod" if field == "averageValue" else ""),
        "current": text(measured.current) if is_known else None,
        "target": text(target),
    }


def _amount(quantity: str, *, is_memory: bool) -> str:
    """Write a quantity so that two can be compared: ``12500m`` becomes 12.5, and memory is in MiB."""
    try:
        value = to_milli(quantity) / 1000
    except QuantityError:
        return quantity
    if is_memory:
        return f"{value / 2**20:,.0f} MiB"
    return f"{value:,.0f}" if abs(value) >= 100 else f"{value:.3g}"
