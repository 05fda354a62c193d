"""Defaults and validation of Leases."""

from __future__ import annotations

from controlplane.kube.field_errors import FieldErrors
from controlplane.pb.k8s.coordination_v1_pb2 import Lease

__all__ = ["default", "validate"]


def default(lease: Lease) -> None:
    """Drop the fields of coordinated leader election, whose feature gate is off."""
    lease.spec.ClearField("strategy")
    lease.spec.ClearField("preferredHolder")


def validate(lease: Lease, faults: FieldErrors) -> None:
    spec = lease.spec
    if spec.HasField("leaseDurationSeconds") and spec.leaseDurationSeconds <= 0:
        faults.invalid("spec.leaseDurationSeconds", spec.leaseDurationSeconds, "must be greater than 0")
    faults.at_least("spec.leaseTransitions", spec.leaseTransitions, 0)
