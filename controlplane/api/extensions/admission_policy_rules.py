"""Pure functions that set defaults in admission policies and their bindings, and validate them.

The published schema of these kinds is checked elsewhere. This module checks the rules that the schema does not contain.
The messages are those of Kubernetes.
"""

from __future__ import annotations

import json
import re
from collections.abc import Mapping
from typing import Any, Final

from controlplane.api.extensions.admission_match import EXPRESSIONS_STEPS_MAX
from controlplane.api.extensions.admission_rules import (
    check_names,
    check_rule,
    fill,
    mappings,
)
from controlplane.api.rules.meta import validate_label_selector
from controlplane.base.regex import Steps
from controlplane.kube.encoding.unstructured import fields_of, set_fields
from controlplane.kube.errors import FieldCause
from controlplane.kube.field_errors import FieldErrors
from controlplane.kube.names import check_name_subdomain
from controlplane.pb.k8s.meta_v1_pb2 import LabelSelector
from controlplane.pb.quarterdeck.v1.api_pb2 import Unstructured

__all__ = ["default", "validate"]

Json = Mapping[str, Any]

_REASONS: Final = ("Forbidden", "Invalid", "RequestEntityTooLarge")
_ACTIONS: Final = ("Audit", "Deny", "Warn")
#: The ``patchType`` of a mutation -> the field with its expression.
_PATCH_FIELDS: Final = {"ApplyConfiguration": "applyConfiguration", "JSONPatch": "jsonPatch"}
_IDENTIFIER: Final = re.compile(r"[_a-zA-Z][_a-zA-Z0-9]*")


def default(obj: Unstructured) -> None:
    """Set the defaults of Kubernetes. The object is not validated yet, so its fields can have any type."""
    values = fields_of(obj)
    spec = values.get("spec")
    if not isinstance(spec, dict):
        return
    if not obj.kind.endswith("Binding"):
        fill(spec, {"failurePolicy": "Fail"})
    for scope in mappings([spec.get("matchConstraints"), spec.get("matchResources")]):
        fill(scope, {"matchPolicy": "Equivalent", "namespaceSelector": {}, "objectSelector": {}})
        for word in ("resourceRules", "excludeResourceRules"):
            for rule in mappings(scope.get(word)):
                fill(rule, {"scope": "*"})
    set_fields(obj, values)


def validate(obj: Unstructured, faults: FieldErrors) -> None:
    """Validate an object that has no errors so far.

    Its fields then have the types that the schema requires.
    """
    if faults.causes:
        return
    spec = fields_of(obj).get("spec") or {}
    mutates = obj.kind.startswith("Mutating")
    if obj.kind.endswith("Binding"):
        _binding(spec, faults, mutates=mutates)
        return
    _policy(spec, faults, mutates=mutates)
    if mutates:
        _mutations(spec, faults)
    else:
        _validations(obj.metadata.name, spec, faults)
    if not faults.causes:
        from controlplane.api.extensions.admission_policy import (
            judge_expressions,  # imported here because it is slow to load and most clusters have no policies
        )

        judge_expressions(spec, "spec", faults, Steps(EXPRESSIONS_STEPS_MAX))


def _policy(spec: Json, faults: FieldErrors, *, mutates: bool) -> None:
    """Validate the fields that both kinds of policies have."""
    faults.one_of("spec.failurePolicy", spec.get("failurePolicy", "Fail"), ("Fail", "Ignore"))
    if (kind := spec.get("paramKind")) is not None:
        version = kind.get("apiVersion") or ""
        if version.count("/") > 1:
            faults.invalid("spec.paramKind.apiVersion", version, f"unexpected GroupVersion string: {version}")
        for word in ("apiVersion", "kind"):
            if not kind.get(word):
                faults.required(f"spec.paramKind.{word}")
    if not spec.get("matchConstraints"):
        faults.required("spec.matchConstraints")
    else:
        _scope(spec["matchConstraints"], "spec.matchConstraints", faults, mutates=mutates)
        if not spec["matchConstraints"].get("resourceRules"):
            faults.required("spec.matchConstraints.resourceRules")
    for number, one in enumerate(spec.get("variables") or ()):
        if not _IDENTIFIER.fullmatch(one["name"]):
            faults.invalid(f"spec.variables[{number}].name", one["name"], "must be a valid CEL identifier")
    check_names(spec.get("matchConditions") or (), "name", "", "spec.matchConditions", faults)


def _mutations(spec: Json, faults: FieldErrors) -> None:
    if not spec.get("reinvocationPolicy"):
        faults.required("spec.reinvocationPolicy")
    else:
        faults.one_of("spec.reinvocationPolicy", spec["reinvocationPolicy"], ("IfNeeded", "Never"))
    if not spec.get("mutations"):
        faults.required("spec.mutations", "mutations must contain at least one item")
    for number, one in enumerate(spec.get("mutations") or ()):
        at, patch_type = f"spec.mutations[{number}]", one.get("patchType") or ""
        if patch_type not in _PATCH_FIELDS:
            faults.unsupported(f"{at}.patchType", patch_type, _PATCH_FIELDS)
            continue
        for name, field in _PATCH_FIELDS.items():
            if name != patch_type:
                if field in one:
                    faults.invalid(f"{at}.{field}", "{...}", f"must not be specified when patchType is {patch_type}")
            elif field not in one:
                faults.required(f"{at}.{field}", f"must be specified when patchType is {patch_type}")
            elif not (one[field].get("expression") or "").strip():
                faults.required(f"{at}.{field}.expression")


def _validations(name: str, spec: Json, faults: FieldErrors) -> None:
    if not spec.get("validations") and not spec.get("auditAnnotations"):
        for word in ("validations", "auditAnnotations"):
            faults.required(f"spec.{word}", "validations or auditAnnotations must contain at least one item")
    check_names(spec.get("auditAnnotations") or (), "key", f"{name}/", "spec.auditAnnotations", faults)
    for number, one in enumerate(spec.get("validations") or ()):
        _validation(one, f"spec.validations[{number}]", faults)


def _validation(one: Json, at: str, faults: FieldErrors) -> None:
    if not one["expression"].strip():
        faults.required(f"{at}.expression", "expression is not specified")
    if "\n" in (message := (one.get("message") or "").strip()):
        faults.invalid(f"{at}.message", message.replace("\n", "\\n"), "must not contain line breaks")
    if one.get("reason"):
        faults.one_of(f"{at}.reason", one["reason"], _REASONS)


def _scope(scope: Json, at: str, faults: FieldErrors, *, mutates: bool) -> None:
    """Validate the fields that ``matchConstraints`` and ``matchResources`` have in common."""
    faults.one_of(f"{at}.matchPolicy", scope["matchPolicy"], ("Equivalent", "Exact"))
    for field in ("namespaceSelector", "objectSelector"):
        validate_label_selector(LabelSelector(**scope[field]), f"{at}.{field}", faults)
    for word in ("resourceRules", "excludeResourceRules"):
        for number, rule in enumerate(scope.get(word) or ()):
            check_rule(rule, f"{at}.{word}[{number}]", faults)
    for number, rule in enumerate(scope.get("resourceRules") or ()):
        if mutates and "DELETE" in (operations := rule.get("operations") or ()):  # a deletion has no object to change
            path = f"{at}.resourceRules[{number}].operations[{operations.index('DELETE')}]"
            faults.unsupported(path, "DELETE", ("*", "CONNECT", "CREATE", "UPDATE"))


def _binding(spec: Json, faults: FieldErrors, *, mutates: bool) -> None:
    if not spec.get("policyName"):
        faults.required("spec.policyName")
    else:
        faults.check("spec.policyName", spec["policyName"], check_name_subdomain(spec["policyName"]))
    if (params := spec.get("paramRef")) is not None:
        _params(params, "spec.paramRef", faults)
    if spec.get("matchResources"):
        _scope(spec["matchResources"], "spec.matchResources", faults, mutates=mutates)
    if not mutates:
        _actions(spec, faults)


def _actions(spec: Json, faults: FieldErrors) -> None:
    at, actions = "spec.validationActions", spec.get("validationActions") or []
    if not actions:
        faults.required(at, "at least one validation action is required")
    for number, action in enumerate(actions):
        if action in actions[:number]:
            faults.duplicate(f"{at}[{number}]", action)
        else:
            faults.one_of(f"{at}[{number}]", action, _ACTIONS)
    if {"Deny", "Warn"} <= set(actions):
        why = "repeating the same validation failure information in the API response and headers serves no purpose"
        text = (
            f"Invalid value: {json.dumps(actions, separators=(',', ':'))}: must not contain both Deny and Warn ({why})"
        )
        faults.causes.append(FieldCause(at, text, "FieldValueInvalid"))


def _params(params: Json, at: str, faults: FieldErrors) -> None:
    if params.get("name") and params.get("selector") is not None:
        for word in ("name", "selector"):
            faults.forbidden(f"{at}.{word}", "name and selector are mutually exclusive")
    elif not params.get("name") and params.get("selector") is None:
        faults.required(at, "one of name or selector must be specified")
    if not params.get("parameterNotFoundAction"):
        faults.required(f"{at}.parameterNotFoundAction")
    else:
        faults.one_of(f"{at}.parameterNotFoundAction", params["parameterNotFoundAction"], ("Deny", "Allow"))
