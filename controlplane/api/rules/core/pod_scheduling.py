"""Validation of the fields that decide where a pod runs: affinity, tolerations, topology spread and gates."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from typing import Any, Final

from controlplane.api.rules.core.pod_checks import optional_choice
from controlplane.kube.field_errors import FieldErrors, once_per_value
from controlplane.kube.names import check_label_key, check_label_value, check_name_label, check_name_subdomain
from controlplane.kube.validation import validate_label_selector
from controlplane.pb.k8s import core_v1_pb2 as core

__all__ = [
    "node_terms", "pod_terms", "validate_affinity", "validate_gates", "validate_node_selector", "validate_toleration",
    "validate_tolerations", "validate_topology_spread",
]  # fmt: skip

_REQUIRED: Final = "requiredDuringSchedulingIgnoredDuringExecution"
_PREFERRED: Final = "preferredDuringSchedulingIgnoredDuringExecution"
_EFFECTS: Final = ("NoSchedule", "PreferNoSchedule", "NoExecute")


def node_terms(affinity: core.Affinity, path: str) -> Iterator[tuple[str, core.NodeSelectorTerm]]:
    """Yield the required and the preferred terms of the node affinity, each with its path."""
    nodes = affinity.nodeAffinity
    for index, term in enumerate(getattr(nodes, _REQUIRED).nodeSelectorTerms):
        yield f"{path}.nodeAffinity.{_REQUIRED}.nodeSelectorTerms[{index}]", term
    for index, preferred in enumerate(getattr(nodes, _PREFERRED)):
        yield f"{path}.nodeAffinity.{_PREFERRED}[{index}].preference", preferred.preference


def pod_terms(affinity: core.Affinity, path: str) -> Iterator[tuple[str, core.PodAffinityTerm]]:
    """Yield the required and the preferred terms of the pod affinity and anti-affinity, each with its path."""
    for name in ("podAffinity", "podAntiAffinity"):
        part = getattr(affinity, name)
        for index, term in enumerate(getattr(part, _REQUIRED)):
            yield f"{path}.{name}.{_REQUIRED}[{index}]", term
        for index, preferred in enumerate(getattr(part, _PREFERRED)):
            yield f"{path}.{name}.{_PREFERRED}[{index}].podAffinityTerm", preferred.podAffinityTerm


@once_per_value
def validate_affinity(affinity: core.Affinity, path: str, faults: FieldErrors) -> None:
    nodes = affinity.nodeAffinity
    if nodes.HasField(_REQUIRED):
        validate_node_selector(getattr(nodes, _REQUIRED), f"{path}.nodeAffinity.{_REQUIRED}", faults)
    for index, preferred in enumerate(getattr(nodes, _PREFERRED)):
        at = f"{path}.nodeAffinity.{_PREFERRED}[{index}].preference"
        _validate_node_term(preferred.preference, at, faults, any_values=True)
    for field, part in affinity.ListFields():
        for index, preferred in enumerate(getattr(part, _PREFERRED)):
            faults.between(f"{path}.{field.name}.{_PREFERRED}[{index}].weight", preferred.weight, 1, 100)
    for at, term in pod_terms(affinity, path):
        _validate_pod_term(term, at, faults)


def validate_node_selector(selector: core.NodeSelector, path: str, faults: FieldErrors) -> None:
    """Validate the terms of which a node must match one."""
    if not selector.nodeSelectorTerms:
        faults.required(f"{path}.nodeSelectorTerms", "must have at least one node selector term")
    for index, term in enumerate(selector.nodeSelectorTerms):
        _validate_node_term(term, f"{path}.nodeSelectorTerms[{index}]", faults, any_values=False)


def _validate_node_term(term: core.NodeSelectorTerm, path: str, faults: FieldErrors, *, any_values: bool) -> None:
    for index, expression in enumerate(term.matchExpressions):
        at, values = f"{path}.matchExpressions[{index}]", expression.values
        faults.check(f"{at}.key", expression.key, check_label_key(expression.key))
        if expression.operator not in ("In", "NotIn", "Exists", "DoesNotExist", "Gt", "Lt"):
            faults.invalid(f"{at}.operator", expression.operator, "not a valid selector operator")
        elif expression.operator in ("In", "NotIn") and not values:
            faults.required(f"{at}.values", "must be specified when `operator` is 'In' or 'NotIn'")
        elif expression.operator in ("Exists", "DoesNotExist") and values:
            faults.forbidden(f"{at}.values", "may not be specified when `operator` is 'Exists' or 'DoesNotExist'")
        elif expression.operator in ("Gt", "Lt") and len(values) != 1:
            faults.required(f"{at}.values", "must be a single value when `operator` is 'Lt' or 'Gt'")
        for number, value in enumerate(() if any_values else values):
            faults.check(f"{at}.values[{number}]", value, check_label_value(value))
    for index, expression in enumerate(term.matchFields):
        at = f"{path}.matchFields[{index}]"
        if expression.operator not in ("In", "NotIn"):
            faults.invalid(f"{at}.operator", expression.operator, "not a valid selector operator")
        elif len(expression.values) != 1:
            faults.required(f"{at}.values", "must be a single value in a field selector")
        if expression.key != "metadata.name":
            faults.invalid(f"{at}.key", expression.key, "must be metadata.name")
            continue
        for number, value in enumerate(expression.values):
            faults.check(f"{at}.values[{number}]", value, check_name_subdomain(value))


def _validate_pod_term(term: core.PodAffinityTerm, path: str, faults: FieldErrors) -> None:
    validate_label_selector(term.labelSelector, f"{path}.labelSelector", faults)
    for name in term.namespaces:
        faults.check(f"{path}.namespace", name, check_name_label(name))
    if not term.topologyKey:
        faults.required(f"{path}.topologyKey", "can not be empty")
    faults.check(f"{path}.topologyKey", term.topologyKey, check_label_key(term.topologyKey))
    validate_label_selector(term.namespaceSelector, f"{path}.namespaceSelector", faults)
    _validate_label_keys(term, "matchLabelKeys", path, faults)
    _validate_label_keys(term, "mismatchLabelKeys", path, faults)
    _validate_merged_keys(term, path, faults)
    mismatched = set(term.mismatchLabelKeys)
    for index, key in enumerate(term.matchLabelKeys):
        if key in mismatched:
            faults.invalid(f"{path}.matchLabelKeys[{index}]", key, "is in `mismatchLabelKeys` too")


def _validate_label_keys(term: Any, name: str, path: str, faults: FieldErrors) -> None:
    keys = getattr(term, name)
    if keys and not term.HasField("labelSelector"):
        faults.forbidden(f"{path}.{name}", "must not be specified when labelSelector is not set")
        return
    for index, key in enumerate(keys):
        faults.check(f"{path}.{name}[{index}]", key, check_label_key(key))


def _validate_merged_keys(term: Any, path: str, faults: FieldErrors) -> None:
    """Refuse keys of ``matchLabelKeys`` that the selector has of its own. The server has already added one expression
    for each key, so only a second use counts."""
    positions = {key: index for index, key in enumerate(term.matchLabelKeys)}
    seen = set(term.labelSelector.matchLabels)
    for expression in term.labelSelector.matchExpressions:
        if (key := expression.key) in positions and key in seen:
            faults.invalid(f"{path}[{positions[key]}]", key, "exists in both matchLabelKeys and labelSelector")
        seen.add(key)


def validate_tolerations(tolerations: Iterable[core.Toleration], path: str, faults: FieldErrors) -> None:
    for index, toleration in enumerate(tolerations):
        validate_toleration(toleration, f"{path}[{index}]", faults)


@once_per_value
def validate_toleration(toleration: core.Toleration, path: str, faults: FieldErrors) -> None:
    """Validate a toleration. Kubernetes reports errors of the value at the operator."""
    operator, value = toleration.operator or "Equal", toleration.value
    if toleration.key:
        faults.check(f"{path}.key", toleration.key, check_label_key(toleration.key))
    elif operator != "Exists":
        faults.invalid(f"{path}.operator", toleration.operator, "must be 'Exists' when `key` is empty")
    faults.one_of(f"{path}.operator", operator, ("Equal", "Exists"))
    if operator == "Equal":
        faults.check(f"{path}.operator", value, check_label_value(value))
    elif operator == "Exists" and value:
        faults.invalid(f"{path}.operator", value, "value must be empty when `operator` is 'Exists'")
    if toleration.effect:
        faults.one_of(f"{path}.effect", toleration.effect, _EFFECTS)
    if toleration.HasField("tolerationSeconds") and toleration.effect != "NoExecute":
        faults.invalid(f"{path}.effect", toleration.effect, "must be 'NoExecute' when `tolerationSeconds` is set")


def validate_topology_spread(
    constraints: Sequence[core.TopologySpreadConstraint], path: str, faults: FieldErrors
) -> None:
    remaining = Counter((one.topologyKey, one.whenUnsatisfiable) for one in constraints)
    for index, constraint in enumerate(constraints):
        at, key, action = f"{path}[{index}]", constraint.topologyKey, constraint.whenUnsatisfiable
        faults.at_least(f"{at}.maxSkew", constraint.maxSkew, 1)
        if not key:
            faults.required(f"{at}.topologyKey", "can not be empty")
        faults.one_of(f"{at}.whenUnsatisfiable", action, ("DoNotSchedule", "ScheduleAnyway"))
        remaining[key, action] -= 1
        if remaining[key, action]:
            faults.duplicate(f"{at}.{{topologyKey, whenUnsatisfiable}}", f"{{{key}, {action}}}")
        validate_label_selector(constraint.labelSelector, f"{at}.labelSelector", faults)
        if constraint.HasField("minDomains"):
            faults.at_least(f"{at}.minDomains", constraint.minDomains, 1)
            if action != "DoNotSchedule":
                faults.invalid(f"{at}.minDomains", constraint.minDomains, "needs `whenUnsatisfiable: DoNotSchedule`")
        for name in ("nodeAffinityPolicy", "nodeTaintsPolicy"):
            optional_choice(constraint, name, ("Honor", "Ignore"), at, faults)
        _validate_label_keys(constraint, "matchLabelKeys", at, faults)
        _validate_merged_keys(constraint, at, faults)


def validate_gates(gates: Iterable[core.PodSchedulingGate], path: str, faults: FieldErrors) -> None:
    names: set[str] = set()
    for index, gate in enumerate(gates):
        faults.check(f"{path}[{index}]", gate.name, check_label_key(gate.name))
        faults.unique(f"{path}[{index}]", gate.name, names)
