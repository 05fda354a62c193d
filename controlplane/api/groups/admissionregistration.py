"""Kinds of the group ``admissionregistration.k8s.io``."""

from __future__ import annotations

from typing import Final

from controlplane.api.extensions import admission_policy_rules, admission_rules
from controlplane.api.kind import Kind
from controlplane.api.stored_columns import AGE, Values, at, count, field, text

__all__ = ["KINDS"]


def _param_kind(values: Values) -> str:
    found = at(values, "spec", "paramKind")
    return f"{found.get('apiVersion')}/{found.get('kind')}" if found else "<unset>"


def _param(values: Values) -> str:
    found = at(values, "spec", "paramRef") or {}
    return f"{found.get('namespace') or '*'}/{found['name']}" if found.get("name") else "<unset>"


KINDS: Final = (
    Kind(
        "admissionregistration.k8s.io/v1", "MutatingAdmissionPolicy", "mutatingadmissionpolicies", (), False,
        versioned_updates=True,
        default=admission_policy_rules.default,
        validate=admission_policy_rules.validate,
        columns=(count("Mutations", "spec", "mutations"), text("ParamKind", _param_kind), AGE),
    ),
    Kind(
        "admissionregistration.k8s.io/v1", "MutatingAdmissionPolicyBinding", "mutatingadmissionpolicybindings",
        (), False, versioned_updates=True,
        default=admission_policy_rules.default,
        validate=admission_policy_rules.validate,
        columns=(field("PolicyName", "spec", "policyName"), text("ParamRef", _param), AGE),
    ),
    Kind(
        "admissionregistration.k8s.io/v1", "MutatingWebhookConfiguration", "mutatingwebhookconfigurations", (), False,
        versioned_updates=True,
        default=admission_rules.default,
        validate=admission_rules.validate,
        columns=(count("Webhooks", "webhooks"), AGE),
    ),
    Kind(
        "admissionregistration.k8s.io/v1", "ValidatingAdmissionPolicy", "validatingadmissionpolicies", (), False,
        with_status=True, versioned_updates=True,
        default=admission_policy_rules.default,
        validate=admission_policy_rules.validate,
        status_metadata=(),
        columns=(count("Validations", "spec", "validations"), text("ParamKind", _param_kind), AGE),
    ),
    Kind(
        "admissionregistration.k8s.io/v1", "ValidatingAdmissionPolicyBinding", "validatingadmissionpolicybindings",
        (), False, versioned_updates=True,
        default=admission_policy_rules.default,
        validate=admission_policy_rules.validate,
        columns=(field("PolicyName", "spec", "policyName"), text("ParamRef", _param), AGE),
    ),
    Kind(
        "admissionregistration.k8s.io/v1", "ValidatingWebhookConfiguration", "validatingwebhookconfigurations",
        (), False, versioned_updates=True,
        default=admission_rules.default,
        validate=admission_rules.validate,
        columns=(count("Webhooks", "webhooks"), AGE),
    ),
)  # fmt: skip
