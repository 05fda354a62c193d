"""Validation of NetworkPolicies, in addition to their schema. This module does no I/O and reads no clock.

A policy with a wrong ``podSelector`` or ``policyTypes`` would leave its pods open without a sign, so it is refused.
Peers and ports are not validated: an invalid one allows nothing.
"""

from __future__ import annotations

from typing import Any

from controlplane.api.rules.meta import validate_label_selector
from controlplane.kube.encoding.jsonpb import MessageReader
from controlplane.kube.encoding.unstructured import fields_of
from controlplane.kube.encoding.values import at, fill_in, items_at
from controlplane.kube.field_errors import FieldErrors
from controlplane.pb.k8s.meta_v1_pb2 import LabelSelector
from controlplane.pb.quarterdeck.v1.api_pb2 import Unstructured

__all__ = ["fill_ingress_class", "fill_network_policy", "validate_network_policy"]


def validate_network_policy(policy: Unstructured, faults: FieldErrors) -> None:
    """Validate a policy that fits its schema."""
    spec, selector = fields_of(policy).get("spec") or {}, LabelSelector()
    MessageReader(unknown=[]).read(spec.get("podSelector") or {}, selector)
    validate_label_selector(selector, "spec.podSelector", faults)
    for index, direction in enumerate(spec.get("policyTypes") or ()):
        faults.one_of(f"spec.policyTypes[{index}]", direction, ("Ingress", "Egress"))


def fill_ingress_class(values: dict[str, Any]) -> None:
    fill_in(at(values, "spec", "parameters"), {"scope": "Cluster"})


def fill_network_policy(values: dict[str, Any]) -> None:
    spec = values.get("spec")
    if not isinstance(spec, dict):
        return
    if not spec.get("policyTypes"):
        spec["policyTypes"] = ["Ingress", "Egress"] if spec.get("egress") else ["Ingress"]
    for direction in ("ingress", "egress"):
        for rule in items_at(spec, direction):
            for port in items_at(rule, "ports"):
                fill_in(port, {"protocol": "TCP"})
