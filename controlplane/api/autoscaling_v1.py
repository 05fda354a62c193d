"""Convert HorizontalPodAutoscalers between ``autoscaling/v1`` and ``autoscaling/v2``, in which they are stored. This
module does no I/O and reads no clock.

Version v1 has fields only for the CPU utilization. As in Kubernetes, annotations of the v1 object carry the other
fields as JSON, so that an update in v1 does not lose them.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Mapping
from functools import partial
from typing import Any, Final, NamedTuple

from controlplane.base.formats.json_limits import parse_json
from controlplane.kube.encoding.unstructured import fields_of, set_fields
from controlplane.kube.encoding.values import at
from controlplane.pb.quarterdeck.v1.api_pb2 import Unstructured

__all__ = [
    "SPEC_ANNOTATIONS",
    "STATUS_ANNOTATIONS",
    "count_spec_change",
    "drop_status",
    "from_v2",
    "keep_spec",
    "keep_status",
    "to_v2",
]

Values = dict[str, Any]

_METRICS: Final = "autoscaling.alpha.kubernetes.io/metrics"
_BEHAVIOR: Final = "autoscaling.alpha.kubernetes.io/behavior"
_CURRENT_METRICS: Final = "autoscaling.alpha.kubernetes.io/current-metrics"
_CONDITIONS: Final = "autoscaling.alpha.kubernetes.io/conditions"
#: The annotations that stand for fields of the spec, and those that stand for fields of the status.
SPEC_ANNOTATIONS: Final = (_METRICS, _BEHAVIOR)
STATUS_ANNOTATIONS: Final = (_CURRENT_METRICS, _CONDITIONS)
_TARGET_PERCENT: Final = "targetCPUUtilizationPercentage"
_CURRENT_PERCENT: Final = "currentCPUUtilizationPercentage"


class _Field(NamedTuple):
    """A field of a metric: its name in v1, its path in v2, and the value that v1 shows if it is absent in v2."""

    name: str
    path: str
    absent: str | None = None


_NAME, _CONTAINER = _Field("name", "name", ""), _Field("container", "container", "")
_OBJECT, _METRIC = _Field("target", "describedObject"), _Field("metricName", "metric.name", "")
_SELECTOR, _METRIC_SELECTOR = _Field("selector", "metric.selector"), _Field("metricSelector", "metric.selector")
_AVERAGE: Final = _Field("targetAverageValue", "target.averageValue")
_RESOURCE: Final = (_NAME, _Field("targetAverageUtilization", "target.averageUtilization"), _AVERAGE)
_CURRENT_AVERAGE: Final = _Field("currentAverageValue", "current.averageValue", "0")
_CURRENT_VALUE: Final = _Field("currentValue", "current.value", "0")
_CURRENT_RESOURCE: Final = (_NAME, _Field("currentAverageUtilization", "current.averageUtilization"), _CURRENT_AVERAGE)
#: The fields of each source of metrics, in the order in which Kubernetes writes them.
_IN_SPEC: Final = {
    "object": (
        _OBJECT, _METRIC, _Field("targetValue", "target.value", "0"), _SELECTOR,
        _Field("averageValue", "target.averageValue"),
    ),
    "pods": (_METRIC, _AVERAGE._replace(absent="0"), _SELECTOR),
    "resource": _RESOURCE,
    "containerResource": (*_RESOURCE, _CONTAINER),
    "external": (_METRIC, _METRIC_SELECTOR, _Field("targetValue", "target.value"), _AVERAGE),
}  # fmt: skip
_IN_STATUS: Final = {
    "object": (_OBJECT, _METRIC, _CURRENT_VALUE, _SELECTOR, _Field("averageValue", "current.averageValue")),
    "pods": (_METRIC, _CURRENT_AVERAGE, _SELECTOR),
    "resource": _CURRENT_RESOURCE,
    "containerResource": (*_CURRENT_RESOURCE, _CONTAINER),
    "external": (_METRIC, _METRIC_SELECTOR, _CURRENT_VALUE, _CURRENT_AVERAGE._replace(absent=None)),
}
#: The order in which Kubernetes writes the fields of references, selectors and conditions.
_ORDER: Final = (
    "kind", "name", "apiVersion", "matchLabels", "matchExpressions", "key", "operator", "values",
    "type", "status", "lastTransitionTime", "reason", "message", "observedGeneration",
)  # fmt: skip
_RULES: Final = ("stabilizationWindowSeconds", "selectPolicy", "policies", "tolerance")
#: The fields of each part of a behavior. The annotation has all of them, with a capital letter.
_BEHAVIOR_FIELDS: Final = {
    "behavior": ("scaleUp", "scaleDown"),
    "scaleUp": _RULES,
    "scaleDown": _RULES,
    "policies": ("type", "value", "periodSeconds"),
}


def from_v2(obj: Any) -> Unstructured:
    """Convert a stored object to ``autoscaling/v1``."""
    values = fields_of(obj)
    spec, status = values.get("spec") or {}, values.get("status") or {}
    metrics, current = spec.pop("metrics", None) or [], status.pop("currentMetrics", None) or []
    if targets := [percent for one in metrics if (percent := _cpu_percent(one, "target")) is not None]:
        spec[_TARGET_PERCENT] = targets[0]
    if measured := [percent for one in current if (percent := _cpu_percent(one, "current")) is not None]:
        status[_CURRENT_PERCENT] = measured[-1]
    carried = {
        _METRICS: [_metric_to_v1(_IN_SPEC, one) for one in metrics if _cpu_percent(one, "target") is None],
        _BEHAVIOR: _behavior_to_v1("behavior", spec.pop("behavior", None)),
        _CURRENT_METRICS: [_metric_to_v1(_IN_STATUS, one) for one in current],
        _CONDITIONS: [_in_order({"lastTransitionTime": None, **one}) for one in status.pop("conditions", None) or ()],
    }
    made = _converted(obj, "autoscaling/v1", spec, status)
    for name, value in carried.items():
        if value:
            made.metadata.annotations[name] = json.dumps(value, separators=(",", ":"), ensure_ascii=False)
    return made


def to_v2(obj: Unstructured) -> Unstructured:
    """Convert an object of ``autoscaling/v1`` to the stored version. Malformed annotations are ignored."""
    values = fields_of(obj)
    spec, status = values.get("spec") or {}, values.get("status") or {}
    spec["metrics"] = _carried(obj, _METRICS, _target_to_v2)
    if (percent := spec.pop(_TARGET_PERCENT, None)) is not None:
        spec["metrics"].append(_cpu_metric("target", type="Utilization", averageUtilization=percent))
    if isinstance(behavior := _behavior_to_v2("behavior", _annotation(obj, _BEHAVIOR)), dict) and behavior:
        spec["behavior"] = behavior
    if (percent := status.pop(_CURRENT_PERCENT, None)) is not None:
        status["currentMetrics"] = [_cpu_metric("current", averageUtilization=percent)]
    if current := _carried(obj, _CURRENT_METRICS, partial(_metric_to_v2, _IN_STATUS)):
        status["currentMetrics"] = current
    if conditions := _carried(obj, _CONDITIONS, _without_nulls):
        status["conditions"] = conditions
    return _converted(obj, "autoscaling/v2", spec, status)


def drop_status(obj: Unstructured) -> None:
    """Remove the status from a new object of version v1, also from its annotations."""
    obj.ClearField("status")
    _copy_annotations(STATUS_ANNOTATIONS, obj, Unstructured())


def keep_status(new: Unstructured, old: Unstructured) -> None:
    """Undo the changes of the status that an update in version v1 makes through annotations."""
    _copy_annotations(STATUS_ANNOTATIONS, new, old)


def keep_spec(new: Unstructured, old: Unstructured) -> None:
    """Undo the changes of the spec that a write of the status in version v1 makes through annotations."""
    _copy_annotations(SPEC_ANNOTATIONS, new, old)


def count_spec_change(new: Unstructured, old: Unstructured) -> None:
    """Begin a new generation if an update in version v1 changes the spec through annotations."""
    if any(new.metadata.annotations.get(name) != old.metadata.annotations.get(name) for name in SPEC_ANNOTATIONS):
        new.metadata.generation = old.metadata.generation + 1


def _copy_annotations(names: tuple[str, ...], to: Unstructured, source: Unstructured) -> None:
    for name in names:
        if name in source.metadata.annotations:
            to.metadata.annotations[name] = source.metadata.annotations[name]
        else:
            to.metadata.annotations.pop(name, None)


def _converted(obj: Unstructured, api_version: str, spec: Values, status: Values) -> Unstructured:
    made = Unstructured(api_version=api_version, kind="HorizontalPodAutoscaler", metadata=obj.metadata)
    for name in (*SPEC_ANNOTATIONS, *STATUS_ANNOTATIONS):
        made.metadata.annotations.pop(name, None)
    set_fields(made, {"spec": spec, "status": status} if status or obj.HasField("status") else {"spec": spec})
    return made


def _annotation(obj: Unstructured, name: str) -> Any:
    try:
        return parse_json(obj.metadata.annotations.get(name, "null"))
    except ValueError:
        return None


def _carried(obj: Unstructured, name: str, convert: Callable[[Values], Values]) -> list[Values]:
    """Convert the items of the list in an annotation."""
    items = _annotation(obj, name)
    is_list = isinstance(items, list) and all(isinstance(item, dict) for item in items)
    return [convert(item) for item in items] if is_list else []


def _cpu_metric(part: str, **measure: Any) -> Values:
    return {"type": "Resource", "resource": {"name": "cpu", part: measure}}


def _cpu_percent(metric: Values, part: str) -> Any:
    """The utilization in the ``target`` or ``current`` part of a metric, or None if it is not a metric of the CPU."""
    is_cpu = metric.get("type") == "Resource" and at(metric, "resource", "name") == "cpu"
    return at(metric, "resource", part, "averageUtilization") if is_cpu else None


def _metric_to_v1(sources: Mapping[str, tuple[_Field, ...]], metric: Values) -> Values:
    made: Values = {"type": metric.get("type", "")}
    for source, fields in sources.items():
        if metric.get(source) is not None:
            found = ((field, at(metric[source], *field.path.split("."))) for field in fields)
            shown = {field.name: field.absent if value is None else _in_order(value) for field, value in found}
            made[source] = _without_nulls(shown)
    return made


def _metric_to_v2(sources: Mapping[str, tuple[_Field, ...]], metric: Values) -> Values:
    made: Values = {"type": metric.get("type") or ""}
    for source, fields in sources.items():
        if metric.get(source) is None:
            continue
        made[source] = {}
        for field in fields:
            if (value := at(metric[source], field.name)) is not None:
                outer, _, name = field.path.rpartition(".")
                (made[source].setdefault(outer, {}) if outer else made[source])[name] = value
    return made


def _target_to_v2(metric: Values) -> Values:
    """Convert a metric of the spec. In v1, the type of its target follows from the fields that are set."""
    made = _metric_to_v2(_IN_SPEC, metric)
    for source in _IN_SPEC.keys() & made.keys():
        target = made[source].setdefault("target", {})
        if "averageValue" in target and target.get("value") == "0":
            del target["value"]  # v1 cannot leave it out
        is_total = "value" in target and (source == "external" or "averageValue" not in target)
        target["type"] = "Utilization" if "averageUtilization" in target else "Value" if is_total else "AverageValue"
    return made


def _behavior_to_v1(part: str, value: Any) -> Any:
    if part not in _BEHAVIOR_FIELDS or value is None:
        return value
    if isinstance(value, list):
        return [_behavior_to_v1(part, item) for item in value]
    return {name[0].upper() + name[1:]: _behavior_to_v1(name, value.get(name)) for name in _BEHAVIOR_FIELDS[part]}


def _behavior_to_v2(part: str, value: Any) -> Any:
    """Convert a part of a behavior. Kubernetes reads the names of its fields in any case."""
    if part == "policies" and isinstance(value, list):
        return [_behavior_to_v2(part, item) if isinstance(item, dict) else item for item in value]
    if part not in _BEHAVIOR_FIELDS or not isinstance(value, dict):
        return value
    lower = {name.lower(): inner for name, inner in value.items()}
    return _without_nulls({name: _behavior_to_v2(name, lower.get(name.lower())) for name in _BEHAVIOR_FIELDS[part]})


def _without_nulls(values: Values) -> Values:
    return {name: value for name, value in values.items() if value is not None}


def _in_order(value: Any) -> Any:
    if isinstance(value, list):
        return [_in_order(item) for item in value]
    if not isinstance(value, dict):
        return value
    return {name: value[name] if name == "matchLabels" else _in_order(value[name]) for name in _ORDER if name in value}
