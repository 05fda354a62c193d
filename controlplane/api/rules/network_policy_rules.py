"""Validation of NetworkPolicies, in addition to their schema. This module does no I/O and reads no clock.

A policy with a wrong ``podSelector`` or ``policyTypes`` would leave its pods open without a sign, so it is refused.
Peers and ports are not validated: an invalid one allows nothing.
"""

from __future__ import annotations

from controlplane.api.encoding.jsonpb import MessageReader
from controlplane.api.encoding.unstructured import fields_of
from controlplane.api.field_errors import FieldErrors
from controlplane.api.rules.validation import validate_label_selector
from controlplane.pb.k8s.meta_v1_pb2 import LabelSelector
from controlplane.pb.quarterdeck.v1.api_pb2 import Unstructured

__all__ = ["validate"]


def validate(policy: Unstructured, faults: FieldErrors) -> None:
    """Validate a policy that fits its schema."""
    spec, selector = fields_of(policy).get("spec") or {}, LabelSelector()
    MessageReader(unknown=[]).read(spec.get("podSelector") or {}, selector)
    validate_label_selector(selector, "spec.podSelector", faults)
    for index, direction in enumerate(spec.get("policyTypes") or ()):
        faults.one_of(f"spec.policyTypes[{index}]", direction, ("Ingress", "Egress"))
