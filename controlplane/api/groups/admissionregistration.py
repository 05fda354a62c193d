"""Kinds of the group ``admissionregistration.k8s.io``."""

from __future__ import annotations

from functools import partial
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


def _kind(name: str, **declared: Any) -> Kind:
    names = names_of("admissionregistration.k8s.io/v1", name)
    return Kind(*names, any_finalizers=True, versioned_updates=True, **declared)


_policy: Final = partial(_kind, default=rules.default_policy, validate=rules.validate_policy, desired=("spec",))
_binding: Final = partial(
    _kind,
    default=rules.default_binding,
    validate=rules.validate_binding,
    desired=("spec",),
    columns=(field("PolicyName", "spec", "policyName"), Column("ParamRef", _param), AGE),
)
_configuration: Final = partial(
    _kind,
    default=rules.default_configuration,
    validate=rules.validate_configuration,
    desired=("Webhooks",),
    columns=(count("Webhooks", "Webhooks"), AGE),
)

KINDS: Final = (
    _policy(
        "MutatingAdmissionPolicy",
        columns=(count("Mutations", "spec", "mutations"), Column("ParamKind", _param_kind), AGE),
    ),
    _binding("MutatingAdmissionPolicyBinding"),
    _configuration("MutatingWebhookConfiguration"),
    _policy(
        "ValidatingAdmissionPolicy",
        validate_status=rules.validate_policy_status,
        status_metadata=(),
        columns=(count("Validations", "spec", "validations"), Column("ParamKind", _param_kind), AGE),
    ),
    _binding("ValidatingAdmissionPolicyBinding"),
    _configuration("ValidatingWebhookConfiguration"),
)
