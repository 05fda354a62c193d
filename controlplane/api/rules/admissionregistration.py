"""Defaults and validation of webhook configurations, admission policies and the bindings of policies."""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import Final

from controlplane.api.extensions.admission_match import EXPRESSIONS_STEPS_MAX
from controlplane.api.rules.webhook_clients import validate_review_versions, validate_service, validate_url
from controlplane.kube.encoding.presence import set_absent
from controlplane.kube.field_errors import FieldErrors
from controlplane.kube.names import check_label_key, check_name_service, check_name_subdomain, check_path_segment
from controlplane.kube.regex import Steps
from controlplane.kube.validation import validate_conditions, validate_label_selector
from controlplane.pb.k8s.admissionregistration_v1_pb2 import (
    MatchCondition,
    MatchResources,
    MutatingAdmissionPolicy,
    MutatingAdmissionPolicyBinding,
    MutatingWebhook,
    MutatingWebhookConfiguration,
    Mutation,
    ParamKind,
    ParamRef,
    RuleWithOperations,
    ValidatingAdmissionPolicy,
    ValidatingAdmissionPolicyBinding,
    ValidatingWebhook,
    ValidatingWebhookConfiguration,
    Validation,
)

__all__ = [
    "default_binding",
    "default_configuration",
    "default_policy",
    "validate_binding",
    "validate_configuration",
    "validate_policy",
    "validate_policy_status",
]

_Configuration = MutatingWebhookConfiguration | ValidatingWebhookConfiguration
_Webhook = MutatingWebhook | ValidatingWebhook
_Policy = MutatingAdmissionPolicy | ValidatingAdmissionPolicy
_Binding = MutatingAdmissionPolicyBinding | ValidatingAdmissionPolicyBinding

_OPERATIONS: Final = ("*", "CONNECT", "CREATE", "DELETE", "UPDATE")
#: A deletion has no object that a policy could change.
_MUTATED_OPERATIONS: Final = ("*", "CONNECT", "CREATE", "UPDATE")
_FAILURE_POLICIES: Final = ("Fail", "Ignore")
_REINVOCATION_POLICIES: Final = ("IfNeeded", "Never")
#: The ``patchType`` of a mutation -> the field with its expression.
_PATCH_FIELDS: Final = {"ApplyConfiguration": "applyConfiguration", "JSONPatch": "jsonPatch"}
_IDENTIFIER: Final = re.compile(
    r"(?!(true|false|null|in|as|break|const|continue|else|for|function|if|import|let|loop|package|namespace|return|var"
    r"|void|while)$)[_a-zA-Z][_a-zA-Z0-9]*"
)
_TIMEOUT_S_MAX: Final = 30
#: Maximum number of webhooks in a configuration, and of rules in a webhook. Each write is compared with all of them.
_WEBHOOKS_MAX: Final = 1_000
_RULES_MAX: Final = 1_000
_CONDITIONS_MAX: Final = 64
_AUDIT_ANNOTATIONS_MAX: Final = 20
_AUDIT_EXPRESSION_BYTES_MAX: Final = 5 * 1024


# -- defaults -------------------------------------------------------------------------------------------------------


def default_configuration(configuration: _Configuration) -> None:
    webhooks: Sequence[_Webhook] = configuration.Webhooks
    for webhook in webhooks:
        _default_matching(webhook)
        set_absent(webhook, failurePolicy="Fail", timeoutSeconds=10)
        if isinstance(webhook, MutatingWebhook) and not webhook.HasField("reinvocationPolicy"):
            webhook.reinvocationPolicy = "Never"
        if webhook.clientConfig.HasField("service") and not webhook.clientConfig.service.HasField("port"):
            webhook.clientConfig.service.port = 443
        for rule in webhook.rules:
            set_absent(rule.rule, scope="*")


def default_policy(policy: _Policy) -> None:
    set_absent(policy.spec, failurePolicy="Fail")
    if policy.spec.HasField("matchConstraints"):
        _default_resources(policy.spec.matchConstraints)


def default_binding(binding: _Binding) -> None:
    if binding.spec.HasField("matchResources"):
        _default_resources(binding.spec.matchResources)


def _default_resources(resources: MatchResources) -> None:
    _default_matching(resources)
    for named in (*resources.resourceRules, *resources.excludeResourceRules):
        set_absent(named.ruleWithOperations.rule, scope="*")


def _default_matching(matching: _Webhook | MatchResources) -> None:
    set_absent(matching, matchPolicy="Equivalent")
    matching.namespaceSelector.SetInParent()
    matching.objectSelector.SetInParent()


# -- webhooks -------------------------------------------------------------------------------------------------------


def validate_configuration(configuration: _Configuration, faults: FieldErrors) -> None:
    webhooks: Sequence[_Webhook] = configuration.Webhooks
    names: set[str] = set()
    steps = Steps(EXPRESSIONS_STEPS_MAX)
    for index, webhook in enumerate(webhooks if faults.at_most_items("webhooks", webhooks, _WEBHOOKS_MAX) else ()):
        at = f"webhooks[{index}]"
        if faults.present(f"{at}.name", webhook.name):
            why = "should be a domain with at least three segments separated by dots"
            short = None if webhook.name.count(".") >= 2 else why
            faults.check(f"{at}.name", webhook.name, check_name_subdomain(webhook.name) or short)
            faults.unique(f"{at}.name", webhook.name, names)
        _webhook(webhook, at, faults)
        if webhook.matchConditions:
            # imported here because it is slow to load and most webhooks have no conditions
            from controlplane.api.extensions.admission_policy import judge_conditions

            judge_conditions(webhook.matchConditions, f"{at}.matchConditions", faults, steps)


def _webhook(webhook: _Webhook, path: str, faults: FieldErrors) -> None:
    client, at = webhook.clientConfig, f"{path}.clientConfig"
    if client.HasField("url") == client.HasField("service"):
        faults.required(at, "exactly one of url or service is required")
    elif client.HasField("url"):
        validate_url(client.url, f"{at}.url", faults)
    else:
        service = client.service
        validate_service(service.namespace, service.name, service.path, service.port, f"{at}.service", faults)
    if faults.at_most_items(f"{path}.rules", webhook.rules, _RULES_MAX):
        for index, rule in enumerate(webhook.rules):
            _rule(rule, f"{path}.rules[{index}]", faults)
    faults.one_of(f"{path}.failurePolicy", webhook.failurePolicy, _FAILURE_POLICIES)
    _matching(webhook, path, faults)
    if faults.present(f"{path}.sideEffects", webhook.HasField("sideEffects"), "must specify one of None, NoneOnDryRun"):
        faults.one_of(f"{path}.sideEffects", webhook.sideEffects, ("None", "NoneOnDryRun"))
    if not 1 <= webhook.timeoutSeconds <= _TIMEOUT_S_MAX:
        why = f"the timeout value must be between 1 and {_TIMEOUT_S_MAX} seconds"
        faults.invalid(f"{path}.timeoutSeconds", webhook.timeoutSeconds, why)
    validate_review_versions(webhook.admissionReviewVersions, f"{path}.admissionReviewVersions", faults)
    if isinstance(webhook, MutatingWebhook):
        faults.one_of(f"{path}.reinvocationPolicy", webhook.reinvocationPolicy, _REINVOCATION_POLICIES)
    _conditions(webhook.matchConditions, f"{path}.matchConditions", faults)


# -- what a webhook or policy matches -------------------------------------------------------------------------------


def _matching(matching: _Webhook | MatchResources, path: str, faults: FieldErrors) -> None:
    faults.one_of(f"{path}.matchPolicy", matching.matchPolicy, ("Equivalent", "Exact"))
    validate_label_selector(matching.namespaceSelector, f"{path}.namespaceSelector", faults)
    validate_label_selector(matching.objectSelector, f"{path}.objectSelector", faults)


def _rule(rule: RuleWithOperations, path: str, faults: FieldErrors) -> None:
    for field, values, what in (
        ("operations", rule.operations, "operations"),
        ("apiGroups", rule.rule.apiGroups, "API groups"),
        ("apiVersions", rule.rule.apiVersions, "API versions"),
    ):
        if faults.present(f"{path}.{field}", values) and "*" in values and len(values) > 1:
            faults.invalid(f"{path}.{field}", values[:], f"if '*' is present, must not specify other {what}")
    for index, operation in enumerate(rule.operations):
        faults.one_of(f"{path}.operations[{index}]", operation, _OPERATIONS)
    for index, version in enumerate(rule.rule.apiVersions):
        faults.present(f"{path}.apiVersions[{index}]", version)
    _resource_names(rule.rule.resources[:], f"{path}.resources", faults)
    faults.one_of(f"{path}.scope", rule.rule.scope, ("*", "Cluster", "Namespaced"))


def _resource_names(resources: list[str], path: str, faults: FieldErrors) -> None:
    """Check that no wildcard covers a later resource of the list."""
    faults.present(path, resources)
    earlier: set[str] = set()
    for index, name in enumerate(resources):
        faults.present(f"{path}[{index}]", name)
        resource, slash, subresource = name.partition("/")
        for wildcard in (f"{resource}/*", f"*/{subresource}") if slash else ():
            if wildcard in earlier:
                faults.invalid(f"{path}[{index}]", name, f"if '{wildcard}' is present, must not specify {name}")
        earlier.add(name)
    if "*/*" in earlier and len(resources) > 1:
        faults.invalid(path, resources, "if '*/*' is present, must not specify other resources")
    if "*" in earlier and [name for name in resources if name and "/" not in name][-1] != "*":
        faults.invalid(path, resources, "if '*' is present, must not specify other resources without subresources")


def _conditions(conditions: Sequence[MatchCondition], path: str, faults: FieldErrors) -> None:
    faults.at_most_items(path, conditions, _CONDITIONS_MAX)
    names: set[str] = set()
    for index, condition in enumerate(conditions):
        at = f"{path}[{index}]"
        faults.required_name(f"{at}.name", condition.name, check_label_key)
        if condition.name:
            faults.unique(f"{at}.name", condition.name, names)
        faults.present(f"{at}.expression", condition.expression.strip())


def _resources(resources: MatchResources, path: str, faults: FieldErrors, *, mutates: bool) -> None:
    _matching(resources, path, faults)
    for field in ("resourceRules", "excludeResourceRules"):
        for index, named in enumerate(getattr(resources, field)):
            at = f"{path}.{field}[{index}]"
            names: set[str] = set()
            for number, name in enumerate(named.resourceNames):
                faults.check(f"{at}.resourceNames[{number}]", name, check_path_segment(name) if name else None)
                faults.unique(f"{at}.resourceNames[{number}]", name, names)
            _rule(named.ruleWithOperations, at, faults)
    for named in resources.resourceRules if mutates else ():
        for operation in named.ruleWithOperations.operations:
            faults.one_of(f"{path}.resourceRules.operations", operation, _MUTATED_OPERATIONS)


# -- policies -------------------------------------------------------------------------------------------------------


def validate_policy(policy: _Policy, faults: FieldErrors) -> None:
    # imported here because it is slow to load and most clusters have no policies
    from controlplane.api.extensions.admission_policy import judge_expressions

    spec = policy.spec
    if spec.HasField("paramKind"):
        _param_kind(spec.paramKind, "spec.paramKind", faults)
    if faults.present("spec.matchConstraints", spec.HasField("matchConstraints")):
        mutates = isinstance(policy, MutatingAdmissionPolicy)
        _resources(spec.matchConstraints, "spec.matchConstraints", faults, mutates=mutates)
        faults.present("spec.matchConstraints.resourceRules", spec.matchConstraints.resourceRules)
    faults.one_of("spec.failurePolicy", spec.failurePolicy, _FAILURE_POLICIES)
    _conditions(spec.matchConditions, "spec.matchConditions", faults)
    for index, variable in enumerate(spec.variables):
        at = f"spec.variables[{index}]"
        if faults.present(f"{at}.name", variable.Name.strip()) and not _IDENTIFIER.fullmatch(variable.Name):
            faults.invalid(f"{at}.name", variable.Name, "must be a valid CEL identifier")
        faults.present(f"{at}.expression", variable.Expression.strip(), "expression is not specified")
    if isinstance(policy, ValidatingAdmissionPolicy):
        _validations(policy, faults)
    else:
        faults.present("spec.mutations", policy.spec.mutations, "mutations must contain at least one item")
        for index, mutation in enumerate(policy.spec.mutations):
            _mutation(mutation, f"spec.mutations[{index}]", faults)
        faults.required_one_of("spec.reinvocationPolicy", policy.spec.reinvocationPolicy, _REINVOCATION_POLICIES)
    judge_expressions(policy, faults, Steps(EXPRESSIONS_STEPS_MAX))


def _param_kind(kind: ParamKind, path: str, faults: FieldErrors) -> None:
    if faults.present(f"{path}.apiVersion", kind.apiVersion):
        group, _, version = kind.apiVersion.rpartition("/")
        problem = (check_name_subdomain(group) if group else None) or check_name_service(version)
        if kind.apiVersion.count("/") > 1:
            problem = f"unexpected GroupVersion string: {kind.apiVersion}"
        faults.check(f"{path}.apiVersion", kind.apiVersion, problem)
    faults.required_name(f"{path}.kind", kind.kind, lambda name: check_name_service(name.lower()))


def _validations(policy: ValidatingAdmissionPolicy, faults: FieldErrors) -> None:
    spec = policy.spec
    for field in ("validations", "auditAnnotations"):
        why = "validations or auditAnnotations must contain at least one item"
        faults.present(f"spec.{field}", spec.validations or spec.auditAnnotations, why)
    for index, validation in enumerate(spec.validations):
        _validation(validation, f"spec.validations[{index}]", faults)
    if len(spec.auditAnnotations) > _AUDIT_ANNOTATIONS_MAX:
        why = f"must not have more than {_AUDIT_ANNOTATIONS_MAX} auditAnnotations"
        faults.invalid("spec.auditAnnotations", len(spec.auditAnnotations), why)
    keys: set[str] = set()
    for index, annotation in enumerate(spec.auditAnnotations):
        at, key = f"spec.auditAnnotations[{index}]", f"{policy.metadata.name}/{annotation.key}"
        faults.check(f"{at}.key", key, check_label_key(key))
        faults.unique(f"{at}.key", annotation.key, keys)
        if not 0 < len(annotation.valueExpression.strip().encode()) <= _AUDIT_EXPRESSION_BYTES_MAX:
            faults.required(f"{at}.valueExpression", f"must have 1 to {_AUDIT_EXPRESSION_BYTES_MAX} bytes")


def _validation(validation: Validation, path: str, faults: FieldErrors) -> None:
    faults.present(f"{path}.expression", validation.Expression.strip(), "expression is not specified")
    for field in ("message", "messageExpression"):
        if getattr(validation, field).isspace():
            faults.invalid(f"{path}.{field}", getattr(validation, field), "must be non-empty if specified")
    if re.search("[\n\r]", message := validation.message.strip()):
        faults.invalid(f"{path}.message", message.replace("\n", "\\n"), "must not contain line breaks")
    if validation.HasField("reason"):
        faults.one_of(f"{path}.reason", validation.reason, ("Forbidden", "Invalid", "RequestEntityTooLarge"))


def _mutation(mutation: Mutation, path: str, faults: FieldErrors) -> None:
    faults.required_one_of(f"{path}.patchType", mutation.patchType, tuple(_PATCH_FIELDS))
    present = {field.name for field, _ in mutation.ListFields()}
    for patch_type, field in _PATCH_FIELDS.items() if mutation.patchType in _PATCH_FIELDS else ():
        at, condition = f"{path}.{field}", f"specified when patchType is {mutation.patchType}"
        if patch_type != mutation.patchType:
            if field in present:
                faults.invalid(at, "{...}", f"must not be {condition}")
        elif faults.present(at, field in present, f"must be {condition}"):
            faults.present(f"{at}.expression", getattr(mutation, field).expression.strip())


def validate_policy_status(policy: ValidatingAdmissionPolicy, faults: FieldErrors) -> None:
    for index, warning in enumerate(policy.status.typeChecking.expressionWarnings):
        at, field = f"status.typeChecking.expressionWarnings[{index}]", warning.fieldRef
        if faults.present(f"{at}.fieldRef", field.strip()) and not _is_json_path(field):
            faults.invalid(f"{at}.fieldRef", field, "invalid JSONPath")
        faults.present(f"{at}.warning", warning.warning)
    validate_conditions(policy.status.conditions, "status.conditions", faults)


def _is_json_path(text: str) -> bool:
    """Return whether the brackets of a JSONPath are closed, and its first step is not an incomplete number."""
    return text.count("[") <= text.count("]") and not re.match(r"\s*[-+](?![\d.])", text)


# -- bindings -------------------------------------------------------------------------------------------------------


def validate_binding(binding: _Binding, faults: FieldErrors) -> None:
    spec = binding.spec
    faults.required_name("spec.policyName", spec.policyName, check_name_subdomain)
    if spec.HasField("paramRef"):
        _param_ref(spec.paramRef, "spec.paramRef", faults)
    if spec.HasField("matchResources"):
        mutates = isinstance(binding, MutatingAdmissionPolicyBinding)
        _resources(spec.matchResources, "spec.matchResources", faults, mutates=mutates)
    if isinstance(binding, ValidatingAdmissionPolicyBinding):
        _actions(binding.spec.validationActions[:], "spec.validationActions", faults)


def _param_ref(params: ParamRef, path: str, faults: FieldErrors) -> None:
    if params.name:
        faults.check(f"{path}.name", params.name, check_path_segment(params.name))
    validate_label_selector(params.selector, f"{path}.selector", faults)
    if params.name and params.HasField("selector"):
        for field in ("name", "selector"):
            faults.forbidden(f"{path}.{field}", "name and selector are mutually exclusive")
    faults.present(path, params.name or params.HasField("selector"), "one of name or selector must be specified")
    faults.required_one_of(f"{path}.parameterNotFoundAction", params.parameterNotFoundAction, ("Deny", "Allow"))


def _actions(actions: list[str], path: str, faults: FieldErrors) -> None:
    faults.present(path, actions, "at least one validation action is required")
    seen: set[str] = set()
    for index, action in enumerate(actions):
        faults.one_of(f"{path}[{index}]", action, ("Audit", "Deny", "Warn"))
        faults.unique(f"{path}[{index}]", action, seen)
    if {"Deny", "Warn"} <= seen:
        faults.invalid(path, actions, "must not contain both Deny and Warn, which report the same failure twice")
