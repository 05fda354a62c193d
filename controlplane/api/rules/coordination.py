"""Rules for Leases."""

from __future__ import annotations

from typing import Final

from controlplane.kube.field_errors import FieldErrors
from controlplane.pb.k8s.coordination_v1_pb2 import Lease

__all__ = ["drop_disabled_fields", "validate"]

#: The fields of coordinated leader election, whose feature gate is off.
_DISABLED: Final = ("strategy", "preferredHolder")


def drop_disabled_fields(new: Lease, old: Lease | None = None) -> None:
    """Drop the fields of coordinated leader election, unless the stored Lease has them."""
    for name in _DISABLED:
        if new.spec.HasField(name) and (old is None or not old.spec.HasField(name)):
            new.spec.ClearField(name)


def validate(lease: Lease, faults: FieldErrors) -> None:
    spec = lease.spec
    if spec.HasField("leaseDurationSeconds") and spec.leaseDurationSeconds <= 0:
        faults.invalid("spec.leaseDurationSeconds", spec.leaseDurationSeconds, "must be greater than 0")
    faults.at_least("spec.leaseTransitions", spec.leaseTransitions, 0)
