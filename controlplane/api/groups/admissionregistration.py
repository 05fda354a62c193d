"""Kinds of the group ``admissionregistration.k8s.io``."""

from __future__ import annotations

from typing import Final

from controlplane.api.extensions import admission_policy_rules, admission_rules
from controlplane.api.kind import Kind
from controlplane.api.stored_columns import AGE, Values, count, field, text
from controlplane.kube.encoding.values import at
from controlplane.kube.kinds import names_of

__all__ = ["KINDS"]


def _param_kind(values: Values) -> str:
    found = at(values, "spec", "paramKind")
    return f"{found.get('apiVersion')}/{found.get('kind')}" if found else "<unset>"


def _param(values: Values) -> str:
    found = at(values, "spec", "paramRef") or {}
    return f"{found.get('namespace') or '*'}/{found['name']}" if found.get("name") else "<unset>"


KINDS: Final = (
    Kind(
        *names_of("admissionregistration.k8s.io/v1", "MutatingAdmissionPolicy"),
        desired=("spec",),
        versioned_updates=True,
        default=admission_policy_rules.default,
        validate=admission_policy_rules.validate,
        columns=(count("Mutations", "spec", "mutations"), text("ParamKind", _param_kind), AGE),
    ),
    Kind(
        *names_of("admissionregistration.k8s.io/v1", "MutatingAdmissionPolicyBinding"),
        desired=("spec",),
        versioned_updates=True,
        default=admission_policy_rules.default,
        validate=admission_policy_rules.validate,
        columns=(field("PolicyName", "spec", "policyName"), text("ParamRef", _param), AGE),
    ),
    Kind(
        *names_of("admissionregistration.k8s.io/v1", "MutatingWebhookConfiguration"),
        desired=("webhooks",),
        versioned_updates=True,
        default=admission_rules.default,
        validate=admission_rules.validate,
        columns=(count("Webhooks", "webhooks"), AGE),
    ),
    Kind(
        *names_of("admissionregistration.k8s.io/v1", "ValidatingAdmissionPolicy"),
        desired=("spec",),
        with_status=True, versioned_updates=True,
        default=admission_policy_rules.default,
        validate=admission_policy_rules.validate,
        status_metadata=(),
        columns=(count("Validations", "spec", "validations"), text("ParamKind", _param_kind), AGE),
    ),
    Kind(
        *names_of("admissionregistration.k8s.io/v1", "ValidatingAdmissionPolicyBinding"),
        desired=("spec",),
        versioned_updates=True,
        default=admission_policy_rules.default,
        validate=admission_policy_rules.validate,
        columns=(field("PolicyName", "spec", "policyName"), text("ParamRef", _param), AGE),
    ),
    Kind(
        *names_of("admissionregistration.k8s.io/v1", "ValidatingWebhookConfiguration"),
        desired=("webhooks",),
        versioned_updates=True,
        default=admission_rules.default,
        validate=admission_rules.validate,
        columns=(count("Webhooks", "webhooks"), AGE),
    ),
)  # fmt: skip
