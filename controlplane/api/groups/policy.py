"""The kind of the group ``policy``."""

from __future__ import annotations

from typing import Final

from controlplane.api.columns import AGE, Column, field
from controlplane.api.kind import Kind
from controlplane.api.rules import policy as rules
from controlplane.kube.encoding.jsonpb import to_json
from controlplane.kube.kinds import names_of
from controlplane.kube.names import check_path_segment

__all__ = ["KINDS"]


KINDS: Final = (
    Kind(
        *names_of("policy/v1", "PodDisruptionBudget"),
        desired=("spec",),
        versioned_updates=True,
        check_name=check_path_segment, any_finalizers=True,
        validate=rules.validate_disruption_budget,
        validate_status=rules.validate_disruption_budget_status,
        readers="view", writers="edit",
        columns=(
            Column("Min Available", lambda o: str(to_json(o.spec).get("minAvailable", "N/A"))),
            Column("Max Unavailable", lambda o: str(to_json(o.spec).get("maxUnavailable", "N/A"))),
            field("Allowed Disruptions", "status", "disruptionsAllowed", absent=0, type="integer"),
            AGE,
        ),
    ),
)  # fmt: skip
