"""Kinds of the group ``flowcontrol.apiserver.k8s.io``."""

from __future__ import annotations

from typing import Final

from controlplane.api.columns import AGE, Column, field
from controlplane.api.kind import Kind
from controlplane.api.rules import flowcontrol as rules
from controlplane.kube.kinds import names_of
from controlplane.pb.k8s.flowcontrol_v1_pb2 import FlowSchema

__all__ = ["KINDS"]


def _dangling(obj: FlowSchema) -> str:
    return next((one.status for one in obj.status.conditions if one.type == "Dangling"), "?")


_LIMITED: Final = ("spec", "limited")
_QUEUING: Final = (*_LIMITED, "limitResponse", "queuing")

KINDS: Final = (
    Kind(
        *names_of("flowcontrol.apiserver.k8s.io/v1", "FlowSchema"),
        default=rules.default_schema,
        validate=rules.validate_schema,
        validate_status=rules.validate_status,
        desired=("spec",),
        status_metadata=(),
        columns=(
            field("PriorityLevel", "spec", "priorityLevelConfiguration", "name"),
            field("MatchingPrecedence", "spec", "matchingPrecedence", absent=1000),
            field("DistinguisherMethod", "spec", "distinguisherMethod", "type", absent="<none>"),
            AGE,
            Column("MissingPL", _dangling),
        ),
    ),
    Kind(
        *names_of("flowcontrol.apiserver.k8s.io/v1", "PriorityLevelConfiguration"),
        default=rules.default_level,
        validate=rules.validate_level,
        validate_status=rules.validate_status,
        desired=("spec",),
        status_metadata=(),
        columns=(
            field("Type", "spec", "type"),
            field("NominalConcurrencyShares", *_LIMITED, "nominalConcurrencyShares", absent="<none>"),
            field("Queues", *_QUEUING, "queues", absent="<none>"),
            field("HandSize", *_QUEUING, "handSize", absent="<none>"),
            field("QueueLengthLimit", *_QUEUING, "queueLengthLimit", absent="<none>"),
            AGE,
        ),
    ),
)  # fmt: skip
