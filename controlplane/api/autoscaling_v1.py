"""HorizontalPodAutoscalers in version ``autoscaling/v1``, which ``kubectl autoscale`` uses before 1.33. This module
does no I/O and reads no clock.

They are stored as ``autoscaling/v2``. Version v1 has a field only for the target CPU utilization. An annotation of the
v1 object carries the other fields, so that an update in v1 does not lose them.
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from typing import Any, Final

from controlplane.kube.encoding.unstructured import fields_of, set_fields
from controlplane.pb.quarterdeck.v1.api_pb2 import Unstructured

__all__ = ["from_v2", "to_v2"]

_REST: Final = "autoscaling.quarterdeck.dev/v2"
_PERCENT: Final = "targetCPUUtilizationPercentage"
_CURRENT: Final = "currentCPUUtilizationPercentage"


def from_v2(obj: Unstructured) -> Unstructured:
    """Convert a stored object to ``autoscaling/v1``."""
    values = fields_of(obj)
    spec, status = dict(values.get("spec") or {}), dict(values.get("status") or {})
    metrics = spec.pop("metrics", None) or []
    cpu = next((one for one in metrics if _percent(one) is not None), None)
    rest = {"metrics": [one for one in metrics if one is not cpu], "behavior": spec.pop("behavior", None)}
    if cpu is not None:
        spec[_PERCENT] = _percent(cpu)
    current = [one for one in status.pop("currentMetrics", None) or () if _is_cpu(one)]
    if current and "averageUtilization" in current[0]["resource"].get("current", {}):
        status[_CURRENT] = current[0]["resource"]["current"]["averageUtilization"]
    status.pop("conditions", None)
    made = _with(obj, "autoscaling/v1", spec, status if "status" in values else None)
    if any(rest.values()):
        made.metadata.annotations[_REST] = json.dumps({k: v for k, v in rest.items() if v}, sort_keys=True)
    return made


def to_v2(obj: Unstructured) -> Unstructured:
    """Convert an object of ``autoscaling/v1`` to the stored version."""
    values = fields_of(obj)
    spec, status = dict(values.get("spec") or {}), dict(values.get("status") or {})
    percent, current = spec.pop(_PERCENT, None), status.pop(_CURRENT, None)
    rest = _rest_of(obj)
    metrics = [] if percent is None else [_cpu("target", percent, type="Utilization")]
    spec |= rest
    spec["metrics"] = [*metrics, *rest.get("metrics", ())]
    if current is not None:
        status["currentMetrics"] = [_cpu("current", current)]
    made = _with(obj, "autoscaling/v2", spec, status if "status" in values else None)
    made.metadata.annotations.pop(_REST, None)
    return made


def _rest_of(obj: Unstructured) -> dict[str, Any]:
    """The fields of v2 that v1 lacks, from the annotation. Empty if a client wrote something unreadable there."""
    try:
        said = json.loads(obj.metadata.annotations.get(_REST, "{}"))
    except ValueError:
        return {}
    shapes = {"metrics": list, "behavior": dict}
    if not isinstance(said, dict):
        return {}
    return {name: said[name] for name, shape in shapes.items() if isinstance(said.get(name), shape)}


def _cpu(field: str, percent: int, **more: str) -> dict[str, Any]:
    return {"type": "Resource", "resource": {"name": "cpu", field: {**more, "averageUtilization": percent}}}


def _is_cpu(metric: Any) -> bool:
    return isinstance(metric, Mapping) and (metric.get("resource") or {}).get("name") == "cpu"


def _percent(metric: Any) -> Any:
    return metric["resource"].get("target", {}).get("averageUtilization") if _is_cpu(metric) else None


def _with(obj: Unstructured, api_version: str, spec: Any, status: Any) -> Unstructured:
    made = Unstructured(api_version=api_version, kind=obj.kind)
    made.metadata.CopyFrom(obj.metadata)
    set_fields(made, {"spec": spec} if status is None else {"spec": spec, "status": status})
    return made
