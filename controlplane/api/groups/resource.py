"""Kinds of the group ``resource.k8s.io``."""

from __future__ import annotations

from typing import Final

from controlplane.api.kind import Kind
from controlplane.api.rules import resource as device_taint_rules
from controlplane.api.rules import resource as resource_rules
from controlplane.api.stored_columns import AGE, Values, field, text, time
from controlplane.kube.encoding.unstructured import text_at
from controlplane.kube.encoding.values import at
from controlplane.kube.kinds import names_of

__all__ = ["KINDS"]


def _claim_state(values: Values) -> str:
    """Return the state of a ResourceClaim's devices."""
    states = ["deleted"] if at(values, "metadata", "deletionTimestamp") else []
    if at(values, "status", "allocation") is None:
        return ",".join(states or ["pending"])
    return ",".join([*states, "allocated", *(["reserved"] if at(values, "status", "reservedFor") else [])])


KINDS: Final = (
    Kind("resource.k8s.io/v1", "DeviceClass", "deviceclasses", (), False, acted_on=False),
    Kind(
        *names_of("resource.k8s.io/v1", "DeviceTaintRule"),
        desired=("spec",), returns_deleted=True,
        with_status=True, versioned_updates=True,
        on_create=device_taint_rules.new_rule,
        set_times=device_taint_rules.set_time_added,
        validate=device_taint_rules.validate,
        status_metadata=(),
        acted_on=False,
        columns=(
            field("Key", "spec", "taint", "key"),
            field("Value", "spec", "taint", "value"),
            field("Effect", "spec", "taint", "effect"),
            time("TimeAdded", "spec", "taint", "timeAdded", absent=""),
            AGE,
        ),
    ),
    Kind(
        *names_of("resource.k8s.io/v1", "ResourceClaim"),
        returns_deleted=True,
        with_status=True,
        fill=resource_rules.fill_resource_claim,
        status_metadata=(),
        acted_on=False,
        columns=(text("State", _claim_state), AGE),
    ),
    Kind(
        *names_of("resource.k8s.io/v1", "ResourceClaimTemplate"),
        returns_deleted=True,
        fill=resource_rules.fill_resource_claim_template,
        acted_on=False,
    ),
    Kind(
        *names_of("resource.k8s.io/v1", "ResourceSlice"),
        desired=("spec",), returns_deleted=True,
        selectable={path: text_at(*path.split(".")) for path in ("spec.driver", "spec.nodeName", "spec.pool.name")},
        acted_on=False,
        columns=(
            field("Node", "spec", "nodeName"),
            field("Driver", "spec", "driver"),
            field("Pool", "spec", "pool", "name"),
            AGE,
        ),
    ),
)  # fmt: skip
