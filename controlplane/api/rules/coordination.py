"""Rules for Leases."""

from __future__ import annotations

from typing import Final

from controlplane.kube.encoding.unstructured import fields_of, set_fields
from controlplane.kube.encoding.values import at
from controlplane.kube.field_errors import FieldErrors
from controlplane.pb.k8s.coordination_v1_pb2 import Lease
from controlplane.pb.quarterdeck.v1.api_pb2 import Unstructured

__all__ = ["drop_disabled_fields", "validate"]

#: The fields of coordinated leader election, whose feature gate is off.
_DISABLED: Final = ("strategy", "preferredHolder")


def drop_disabled_fields(new: Unstructured, old: Unstructured | None = None) -> None:
    """Drop the fields of coordinated leader election, unless the stored Lease has them.

    This rule searches the JSON text first, so that it costs a renewal next to nothing.
    """
    for name in _DISABLED:
        if name.encode() in new.fields.text and (old is None or at(fields_of(old), "spec", name) is None):
            values = fields_of(new)
            if at(values, "spec", name) is not None:
                del values["spec"][name]
                set_fields(new, values)


def validate(lease: Lease, faults: FieldErrors) -> None:
    spec = lease.spec
    if spec.HasField("leaseDurationSeconds") and spec.leaseDurationSeconds <= 0:
        faults.invalid("spec.leaseDurationSeconds", spec.leaseDurationSeconds, "must be greater than 0")
    faults.at_least("spec.leaseTransitions", spec.leaseTransitions, 0)
