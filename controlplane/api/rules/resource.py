"""Defaults and validation of DeviceTaintRules, in addition to their schema. This module does no I/O and reads no
clock.
"""

from __future__ import annotations

from typing import Any, Final

from controlplane.api.rules.conditions import validate_conditions
from controlplane.kube.conditions import conditions_of
from controlplane.kube.encoding.jsonpb import time_text
from controlplane.kube.encoding.unstructured import fields_of, set_fields
from controlplane.kube.encoding.values import at, fill_in, items_at
from controlplane.kube.field_errors import FieldErrors
from controlplane.kube.names import check_label_key, check_label_value, check_name_label, check_name_subdomain
from controlplane.pb.quarterdeck.v1.api_pb2 import Unstructured

__all__ = ["fill_resource_claim", "fill_resource_claim_template", "new_rule", "set_time_added", "validate"]


_DRIVER_MAX: Final = 63
_POOL_MAX: Final = 253
_CONDITIONS_MAX: Final = 8


def _taint(values: dict[str, Any]) -> dict[str, Any]:
    spec = values.get("spec")
    taint = spec.get("taint") if isinstance(spec, dict) else None
    return taint if isinstance(taint, dict) else {}


def new_rule(rule: Unstructured) -> None:
    """Set the default of ``timeAdded``: the time of the rule's creation."""
    set_time_added(rule, Unstructured(), rule.metadata.creationTimestamp.seconds)


def set_time_added(new: Unstructured, old: Unstructured, now_s: int) -> None:
    """Set ``timeAdded`` unless the client chose a time. Tolerations count from it, so a new effect gets a new time."""
    values = fields_of(new)
    taint, before = _taint(values), _taint(fields_of(old))
    if taint and taint.get("timeAdded") in (None, before.get("timeAdded")):
        kept = before.get("timeAdded") if taint.get("effect") == before.get("effect") else None
        taint["timeAdded"] = kept or time_text(now_s)
        set_fields(new, values)


def validate(rule: Unstructured, faults: FieldErrors) -> None:
    """Validate a rule that fits its schema, and its status."""
    values = fields_of(rule)
    taint, selector = _taint(values), values["spec"].get("deviceSelector") or {}
    faults.check("spec.taint.key", taint["key"], check_label_key(taint["key"]))
    faults.check("spec.taint.value", taint.get("value"), check_label_value(taint.get("value") or ""))
    faults.one_of("spec.taint.effect", taint["effect"], ("NoExecute", "NoSchedule", "None"))
    for name, check in (("driver", _check_driver), ("pool", _check_pool), ("device", check_name_label)):
        if selector.get(name) is not None:
            faults.check(f"spec.deviceSelector.{name}", selector[name], check(selector[name]))
    validate_conditions(values, faults)
    if len(conditions_of(values)) > _CONDITIONS_MAX:
        faults.forbidden("status.conditions", f"must have at most {_CONDITIONS_MAX} items")


def _check_driver(name: str) -> str | None:
    if len(name) > _DRIVER_MAX:
        return f"must be no more than {_DRIVER_MAX} characters"
    return check_name_subdomain(name.lower())


def _check_pool(name: str) -> str | None:
    if len(name) > _POOL_MAX:
        return f"must be no more than {_POOL_MAX} characters"
    return next(filter(None, map(check_name_subdomain, name.split("/"))), None)


def fill_resource_claim(values: dict[str, Any]) -> None:
    for request in items_at(values, "spec", "devices", "requests"):
        for one in (at(request, "exactly"), *items_at(request, "firstAvailable")):
            fill_in(one, {"allocationMode": "ExactCount"})
            for toleration in items_at(one, "tolerations"):
                fill_in(toleration, {"operator": "Equal"})
            if at(one, "allocationMode") == "ExactCount":
                fill_in(one, {"count": 1})


def fill_resource_claim_template(values: dict[str, Any]) -> None:
    if isinstance(template := values.get("spec"), dict):
        fill_resource_claim(template)
