"""The kind of the group ``storagemigration.k8s.io``."""

from __future__ import annotations

from typing import Final

from controlplane.api.columns import Values, text
from controlplane.api.kind import Kind
from controlplane.api.rules import storagemigration as rules
from controlplane.kube.conditions import true_conditions
from controlplane.kube.encoding.values import at
from controlplane.kube.kinds import names_of
from controlplane.pb.k8s.storagemigration_v1_pb2 import StorageVersionMigration

__all__ = ["KINDS"]


def _resource(values: Values) -> str:
    return ".".join(filter(None, (at(values, "spec", "resource", name) for name in ("resource", "group"))))


def _state(values: Values) -> str:
    reached = true_conditions(values)
    return next((state for state in ("Succeeded", "Failed", "Running") if state in reached), "Unknown")


KINDS: Final = (
    Kind(
        *names_of("storagemigration.k8s.io/v1", "StorageVersionMigration"),
        model=StorageVersionMigration,
        validate=rules.validate,
        validate_update=rules.validate_update,
        validate_status=rules.validate_status,
        validate_status_update=rules.validate_status_update,
        with_status=True, versioned_updates=True,
        status_metadata=(),
        columns=(text("Resource", _resource), text("Status", _state)),
    ),
)  # fmt: skip
