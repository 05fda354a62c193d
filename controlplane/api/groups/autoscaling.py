"""Kinds of the group ``autoscaling``.

HorizontalPodAutoscalers are stored in version v2. Before Kubernetes 1.33, ``kubectl autoscale`` sends version v1.
"""

from __future__ import annotations

from functools import partial
from typing import Any, Final

from controlplane.api import autoscaling_v1
from controlplane.api.columns import AGE, Column, field
from controlplane.api.json_kinds import stored_as_json
from controlplane.api.kind import Kind
from controlplane.api.rules import autoscaling as rules
from controlplane.kube.encoding.messages import read_message
from controlplane.kube.encoding.originals import fits
from controlplane.kube.encoding.schema import published
from controlplane.kube.encoding.unstructured import fields_of
from controlplane.kube.encoding.values import at
from controlplane.kube.field_errors import FieldErrors
from controlplane.kube.kinds import names_of
from controlplane.pb.k8s.autoscaling_v1_pb2 import HorizontalPodAutoscaler as AutoscalerV1
from controlplane.pb.quarterdeck.v1.api_pb2 import Unstructured

__all__ = ["KINDS"]

#: The fields that can contain the target and the current value of a metric, with the unit that follows the number.
_MEASURES: Final = {"averageUtilization": "%", "averageValue": "", "value": ""}
_TARGETS_SHOWN: Final = 2


def _subject(source: dict[str, Any]) -> tuple[Any, ...]:
    """Return the names of what a metric measures. They are equal in the spec and in the status."""
    return source.get("name"), source.get("container"), at(source, "metric", "name")


def _targets(values: dict[str, Any]) -> str:
    """Return the current value and the target of each metric of an autoscaler, such as ``cpu: 20%/80%``."""
    now = at(values, "status", "currentMetrics") or []
    shown = []
    for number, metric in enumerate(at(values, "spec", "metrics") or ()):
        kind = str(metric.get("type", ""))
        field = kind[:1].lower() + kind[1:]
        source = metric.get(field) or {}
        # Version v1 does not keep the place of the CPU among the metrics, so the positions may differ.
        measured = (one.get(field) or {} for one in (*now[number : number + 1], *now))
        current = next((one.get("current") for one in measured if _subject(one) == _subject(source)), None) or {}
        target = source.get("target") or {}
        for measure, unit in _MEASURES.items():
            if measure in target:
                found = f"{current[measure]}{unit}" if measure in current else "<unknown>"
                name = f"{source['name']}: " if source.get("name") else ""
                average = " (avg)" if measure == "averageValue" and kind in ("External", "Object") else ""
                shown.append(f"{name}{found}/{target[measure]}{unit}{average}")
                break
    more = f" + {len(shown) - _TARGETS_SHOWN} more..." if len(shown) > _TARGETS_SHOWN else ""
    return ", ".join(shown[:_TARGETS_SHOWN]) + more if shown else "<none>"


def _targets_v1(obj: Unstructured) -> str:
    return _targets(fields_of(autoscaling_v1.to_v2(obj)))


def _reference(values: dict[str, Any]) -> str:
    return "/".join(str(at(values, "spec", "scaleTargetRef", name)) for name in ("kind", "name"))


#: They read plain values, because version v1 has no message.
_COLUMNS: Final = (
    Column("Reference", _reference, reads_message=False),
    Column("Targets", _targets, reads_message=False),
    Column("MinPods", lambda o: str((o.get("spec") or {}).get("minReplicas", "<unset>")), reads_message=False),
    field("MaxPods", "spec", "maxReplicas", absent=0),
    field("Replicas", "status", "currentReplicas", absent=0),
    AGE,
)

_V2: Final = stored_as_json(
    Kind(
        *names_of("autoscaling/v2", "HorizontalPodAutoscaler"),
        desired=("spec",),
        categories=("all",),
        # An absent list of policies gets the default, but an empty one is invalid.
        empty_lists=(("spec", "behavior", "scaleUp", "policies"), ("spec", "behavior", "scaleDown", "policies")),
        default=rules.default_pod_autoscaler,
        validate=rules.validate_pod_autoscaler,
        validate_status=rules.validate_pod_autoscaler_status,
        readers="view", writers="edit",
        columns=_COLUMNS,
    )
)  # fmt: skip


def _default_v1(obj: Unstructured) -> None:
    if not read_message(obj, AutoscalerV1)[1]:  # otherwise validation refuses the object
        stored = _V2.from_wire(autoscaling_v1.to_v2(obj))
        _V2.default(stored)
        if fits(stored):
            obj.CopyFrom(autoscaling_v1.from_v2(stored))


def _prepare_status_v1(new: Unstructured, old: Unstructured) -> None:
    autoscaling_v1.keep_spec(new, old)
    _default_v1(new)


def _validate_v1(obj: Unstructured, faults: FieldErrors) -> None:
    """Apply the rules of version v2. As in Kubernetes, errors name the fields of that version."""
    faults.causes += read_message(obj, AutoscalerV1)[1]
    if not faults.causes:
        stored = _V2.from_wire(autoscaling_v1.to_v2(obj))
        _V2.validate(stored, faults)
        _V2.validate_status(stored, faults)


KINDS: Final = (
    _V2,
    Kind(
        *names_of("autoscaling/v1", "HorizontalPodAutoscaler"),
        desired=("spec",),
        with_status=True, categories=("all",),
        default=_default_v1,
        carry_over=autoscaling_v1.keep_status,
        on_create=autoscaling_v1.drop_status,
        on_update=autoscaling_v1.count_spec_change,
        on_status=_prepare_status_v1,
        validate=_validate_v1,
        validate_status=_validate_v1,
        schema=partial(published, "autoscaling/v1", "HorizontalPodAutoscaler"),
        stored_version=_V2.api_version,
        to_stored=autoscaling_v1.to_v2,
        from_stored=autoscaling_v1.from_v2,
        columns=tuple(Column("Targets", _targets_v1) if one.name == "Targets" else one for one in _COLUMNS),
    ),
)  # fmt: skip
