"""Defaults and validation of Nodes."""

from __future__ import annotations

from typing import Final

from controlplane.api.rules.meta import check_network
from controlplane.kube.field_errors import FieldErrors
from controlplane.kube.names import (
    check_label_key,
    check_label_value,
)
from controlplane.kube.quantity import QuantityError, to_nano
from controlplane.pb.k8s.core_v1_pb2 import Node

__all__ = ["validate_node", "validate_node_status"]

_TAINT_EFFECTS: Final = ("NoSchedule", "PreferNoSchedule", "NoExecute")


def validate_node(node: Node, faults: FieldErrors) -> None:
    seen: set[tuple[str, str]] = set()
    for index, taint in enumerate(node.spec.taints):
        at = f"spec.taints[{index}]"
        faults.check(f"{at}.key", taint.key, check_label_key(taint.key))
        faults.check(f"{at}.value", taint.value, check_label_value(taint.value))
        faults.one_of(f"{at}.effect", taint.effect, _TAINT_EFFECTS)
        if (taint.key, taint.effect) in seen:
            faults.duplicate(at, f"{taint.key}:{taint.effect}")
        seen.add((taint.key, taint.effect))
    for at, cidr in (
        ("spec.podCIDR", node.spec.podCIDR),
        *((f"spec.podCIDRs[{i}]", c) for i, c in enumerate(node.spec.podCIDRs)),
    ):
        if cidr:
            check_network(cidr, at, faults)


def validate_node_status(node: Node, faults: FieldErrors) -> None:
    """Validate the quantities of a node's capacity."""
    for field, quantities in (("capacity", node.status.capacity), ("allocatable", node.status.allocatable)):
        for name in quantities:
            text = quantities[name].string
            try:
                problem = "must be greater than or equal to 0" if to_nano(text) < 0 else None
            except QuantityError as error:
                problem = str(error)
            faults.check(f"status.{field}[{name}]", text, problem)
