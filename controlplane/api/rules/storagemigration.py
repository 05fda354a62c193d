"""Defaults and validation of StorageVersionMigrations, in addition to their schema. This module does no I/O and reads
no clock.
"""

from __future__ import annotations

from typing import Any

from controlplane.api.rules.conditions import validate_conditions
from controlplane.kube.conditions import true_conditions
from controlplane.kube.encoding.unstructured import fields_of
from controlplane.kube.field_errors import FieldErrors
from controlplane.kube.names import check_name_service, check_name_subdomain
from controlplane.pb.quarterdeck.v1.api_pb2 import Unstructured

__all__ = ["fill", "validate", "validate_progress"]


def fill(values: dict[str, Any]) -> None:
    """Set the default of the group: the core group."""
    spec = values.get("spec")
    resource = spec.get("resource") if isinstance(spec, dict) else None
    if isinstance(resource, dict) and resource.get("group") is None:
        resource["group"] = ""


def validate(migration: Unstructured, faults: FieldErrors) -> None:
    """Validate a migration that fits its schema, and its status."""
    values = fields_of(migration)
    target = (values.get("spec") or {}).get("resource") or {}
    if target.get("resource"):
        faults.check("spec.resource.resource", target["resource"], check_name_service(target["resource"]))
    else:
        faults.required("spec.resource.resource", "resource is required to be set")
    if target.get("group"):
        faults.check("spec.resource.group", target["group"], check_name_subdomain(target["group"]))
    validate_conditions(values, faults)
    version = _version(values)
    if version and not (version.isascii() and version.isdigit() and len(version) < 20 and version[0] != "0"):
        faults.invalid("status.resourceVersion", version, "resource version is not well formed")
    if {"Succeeded", "Failed"} <= set(true_conditions(values)):
        faults.forbidden("status.conditions", "Both success and failed conditions cannot be true at the same time")


def validate_progress(new: Unstructured, old: Unstructured | None, faults: FieldErrors) -> None:
    """Refuse a change of the resource version at which a migration started, or of its result."""
    if old is None:
        return
    now, before = fields_of(new), fields_of(old)
    if _version(before) and _version(now) != _version(before):
        faults.invalid("status.resourceVersion", _version(now), "field is immutable")
    for result in ("Succeeded", "Failed"):
        if result in true_conditions(before) and result not in true_conditions(now):
            faults.forbidden("status.conditions", f"{result} condition cannot be set to false once it is true")


def _version(values: dict[str, Any]) -> str:
    return str((values.get("status") or {}).get("resourceVersion") or "")
