"""Defaults and validation of APIServices. An APIService registers an API server that serves a group and version."""

from __future__ import annotations

from typing import Final

from controlplane.kube.field_errors import FieldErrors
from controlplane.kube.names import check_name_service, check_name_subdomain
from controlplane.pb.k8s.apiregistration_v1_pb2 import APIService, APIServiceSpec

__all__ = ["fill", "on_create", "validate", "validate_status"]

_GROUP_PRIORITY_MAX: Final = 20_000
_VERSION_PRIORITY_MAX: Final = 1_000


def fill(api: APIService) -> None:
    """Set the default port."""
    if api.spec.HasField("service") and not api.spec.service.HasField("port"):
        api.spec.service.port = 443


def on_create(api: APIService) -> None:
    """Set the first status. A group and version without a service is served by this API itself."""
    if not api.spec.HasField("service"):
        api.status.conditions.add(
            type="Available",
            status="True",
            lastTransitionTime=api.metadata.creationTimestamp,
            reason="Local",
            message="Local APIServices are always available",
        )


def validate(api: APIService, faults: FieldErrors) -> None:
    spec = api.spec
    name = f"{spec.version}.{spec.group}"
    for field in ("name", "generateName"):
        if (said := getattr(api.metadata, field)) and said != name:
            faults.invalid(f"metadata.{field}", said, f'must be `spec.version+"."+spec.group`: "{name}"')
    if spec.group:
        faults.check("spec.group", spec.group, check_name_subdomain(spec.group))
    elif spec.version != "v1":
        faults.required("spec.group", "only v1 may have an empty group")
    faults.check("spec.version", spec.version, check_name_service(spec.version))
    for field, high in (("groupPriorityMinimum", _GROUP_PRIORITY_MAX), ("versionPriority", _VERSION_PRIORITY_MAX)):
        if not 0 < getattr(spec, field) <= high:
            faults.invalid(f"spec.{field}", getattr(spec, field), f"must be positive and less than {high}")
    _service(spec, faults)


def _service(spec: APIServiceSpec, faults: FieldErrors) -> None:
    if not spec.HasField("service"):
        for field in ("caBundle", "insecureSkipTLSVerify"):
            if getattr(spec, field):
                faults.invalid(f"spec.{field}", "<value omitted>", f"local APIServices may not have {field}")
        return
    faults.present("spec.service.namespace", spec.service.namespace)
    faults.present("spec.service.name", spec.service.name)
    faults.between("spec.service.port", spec.service.port, 1, 65_535)
    if spec.insecureSkipTLSVerify and spec.caBundle:
        faults.invalid("spec.insecureSkipTLSVerify", "true", "may not be true if caBundle is present")


def validate_status(api: APIService, faults: FieldErrors) -> None:
    for index, condition in enumerate(api.status.conditions):
        faults.one_of(f"status.conditions[{index}].status", condition.status, ("True", "False", "Unknown"))
