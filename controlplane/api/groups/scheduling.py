"""The kind of the group ``scheduling.k8s.io``."""

from __future__ import annotations

from typing import Final

from controlplane.api.columns import AGE, field
from controlplane.api.kind import Kind
from controlplane.api.rules import scheduling as priority_rules
from controlplane.kube.kinds import names_of

__all__ = ["KINDS"]

KINDS: Final = (
    Kind(
        *names_of("scheduling.k8s.io/v1", "PriorityClass"),
        desired=("value",),
        default=priority_rules.default_priority_class,
        validate_create=priority_rules.validate_priority_class,
        validate_update=priority_rules.validate_priority_class_update,
        columns=(
            field("Value", "value", absent=0, type="integer"),
            field("Global-Default", "globalDefault", absent=False, type="boolean"),
            AGE,
            field("PreemptionPolicy", "preemptionPolicy"),
        ),
    ),
)  # fmt: skip
