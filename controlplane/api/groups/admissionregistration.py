"""Kinds of the group ``admissionregistration.k8s.io``."""

from __future__ import annotations

from typing import Any, Final

from controlplane.api.columns import AGE, Column, count, field
from controlplane.api.kind import Kind
from controlplane.api.rules import admissionregistration as rules
from controlplane.kube.kinds import names_of

__all__ = ["KINDS"]


def _param_kind(obj: Any) -> str:
    found = obj.spec.paramKind
    return f"{found.apiVersion}/{found.kind}" if found.kind else "<unset>"


def _param(obj: Any) -> str:
    found = obj.spec.paramRef
    return f"{found.namespace or '*'}/{found.name}" if found.name else "<unset>"


KINDS: Final = (
    Kind(
        *names_of("admissionregistration.k8s.io/v1", "MutatingAdmissionPolicy"),
        any_finalizers=True,
        default=rules.default_policy,
        validate=rules.validate_policy,
        desired=("spec",),
        versioned_updates=True,
        columns=(count("Mutations", "spec", "mutations"), Column("ParamKind", _param_kind), AGE),
    ),
    Kind(
        *names_of("admissionregistration.k8s.io/v1", "MutatingAdmissionPolicyBinding"),
        any_finalizers=True,
        default=rules.default_binding,
        validate=rules.validate_binding,
        desired=("spec",),
        versioned_updates=True,
        columns=(field("PolicyName", "spec", "policyName"), Column("ParamRef", _param), AGE),
    ),
    Kind(
        *names_of("admissionregistration.k8s.io/v1", "MutatingWebhookConfiguration"),
        any_finalizers=True,
        default=rules.default_configuration,
        validate=rules.validate_configuration,
        desired=("Webhooks",),
        versioned_updates=True,
        columns=(count("Webhooks", "Webhooks"), AGE),
    ),
    Kind(
        *names_of("admissionregistration.k8s.io/v1", "ValidatingAdmissionPolicy"),
        any_finalizers=True,
        default=rules.default_policy,
        validate=rules.validate_policy,
        validate_status=rules.validate_policy_status,
        desired=("spec",),
        with_status=True, versioned_updates=True,
        status_metadata=(),
        columns=(count("Validations", "spec", "validations"), Column("ParamKind", _param_kind), AGE),
    ),
    Kind(
        *names_of("admissionregistration.k8s.io/v1", "ValidatingAdmissionPolicyBinding"),
        any_finalizers=True,
        default=rules.default_binding,
        validate=rules.validate_binding,
        desired=("spec",),
        versioned_updates=True,
        columns=(field("PolicyName", "spec", "policyName"), Column("ParamRef", _param), AGE),
    ),
    Kind(
        *names_of("admissionregistration.k8s.io/v1", "ValidatingWebhookConfiguration"),
        any_finalizers=True,
        default=rules.default_configuration,
        validate=rules.validate_configuration,
        desired=("Webhooks",),
        versioned_updates=True,
        columns=(count("Webhooks", "Webhooks"), AGE),
    ),
)  # fmt: skip
