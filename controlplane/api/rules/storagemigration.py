"""Validation of StorageVersionMigrations."""

from __future__ import annotations

import re
from typing import Final

from controlplane.kube.field_errors import FieldErrors
from controlplane.kube.names import check_name_service, check_name_subdomain
from controlplane.kube.validation import immutable, validate_conditions
from controlplane.pb.k8s.storagemigration_v1_pb2 import StorageVersionMigration

__all__ = ["validate", "validate_status", "validate_status_update"]

_RESULTS: Final = frozenset({"Succeeded", "Failed"})
_REVISION: Final = re.compile(r"[1-9][0-9]{0,18}")


def validate(migration: StorageVersionMigration, faults: FieldErrors) -> None:
    target = migration.spec.resource
    faults.required_name("spec.resource.resource", target.resource, check_name_service)
    if target.group:
        faults.check("spec.resource.group", target.group, check_name_subdomain(target.group))


def validate_status(migration: StorageVersionMigration, faults: FieldErrors) -> None:
    status = migration.status
    validate_conditions(status.conditions, "status.conditions", faults)
    if status.resourceVersion and not _REVISION.fullmatch(status.resourceVersion):
        faults.invalid("status.resourceVersion", status.resourceVersion, "resource version is not well formed")
    if _results(migration) == _RESULTS:
        faults.forbidden("status.conditions", "Both success and failed conditions cannot be true at the same time")


def validate_status_update(new: StorageVersionMigration, old: StorageVersionMigration, faults: FieldErrors) -> None:
    """Refuse a change of the resource version at which a migration started, or of its result."""
    if old.status.resourceVersion:
        immutable("status.resourceVersion", new.status.resourceVersion, old.status.resourceVersion, faults)
    for result in sorted(_results(old) - _results(new)):
        faults.forbidden("status.conditions", f"{result} condition cannot be set to false once it is true")


def _results(migration: StorageVersionMigration) -> set[str]:
    return {one.type for one in migration.status.conditions if one.status == "True"} & _RESULTS
