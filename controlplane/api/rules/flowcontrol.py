"""Defaults and validation of FlowSchemas and PriorityLevelConfigurations."""

from __future__ import annotations

import math
import re
from collections.abc import Callable, Sequence
from typing import Final

from controlplane.kube.encoding.presence import same, set_absent
from controlplane.kube.field_errors import FieldErrors
from controlplane.kube.names import check_name_label, check_name_subdomain
from controlplane.pb.k8s.flowcontrol_v1_pb2 import (
    FlowDistinguisherMethod,
    FlowSchema,
    FlowSchemaSpec,
    GroupSubject,
    LimitedPriorityLevelConfiguration,
    LimitResponse,
    NonResourcePolicyRule,
    PolicyRulesWithSubjects,
    PriorityLevelConfiguration,
    PriorityLevelConfigurationReference,
    PriorityLevelConfigurationSpec,
    QueuingConfiguration,
    ResourcePolicyRule,
    Subject,
)

__all__ = ["default_level", "default_schema", "validate_level", "validate_schema", "validate_status"]

_VERBS: Final = ("create", "delete", "deletecollection", "get", "list", "patch", "proxy", "update", "watch")
#: The kinds of subjects, with the field that describes each.
_SUBJECTS: Final = {"Group": "group", "ServiceAccount": "serviceAccount", "User": "user"}
_PRECEDENCE_MAX: Final = 10_000
_QUEUES_MAX: Final = 10_000_000
#: The bits of the hash from which a request's hand of queues is dealt.
_HASH_BITS: Final = 60
_RESERVED_ANNOTATION: Final = "flowcontrol.k8s.io/v1beta3-preserve-zero-concurrency-shares"
_URL: Final = re.compile(r"(?!.*//)/[^ *]*((?<=/)\*)?", re.DOTALL)


def _for_everything(name: str, precedence: int, *groups: str, method: str = "") -> FlowSchemaSpec:
    every = ["*"]
    rule = PolicyRulesWithSubjects(
        subjects=[Subject(kind="Group", group=GroupSubject(name=group)) for group in groups],
        resourceRules=[
            ResourcePolicyRule(verbs=every, apiGroups=every, resources=every, clusterScope=True, namespaces=every)
        ],
        nonResourceRules=[NonResourcePolicyRule(verbs=every, nonResourceURLs=every)],
    )
    return FlowSchemaSpec(
        priorityLevelConfiguration=PriorityLevelConfigurationReference(name=name),
        matchingPrecedence=precedence,
        distinguisherMethod=FlowDistinguisherMethod(type=method) if method else None,
        rules=[rule],
    )


#: The specs that objects with these names must have.
_FIXED_SCHEMAS: Final = {
    "exempt": _for_everything("exempt", 1, "system:masters"),
    "catch-all": _for_everything(
        "catch-all", _PRECEDENCE_MAX, "system:unauthenticated", "system:authenticated", method="ByUser"
    ),
}
_CATCH_ALL_LEVEL: Final = PriorityLevelConfigurationSpec(
    type="Limited",
    limited=LimitedPriorityLevelConfiguration(
        nominalConcurrencyShares=5, lendablePercent=0, limitResponse=LimitResponse(type="Reject")
    ),
)


def default_schema(schema: FlowSchema) -> None:
    schema.spec.matchingPrecedence = schema.spec.matchingPrecedence or 1000


def validate_schema(schema: FlowSchema, faults: FieldErrors) -> None:
    name, spec = schema.metadata.name, schema.spec
    level = spec.priorityLevelConfiguration.name
    faults.required_name("spec.priorityLevelConfiguration.name", level, check_name_subdomain)
    faults.between("spec.matchingPrecedence", spec.matchingPrecedence, 1, _PRECEDENCE_MAX)
    if spec.matchingPrecedence == 1 and name != "exempt":
        faults.invalid("spec.matchingPrecedence", 1, "only the schema named 'exempt' may have matchingPrecedence 1")
    if spec.HasField("distinguisherMethod"):
        faults.one_of("spec.distinguisherMethod.type", spec.distinguisherMethod.type, ("ByNamespace", "ByUser"))
    for index, rule in enumerate(spec.rules):
        _rule(rule, f"spec.rules[{index}]", faults)
    if name in _FIXED_SCHEMAS and not same(spec, _FIXED_SCHEMAS[name]):
        faults.invalid("spec", "<value omitted>", f"spec of '{name}' must equal the fixed value")


def _rule(rule: PolicyRulesWithSubjects, path: str, faults: FieldErrors) -> None:
    faults.present(f"{path}.subjects", rule.subjects, "subjects must contain at least one value")
    for index, subject in enumerate(rule.subjects):
        _subject(subject, f"{path}.subjects[{index}]", faults)
    why = "at least one of resourceRules and nonResourceRules has to be non-empty"
    faults.present(path, rule.resourceRules or rule.nonResourceRules, why)
    for index, resources in enumerate(rule.resourceRules):
        at = f"{path}.resourceRules[{index}]"
        _verbs(resources.verbs, f"{at}.verbs", faults)
        _choice(resources.apiGroups, f"{at}.apiGroups", faults)
        _choice(resources.resources, f"{at}.resources", faults)
        if resources.namespaces or not resources.clusterScope:
            _choice(resources.namespaces, f"{at}.namespaces", faults, check_name_label)
    for index, urls in enumerate(rule.nonResourceRules):
        at = f"{path}.nonResourceRules[{index}]"
        _verbs(urls.verbs, f"{at}.verbs", faults)
        _choice(urls.nonResourceURLs, f"{at}.nonResourceURLs", faults, _check_url)


def _subject(subject: Subject, path: str, faults: FieldErrors) -> None:
    if subject.kind not in _SUBJECTS:
        faults.unsupported(f"{path}.kind", subject.kind, _SUBJECTS)
        return
    present = {field.name for field, _ in subject.ListFields()}
    for kind, field in _SUBJECTS.items():
        at = f"{path}.{field}"
        if kind != subject.kind:
            if field in present:
                faults.forbidden(at, f"{field} is forbidden when subject kind is not '{kind}'")
        elif faults.present(at, field in present, f"{field} is required when subject kind is '{kind}'"):
            faults.present(f"{at}.name", getattr(subject, field).name)
    if subject.kind == "ServiceAccount" and "serviceAccount" in present:
        account, at = subject.serviceAccount, f"{path}.serviceAccount"
        faults.required_name(f"{at}.namespace", account.namespace, check_name_label)
        if account.name not in ("", "*"):
            faults.check(f"{at}.name", account.name, check_name_subdomain(account.name))


def _choice(
    values: Sequence[str], path: str, faults: FieldErrors, check: Callable[[str], str | None] | None = None
) -> None:
    """Validate a list that has either only ``*``, or values that pass a check."""
    faults.present(path, values, "must contain at least one value")
    if "*" in values and len(values) > 1:
        faults.invalid(path, list(values), "if '*' is present, must not specify other values")
    elif "*" not in values and check is not None:
        for index, value in enumerate(values):
            faults.check(f"{path}[{index}]", value, check(value))


def _verbs(verbs: Sequence[str], path: str, faults: FieldErrors) -> None:
    _choice(verbs, path, faults)
    if "*" not in verbs and (unknown := [verb for verb in verbs if verb not in _VERBS]):
        faults.unsupported(path, unknown[0], _VERBS)


def _check_url(url: str) -> str | None:
    if _URL.fullmatch(url):
        return None
    return "must start with a slash, contain no space and no double slash, and have '*' only as its last segment"


def default_level(level: PriorityLevelConfiguration) -> None:
    spec = level.spec
    if spec.HasField("exempt"):
        set_absent(spec.exempt, nominalConcurrencyShares=0, lendablePercent=0)
    if not spec.HasField("limited"):
        return
    set_absent(spec.limited, nominalConcurrencyShares=30, lendablePercent=0)
    if spec.limited.limitResponse.HasField("queuing"):
        queuing = spec.limited.limitResponse.queuing
        queuing.queues = queuing.queues or 64
        queuing.handSize = queuing.handSize or 8
        queuing.queueLengthLimit = queuing.queueLengthLimit or 50


def validate_level(level: PriorityLevelConfiguration, faults: FieldErrors) -> None:
    name, spec = level.metadata.name, level.spec
    if _RESERVED_ANNOTATION in level.metadata.annotations:
        faults.forbidden("metadata.annotations", f"annotation '{_RESERVED_ANNOTATION}' is forbidden")
    if (name == "exempt") != (spec.type == "Exempt"):
        faults.invalid("spec.type", spec.type, "type must be 'Exempt' if and only if name is 'exempt'")
    faults.required_one_of("spec.type", spec.type, ("Exempt", "Limited"))
    if spec.type != "Limited" and spec.HasField("limited"):
        faults.forbidden("spec.limited", "must be nil if the type is not Limited")
    if spec.type != "Exempt" and spec.HasField("exempt"):
        faults.forbidden("spec.exempt", "must be nil if the type is not Exempt")
    if spec.type == "Exempt":
        faults.at_least("spec.exempt.nominalConcurrencyShares", spec.exempt.nominalConcurrencyShares, 0)
        faults.between("spec.exempt.lendablePercent", spec.exempt.lendablePercent, 0, 100)
    elif spec.type == "Limited" and faults.present("spec.limited", spec.HasField("limited"), "the type is Limited"):
        _limited(spec.limited, "spec.limited", faults)
    is_exempt = spec.type == "Exempt" and not spec.HasField("limited")
    if (name == "exempt" and not is_exempt) or (name == "catch-all" and not same(spec, _CATCH_ALL_LEVEL)):
        faults.invalid("spec", "<value omitted>", f"spec of '{name}' must equal the fixed value")


def _limited(limited: LimitedPriorityLevelConfiguration, path: str, faults: FieldErrors) -> None:
    faults.at_least(f"{path}.nominalConcurrencyShares", limited.nominalConcurrencyShares, 0)
    response, at = limited.limitResponse, f"{path}.limitResponse"
    faults.required_one_of(f"{at}.type", response.type, ("Queue", "Reject"))
    if response.type != "Queue" and response.HasField("queuing"):
        faults.forbidden(f"{at}.queuing", "must be nil if the type is not Queue")
    elif response.type == "Queue" and faults.present(f"{at}.queuing", response.HasField("queuing")):
        _queuing(response.queuing, f"{at}.queuing", faults)
    faults.between(f"{path}.lendablePercent", limited.lendablePercent, 0, 100)
    faults.at_least(f"{path}.borrowingLimitPercent", limited.borrowingLimitPercent, 0)


def _queuing(queuing: QueuingConfiguration, path: str, faults: FieldErrors) -> None:
    queues, hand = queuing.queues, queuing.handSize
    faults.between(f"{path}.queues", queues, 1, _QUEUES_MAX)
    if not 0 < hand <= queues:
        faults.invalid(f"{path}.handSize", hand, f"must be positive and not greater than queues ({queues})")
    elif math.log2(queues) * hand > _HASH_BITS:
        faults.invalid(f"{path}.handSize", hand, f"a hand from {queues} queues must need at most {_HASH_BITS} bits")
    faults.at_least(f"{path}.queueLengthLimit", queuing.queueLengthLimit, 1)


def validate_status(obj: FlowSchema | PriorityLevelConfiguration, faults: FieldErrors) -> None:
    types: set[str] = set()
    for index in range(len(obj.status.conditions)):
        path, name = f"status.conditions[{index}].type", obj.status.conditions[index].type
        faults.unique(path, name, types)
        faults.present(path, name, "must not be empty")
