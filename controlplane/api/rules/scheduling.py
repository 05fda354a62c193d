"""Defaults and validation of PriorityClasses. This module does no I/O and reads no clock."""

from __future__ import annotations

from typing import Final

from controlplane.kube.field_errors import FieldErrors
from controlplane.pb.k8s.scheduling_v1_pb2 import PriorityClass

__all__ = ["SYSTEM", "default_priority_class", "validate_priority_class", "validate_priority_class_update"]

#: Classes that exist without an object.
SYSTEM: Final = {"system-cluster-critical": 2_000_000_000, "system-node-critical": 2_000_001_000}
_VALUE_MAX: Final = 1_000_000_000


def default_priority_class(priority: PriorityClass) -> None:
    if not priority.HasField("preemptionPolicy"):
        priority.preemptionPolicy = "PreemptLowerPriority"


def validate_priority_class(priority: PriorityClass, faults: FieldErrors) -> None:
    """Validate a PriorityClass. Values above the limit are reserved for the system's classes."""
    name = priority.metadata.name
    if name.startswith("system-"):
        if SYSTEM.get(name) != priority.value or priority.globalDefault:
            why = "priority class names with 'system-' prefix are reserved for system use only"
            faults.forbidden("metadata.name", why)
    elif priority.value > _VALUE_MAX:
        faults.forbidden("value", f"maximum allowed value of a user defined priority is {_VALUE_MAX}")
    faults.required_one_of("preemptionPolicy", priority.preemptionPolicy, ("Never", "PreemptLowerPriority"))


def validate_priority_class_update(new: PriorityClass, old: PriorityClass, faults: FieldErrors) -> None:
    """Value and preemption policy are immutable, because pods have copied them."""
    if new.value != old.value:
        faults.forbidden("value", "may not be changed in an update.")
    if new.preemptionPolicy != old.preemptionPolicy:
        faults.invalid("preemptionPolicy", new.preemptionPolicy, "field is immutable")
