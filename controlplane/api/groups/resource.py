"""Kinds of the group ``resource.k8s.io``."""

from __future__ import annotations

from typing import Final

from controlplane.api.columns import AGE, Column, ago, field
from controlplane.api.kind import Kind, text_fields
from controlplane.api.rules.resource import claim_status, claims, slices
from controlplane.kube.kinds import names_of
from controlplane.kube.validation import immutable_fields
from controlplane.pb.k8s.resource_v1_pb2 import ResourceClaim

__all__ = ["KINDS"]


def _claim_state(obj: ResourceClaim) -> str:
    """Return the state of a ResourceClaim's devices."""
    states = ["deleted"] if obj.metadata.HasField("deletionTimestamp") else []
    if not obj.status.HasField("allocation"):
        return ",".join(states or ["pending"])
    return ",".join([*states, "allocated", *(["reserved"] if obj.status.reservedFor else [])])


KINDS: Final = (
    Kind(
        *names_of("resource.k8s.io/v1", "DeviceClass"),
        validate=claims.validate_class,
        desired=("spec",), returns_deleted=True,
        acted_on=False,
    ),
    Kind(
        *names_of("resource.k8s.io/v1", "DeviceTaintRule"),
        on_create=slices.new_rule,
        set_times=slices.set_rule_time,
        validate=slices.validate_rule,
        validate_status=slices.validate_rule_status,
        desired=("spec",),
        versioned_updates=True,
        status_metadata=(),
        acted_on=False,
        columns=(
            field("Key", "spec", "taint", "key"),
            field("Value", "spec", "taint", "value"),
            field("Effect", "spec", "taint", "effect"),
            Column("TimeAdded", lambda o: ago(o.spec.taint.timeAdded.seconds, "")),
            AGE,
        ),
    ),
    Kind(
        *names_of("resource.k8s.io/v1", "ResourceClaim"),
        default=claims.default_claim,
        on_status=claim_status.on_status,
        validate_create=claims.validate_claim,
        validate_update=immutable_fields("spec"),
        validate_status=claim_status.validate_status,
        validate_status_update=claim_status.validate_status_update,
        returns_deleted=True,
        status_metadata=(),
        acted_on=False,
        columns=(Column("State", _claim_state), AGE),
    ),
    Kind(
        *names_of("resource.k8s.io/v1", "ResourceClaimTemplate"),
        default=claims.default_template,
        validate=claims.validate_template,
        validate_update=immutable_fields("spec"),
        returns_deleted=True,
        acted_on=False,
    ),
    Kind(
        *names_of("resource.k8s.io/v1", "ResourceSlice"),
        default=slices.default_slice,
        on_create=slices.new_slice,
        set_times=slices.set_slice_times,
        validate=slices.validate_slice,
        validate_update=immutable_fields("spec.driver", "spec.pool.name", "spec.nodeName"),
        warnings=slices.slice_warnings,
        desired=("spec",), returns_deleted=True,
        selectable=text_fields("spec.driver", "spec.nodeName", "spec.pool.name"),
        acted_on=False,
        columns=(
            field("Node", "spec", "nodeName"),
            field("Driver", "spec", "driver"),
            field("Pool", "spec", "pool", "name"),
            AGE,
        ),
    ),
)  # fmt: skip
