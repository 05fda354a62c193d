"""Defaults and validation of APIServices, in addition to their schema. This module does no I/O and reads no clock.

An APIService registers an API server that serves a group and version. The messages are those of Kubernetes.
"""

from __future__ import annotations

from typing import Any, Final

from controlplane.kube.encoding.jsonpb import time_text
from controlplane.kube.encoding.unstructured import fields_of, set_fields
from controlplane.kube.encoding.values import at, fill_in
from controlplane.kube.field_errors import FieldErrors
from controlplane.kube.names import check_name_service, check_name_subdomain
from controlplane.pb.quarterdeck.v1.api_pb2 import Unstructured

__all__ = ["fill_api_service", "new_api_service", "validate"]


_GROUP_PRIORITY_MAX: Final = 20_000
_VERSION_PRIORITY_MAX: Final = 1_000


def new_api_service(obj: Unstructured) -> None:
    """Set the first status. A group and version without a service is served by this API itself."""
    values = fields_of(obj)
    spec = values.get("spec")
    if isinstance(spec, dict) and spec.get("service") is None:
        local = {
            "type": "Available",
            "status": "True",
            "lastTransitionTime": time_text(obj.metadata.creationTimestamp.seconds),
            "reason": "Local",
            "message": "Local APIServices are always available",
        }
        set_fields(obj, {**values, "status": {"conditions": [local]}})


def validate(obj: Unstructured, faults: FieldErrors) -> None:
    """Validate an APIService that has no errors so far. Its fields then have the types that the schema requires."""
    spec: dict[str, Any] = fields_of(obj).get("spec") or {}
    group, version = spec.get("group", ""), spec.get("version", "")
    name = f"{version}.{group}"
    if obj.metadata.name != name:
        faults.invalid("metadata.name", obj.metadata.name, f'must be `spec.version+"."+spec.group`: "{name}"')
    if group:
        faults.check("spec.group", group, check_name_subdomain(group))
    elif version != "v1":
        faults.required("spec.group", "only v1 may have an empty group and it better be legacy kube")
    faults.check("spec.version", version, check_name_service(version))
    for field, high in (("groupPriorityMinimum", _GROUP_PRIORITY_MAX), ("versionPriority", _VERSION_PRIORITY_MAX)):
        if not 0 < spec.get(field, 0) <= high:
            faults.invalid(f"spec.{field}", spec.get(field, 0), f"must be positive and less than {high}")
    _service(spec, faults)


def _service(spec: dict[str, Any], faults: FieldErrors) -> None:
    is_insecure, service = spec.get("insecureSkipTLSVerify", False), spec.get("service")
    if service is None:
        for field in ("caBundle", "insecureSkipTLSVerify"):
            if spec.get(field):
                faults.forbidden(f"spec.{field}", f"local APIServices may not have {field}")
        return
    for field in ("namespace", "name"):
        if not service.get(field):
            faults.required(f"spec.service.{field}")
    if not 1 <= service["port"] <= 65_535:
        why = "port is not valid: must be between 1 and 65535, inclusive"
        faults.invalid("spec.service.port", service["port"], why)
    if is_insecure and spec.get("caBundle"):
        faults.invalid("spec.insecureSkipTLSVerify", is_insecure, "may not be true if caBundle is present")


def fill_api_service(values: dict[str, Any]) -> None:
    fill_in(at(values, "spec", "service"), {"port": 443})
