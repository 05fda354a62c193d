"""The kind of the group ``storagemigration.k8s.io``."""

from __future__ import annotations

from typing import Final

from controlplane.api.columns import Column
from controlplane.api.kind import Kind
from controlplane.api.rules import storagemigration as rules
from controlplane.kube.kinds import names_of
from controlplane.kube.validation import immutable_fields
from controlplane.pb.k8s.storagemigration_v1_pb2 import StorageVersionMigration

__all__ = ["KINDS"]


def _resource(obj: StorageVersionMigration) -> str:
    return ".".join(filter(None, (obj.spec.resource.resource, obj.spec.resource.group)))


def _state(obj: StorageVersionMigration) -> str:
    reached = {one.type for one in obj.status.conditions if one.status == "True"}
    return next((state for state in ("Succeeded", "Failed", "Running") if state in reached), "Unknown")


KINDS: Final = (
    Kind(
        *names_of("storagemigration.k8s.io/v1", "StorageVersionMigration"),
        validate=rules.validate,
        validate_update=immutable_fields("spec"),
        validate_status=rules.validate_status,
        validate_status_update=rules.validate_status_update,
        versioned_updates=True,
        status_metadata=(),
        columns=(Column("Resource", _resource), Column("Status", _state)),
    ),
)  # fmt: skip
